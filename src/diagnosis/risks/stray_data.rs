//! Finds the pods of the containers in which hosts have seen data outside every PVC.

use std::collections::HashMap;

use super::objects::at;
use crate::diagnosis::inventory::{Inventory, Kind, text};
use crate::model::finding::shell_word;
use crate::model::restore_testing::CHECK_POD_PREFIX;
use crate::model::risk::{ACCEPTED_PREFIX, Observation, Risk};

/// Docker's own abbreviation of a container's ID.
const SHORT_ID_LENGTH: usize = 12;

/// Replaces the hosts' observations by ones that name a pod and the command that rescues its data. Containers
/// of no pod are left out, and so are pods that accept the risk.
pub(super) fn attribute(inventory: &Inventory, seen: &mut Vec<Observation>) {
    let of_hosts: Vec<_> =
        seen.extract_if(.., |observation| observation.risk == Risk::DataOutsidePvc).collect();
    let directories: HashMap<_, _> =
        of_hosts.iter().filter_map(|observation| observation.detail.split_once(' ')).collect();
    if directories.is_empty() {
        return;
    }

    let acceptance = format!("{ACCEPTED_PREFIX}{}", Risk::DataOutsidePvc);
    for pod in inventory.all(Kind::POD) {
        let name = &pod.metadata.name;
        if name.starts_with(CHECK_POD_PREFIX)
            || pod.value()["metadata"]["annotations"][&acceptance].is_string()
        {
            continue;
        }

        for container in pod
            .items("/status/containerStatuses")
            .iter()
            .chain(pod.items("/status/initContainerStatuses"))
        {
            let id = text(container, "/containerID").trim_start_matches("docker://");
            let Some(directory) = directories.get(id) else { continue };

            let detail = format!(
                "container {} on node {} has data in {directory}",
                text(container, "/name"),
                pod.spec.node_name
            );
            let command =
                Some(rescue_command(id.get(..SHORT_ID_LENGTH).unwrap_or(id), directory, name));
            seen.push(Observation { command, ..at(pod, Risk::DataOutsidePvc, &detail) });
        }
    }
}

/// The pause makes the archive one point in time, and Docker needs no program in the image.
fn rescue_command(id: &str, directory: &str, pod: &str) -> String {
    let source = shell_word(&format!("{id}:{directory}"));
    let archive = shell_word(&format!("{pod}-{id}.tar"));
    let id = shell_word(id);
    format!(
        "sudo docker pause {id} && sudo docker cp {source} - >{archive}; sudo docker unpause {id}"
    )
}
