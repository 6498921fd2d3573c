//! `/var/log/pods` and `/var/log/containers`: symbolic links to Docker's log files, for log collectors.
//!
//! Another kubelet may use the same directories. So the node records each container's links in its data
//! directory before it creates them, and removes only what it has recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::model::container_logs::files::docker_log_path;
use crate::model::container_logs::{ContainerChange, ContainerLog, ContainerLogs};
use crate::runtime::engine::{Container, EngineEvent, EventKind, State};
use crate::runtime::host_paths::LOG_DIRECTORY;
use crate::runtime::labels;
use crate::stdx::os::optional_io::or_log;

/// Maximum length of a symlink's file name, excluding `.log` (Linux allows 255 bytes in total).
const STEM_BYTES_MAX: usize = 251;

/// Manages one node's container log symlinks under `/var/log/pods` and `/var/log/containers`.
#[derive(Clone, Debug)]
pub(crate) struct LogLinks {
    /// The host's log directory, normally `/var/log`.
    root: PathBuf,
    /// The directory that records which log symlinks this node created: one file per container id, with
    /// one path per line, relative to `/var/log`.
    records: PathBuf,
}

impl LogLinks {
    /// Creates the symlink manager for the node whose `--data-dir` is `data`.
    pub(crate) fn for_data_dir(data: &Path) -> Self {
        Self { root: LOG_DIRECTORY.into(), records: data.join("node/log-links") }
    }

    /// Creates and removes log symlinks to match the node's containers. `docker` is Docker's data root.
    pub(in crate::runtime) fn sync(&self, docker: &Path, containers: &[Container]) {
        let directories =
            [self.records.clone(), self.root.join("pods"), self.root.join("containers")];
        if let Err(error) = directories.iter().try_for_each(fs::create_dir_all) {
            return self.warn_on_error(Err(error));
        }

        let present: BTreeSet<&str> = containers.iter().map(|one| one.id.as_str()).collect();
        for id in self.linked_container_ids().iter().filter(|id| !present.contains(id.as_str())) {
            self.warn_on_error(self.remove(id));
        }
        for container in containers.iter().filter(|container| has_started(container)) {
            self.warn_on_error(self.add_container_links(docker, &container.id, &container.labels));
        }
    }

    /// Creates or removes a container's log symlinks in response to a container engine event.
    pub(in crate::runtime) fn apply_container_event(&self, docker: &Path, event: &EngineEvent) {
        match event.kind {
            EventKind::Started => {
                self.warn_on_error(self.add_container_links(docker, &event.id, &event.labels))
            }
            EventKind::Removed => self.warn_on_error(self.remove(&event.id)),
            EventKind::Signalled | EventKind::Died => {}
        }
    }

    /// Describes this node's log symlinks for `clusterd check`; `None` if there are none.
    pub(crate) fn describe(&self) -> Option<String> {
        let count = self.linked_container_ids().len();
        let root = self.root.display();
        (count > 0).then(|| {
            format!("log links of {count} containers in {root}/pods and {root}/containers")
        })
    }

    /// Removes this node's log symlinks, then `/var/log/pods` and `/var/log/containers` if they are
    /// empty.
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        self.linked_container_ids().iter().try_for_each(|id| self.remove(id))?;
        if self.records.exists() {
            for name in ["pods", "containers"] {
                fs::remove_dir(self.root.join(name)).ok();
            }
        }
        Ok(())
    }

    fn warn_on_error(&self, result: io::Result<()>) {
        if let Err(error) = result {
            let root = self.root.display();
            tracing::warn!(%root, %error, "failed to update log links; collectors may miss logs");
        }
    }

    fn linked_container_ids(&self) -> Vec<String> {
        let entries =
            or_log(fs::read_dir(&self.records), &self.records).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    fn add_container_links(
        &self,
        docker: &Path,
        id: &str,
        labels: &BTreeMap<String, String>,
    ) -> io::Result<()> {
        let log = container_log(docker, id, labels);
        let Some(paths) = log.as_ref().and_then(log_paths) else { return Ok(()) };

        let record = self.records.join(id);
        let text = paths.join("\n");
        if !fs::read_to_string(&record).is_ok_and(|old| old == text) {
            fs::write(record, text)?;
        }

        let [in_pods, in_containers] = paths.map(|path| self.root.join(path));
        ensure_symlink(&docker_log_path(docker, id), &in_pods)?;
        ensure_symlink(&in_pods, &in_containers)
    }

    fn remove(&self, id: &str) -> io::Result<()> {
        let record = self.records.join(id);
        let text = match fs::read_to_string(&record) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            text => text?,
        };

        for line in text.lines() {
            let path = self.root.join(line);
            if path.is_symlink() {
                fs::remove_file(&path)?;
            }
            if line.starts_with("pods/") {
                // Remove the container's and the pod's log directories if they are now empty.
                for directory in path.ancestors().skip(1).take(2) {
                    fs::remove_dir(directory).ok();
                }
            }
        }
        fs::remove_file(record)
    }
}

fn has_started(container: &Container) -> bool {
    !matches!(container.state, State::Created | State::Exited { started_at: None, .. })
}

/// Tells the built-in log collector about all of the node's containers.
pub(in crate::runtime) fn publish_containers(
    logs: &ContainerLogs,
    docker: &Path,
    all: &[Container],
) {
    let started = all.iter().filter(|container| has_started(container));
    let listed =
        started.filter_map(|container| container_log(docker, &container.id, &container.labels));
    logs.publish(ContainerChange::Listed(listed.collect()));
}

/// Tells the built-in log collector that a container has started or was removed.
pub(in crate::runtime) fn publish_container_event(
    logs: &ContainerLogs,
    docker: &Path,
    event: &EngineEvent,
) {
    match (event.kind, container_log(docker, &event.id, &event.labels)) {
        (EventKind::Started, Some(log)) => logs.publish(ContainerChange::Started(log)),
        (EventKind::Removed, Some(log)) => logs.publish(ContainerChange::Removed(log.id)),
        _ => {}
    }
}

/// Describes a container's log; `None` for a sandbox.
fn container_log(docker: &Path, id: &str, all: &BTreeMap<String, String>) -> Option<ContainerLog> {
    let label = |name: &str| all.get(name).cloned();
    Some(ContainerLog {
        id: id.to_owned(),
        namespace: label(labels::POD_NAMESPACE)?,
        pod: label(labels::POD_NAME)?,
        pod_uid: label(labels::POD_UID)?,
        container: label(labels::CONTAINER).filter(|name| name != labels::SANDBOX_NAME)?,
        restart: label(labels::ATTEMPT)?,
        path: docker_log_path(docker, id),
        file: None,
    })
}

fn is_plain(name: &str) -> bool {
    !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// Returns a container's paths in `pods` and in `containers`, relative to `/var/log` and named as upstream;
/// `None` if a name could lead elsewhere.
pub(super) fn log_paths(log: &ContainerLog) -> Option<[String; 2]> {
    let ContainerLog { id, namespace, pod, pod_uid, container, restart, .. } = log;
    if ![namespace, pod, pod_uid, container, restart].into_iter().all(|name| is_plain(name)) {
        return None;
    }

    // Truncate the pod name, not the uid or container id, which collectors match on.
    let fit = |rest: usize| &pod[..pod.len().min(STEM_BYTES_MAX.saturating_sub(rest))];
    let tail = format!("_{namespace}_{container}-{id}");
    let short = fit(namespace.len() + pod_uid.len() + 2);
    Some([
        format!("pods/{namespace}_{short}_{pod_uid}/{container}/{restart}.log"),
        format!("containers/{}{tail}.log", fit(tail.len())),
    ])
}

fn ensure_symlink(target: &Path, path: &Path) -> io::Result<()> {
    match fs::read_link(path) {
        Ok(current) if current == target => return Ok(()),
        Ok(_) => fs::remove_file(path)?,
        Err(_) => path.parent().map_or(Ok(()), fs::create_dir_all)?,
    }
    std::os::unix::fs::symlink(target, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(id: &str, pod: &str, name: &str) -> Container {
        let labels = [
            (labels::POD_NAMESPACE, "ns"),
            (labels::POD_NAME, pod),
            (labels::POD_UID, "uid"),
            (labels::CONTAINER, name),
            (labels::ATTEMPT, "2"),
        ];
        Container {
            id: id.to_owned(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            image_id: String::new(),
            created_at: Default::default(),
            state: State::Running { pid: 1, started_at: Default::default() },
        }
    }

    #[test]
    fn links_track_containers_and_other_files_are_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let (root, docker) = (dir.path().join("log"), dir.path().join("docker"));
        let links = LogLinks { root: root.clone(), records: dir.path().join("records") };
        let count = |name: &str| fs::read_dir(root.join(name)).unwrap().count();
        fs::create_dir_all(docker.join("containers/a1")).unwrap();
        fs::write(docker.join("containers/a1/a1-json.log"), "hello").unwrap();
        let all = [
            container("a1", "web", "main"),
            container("b2", "web", labels::SANDBOX_NAME),
            container("c3", &"x".repeat(253), "main"),
            container("d4", "web", "../.."),
        ];
        links.sync(&docker, &all);
        for path in ["pods/ns_web_uid/main/2.log", "containers/web_ns_main-a1.log"] {
            assert_eq!(fs::read_to_string(root.join(path)).unwrap(), "hello");
        }
        assert_eq!((count("pods"), count("containers")), (2, 2));
        links.sync(&docker, &all[..1]);
        assert_eq!((count("pods"), count("containers")), (1, 1));
        for (kind, left) in [(EventKind::Died, 1), (EventKind::Removed, 0), (EventKind::Started, 1)]
        {
            links.apply_container_event(
                &docker,
                &EngineEvent { id: "a1".into(), labels: all[0].labels.clone(), kind },
            );
            assert_eq!((count("pods"), count("containers")), (left, left));
        }
        fs::write(root.join("containers/foreign.log"), "").unwrap();
        links.remove_all().unwrap();
        assert!(!root.join("pods").exists());
        assert_eq!((count("containers"), links.describe()), (1, None));
    }
}
