//! What the kubelet can tell without Docker: that Docker is silent, and which containers have ended.
//!
//! Only Docker knows exit codes. Until it is back, an ended container is shown as waiting and not ready,
//! which decides nothing about a restart or the pod's phase.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateWaiting, ContainerStatus, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::engine::{ContainerEngine, EngineError};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A name that no container has. Looking it up shows whether Docker answers, and costs Docker next to
/// nothing.
const NO_CONTAINER: &str = "clusterd-check";
const ID_CHARS: usize = 64;
const ENDED_REASON: &str = "ContainerStatusUnknown";
const ENDED_MESSAGE: &str = "a container has ended, and Docker does not answer";

#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error("Docker does not answer within {} s", ANSWER_TIMEOUT.as_secs())]
    Timeout,
    #[error("{0}")]
    Unreachable(String),
}

pub(super) async fn ask(engine: &dyn ContainerEngine) -> Result<(), NoAnswer> {
    match tokio::time::timeout(ANSWER_TIMEOUT, engine.inspect(NO_CONTAINER)).await {
        Err(_) => Err(NoAnswer::Timeout),
        Ok(Err(EngineError::Unreachable(error))) => Err(NoAnswer::Unreachable(error)),
        Ok(_) => Ok(()),
    }
}

/// Returns the ids of the containers that have a process. Both cgroup drivers name cgroups by them. Blocks.
pub(super) fn containers_with_processes(proc: &Path) -> io::Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for entry in fs::read_dir(proc)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }

        let cgroups = match fs::read(entry.path().join("cgroup")) {
            Ok(cgroups) => cgroups,
            Err(gone) if matches!(gone.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => {
                continue;
            }
            Err(error) => return Err(error),
        };
        let words = cgroups.split(|byte| !byte.is_ascii_hexdigit());
        let found = words.filter(|word| word.len() == ID_CHARS);
        ids.extend(found.map(|id| String::from_utf8_lossy(id).into_owned()));
    }
    Ok(ids)
}

/// Whether a container was running when Docker last told of it.
pub(super) fn was_running(state: &ContainerState) -> bool {
    state.running.is_some()
        || state.waiting.as_ref().is_some_and(|it| it.reason.as_deref() == Some(ENDED_REASON))
}

fn id_if_running(container: &ContainerStatus) -> Option<&str> {
    container.state.as_ref().filter(|state| was_running(state))?;
    container.container_id.as_ref()?.strip_prefix("docker://")
}

/// Returns the ids of the containers that Docker has last reported as running, without ephemeral ones.
pub(super) fn running_ids(status: &PodStatus) -> impl Iterator<Item = &str> {
    let lists = status.init_container_statuses.iter().chain(&status.container_statuses);
    lists.flatten().filter_map(id_if_running)
}

/// Corrects `status` for the containers that have ended. `stored` is the status in the API.
pub(super) fn mark_ended(
    status: &mut PodStatus,
    stored: &PodStatus,
    ended: &BTreeSet<String>,
    now: Timestamp,
) {
    if !running_ids(status).any(|id| ended.contains(id)) {
        return;
    }

    let lists = status.init_container_statuses.iter_mut().chain(&mut status.container_statuses);
    for container in lists.flatten() {
        if id_if_running(container).is_some_and(|id| ended.contains(id)) {
            let waiting = Some(ContainerStateWaiting {
                reason: Some(ENDED_REASON.to_owned()),
                message: Some(ENDED_MESSAGE.to_owned()),
            });
            container.state = Some(ContainerState { waiting, ..ContainerState::default() });
            container.ready = false;
            container.started = Some(false);
        }
    }

    let conditions = status.conditions.iter_mut().flatten();
    for condition in conditions.filter(|it| matches!(&*it.type_, "Ready" | "ContainersReady")) {
        let mut known = stored.conditions.iter().flatten();
        let known = known.find(|it| it.type_ == condition.type_ && it.status == "False");
        let since = known.and_then(|it| it.last_transition_time.clone());

        condition.status = "False".to_owned();
        condition.reason = Some("ContainersNotReady".to_owned());
        condition.message = Some(ENDED_MESSAGE.to_owned());
        condition.last_transition_time = since.or(Some(Time(now)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_found_with_either_cgroup_driver() {
        let proc = tempfile::tempdir().unwrap();
        let ids = ["a", "b"].map(|digit| digit.repeat(ID_CHARS));
        for (pid, cgroups) in [
            ("1", "0::/init.scope\n".to_owned()),
            ("2", format!("0::/pods.slice/docker-{}.scope/nested\n", ids[0])),
            ("3", format!("4:devices:/pods/pod-1/{}\n0::/\n", ids[1])),
        ] {
            fs::create_dir(proc.path().join(pid)).unwrap();
            fs::write(proc.path().join(pid).join("cgroup"), cgroups).unwrap();
        }
        fs::create_dir(proc.path().join("4")).unwrap();

        assert_eq!(containers_with_processes(proc.path()).unwrap(), BTreeSet::from(ids));
    }
}
