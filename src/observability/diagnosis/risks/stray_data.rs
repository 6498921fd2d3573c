//! Finds the pods of the containers in which hosts have seen data outside every PVC.

use std::collections::HashMap;

use super::objects::at;
use crate::model::restore_testing::CHECK_POD_PREFIX;
use crate::model::risk::{ACCEPTED_PREFIX, Observation, Risk};
use crate::observability::diagnosis::inventory::{Inventory, Kind};
use crate::stdx::encoding::text::shell_word;

/// Docker's own abbreviation of a container's ID.
const SHORT_ID_LENGTH: usize = 12;

/// Replaces the hosts' observations by ones that name a pod and the command that rescues its data. Containers
/// of no pod are left out, and so are pods that accept the risk. An observation that names no container
/// stays as it is.
pub(super) fn attribute(inventory: &Inventory, seen: &mut Vec<Observation>) {
    let of_hosts = seen.extract_if(.., |observation| observation.stray_data.is_some());
    let mut directories = HashMap::<String, Vec<String>>::new();
    for stray in of_hosts.filter_map(|observation| observation.stray_data) {
        directories.entry(stray.container_id).or_default().push(stray.directory);
    }
    if directories.is_empty() {
        return;
    }

    let acceptance = format!("{ACCEPTED_PREFIX}{}", Risk::DataOutsidePvc);
    for pod in inventory.all(Kind::POD) {
        let name = &pod.metadata.name;
        if name.starts_with(CHECK_POD_PREFIX) || pod.annotation(&acceptance).is_some() {
            continue;
        }

        let status = &pod.pod().status;
        for container in status.container_statuses.iter().chain(&status.init_container_statuses) {
            let id = container.container_id.trim_start_matches("docker://");
            let Some(directories) = directories.get(id) else { continue };
            let command =
                rescue_command(id.get(..SHORT_ID_LENGTH).unwrap_or(id), directories, name);

            // A finding has one command for all its pods, so each detail has its own too.
            let detail = format!(
                "container {} on node {} has data in {}; copy it with `{command}`",
                container.name,
                pod.spec.node_name,
                directories.join(" and ")
            );
            seen.push(Observation {
                command: Some(command),
                ..at(pod, Risk::DataOutsidePvc, &detail)
            });
        }
    }
}

/// Returns the shell command that saves a container's directories as tar archives. It pauses the container,
/// so that the archives show one point in time, and it needs no program in the image.
fn rescue_command(id: &str, directories: &[String], pod: &str) -> String {
    let container = shell_word(id);
    let unpause = shell_word(&format!("sudo docker unpause {container}"));
    let mut command = format!("(umask 077 && sudo docker pause {container} && trap {unpause} EXIT");

    for (number, directory) in (1..).zip(directories) {
        let source = shell_word(&format!("{id}:{directory}"));
        let archive = shell_word(&format!("{pod}-{id}-{number}.tar"));
        command += &format!(" && sudo docker cp {source} - >{archive}");
    }
    command + ")"
}
