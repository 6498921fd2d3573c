//! Saves each container's last exit in the pod's directory.
//!
//! A node that reaches no master cannot report an exit. If the container is then pruned and clusterd
//! restarts, only this file tells that the container has run.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Worker, plan, removed};
use crate::reconcile::Object;
use crate::runtime::engine::{Container, State};
use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::blocking::spawn_blocking;

/// An exited container. It lacks the engine's error message, which may quote a Secret.
#[derive(Serialize, Deserialize)]
struct SavedExit {
    id: String,
    labels: BTreeMap<String, String>,
    image_id: String,
    created_at: Timestamp,
    code: i32,
    started_at: Option<Timestamp>,
    finished_at: Timestamp,
    oom: bool,
}

pub(super) fn file_of(pod_dir: &Path, container: &str) -> PathBuf {
    pod_dir.join(format!("exit-{container}.json"))
}

/// Saves the exit of a container that the engine has reported.
pub(super) async fn save(file: PathBuf, container: Container) {
    if removed::is_removed(&container) {
        return;
    }

    let Container { id, labels, image_id, created_at, state } = container;
    let State::Exited { code, started_at, finished_at, oom, .. } = state else { return };
    let exit = SavedExit { id, labels, image_id, created_at, code, started_at, finished_at, oom };
    spawn_blocking(move || or_log(write(&file, &exit), &file)).await.ok();
}

/// Writes an exit to its file. It does not sync the file, because the pod's status waits for this write.
fn write(file: &Path, exit: &SavedExit) -> io::Result<()> {
    let bytes = serde_json::to_vec(exit)?;
    // Each start of clusterd sees all exits again.
    if std::fs::read(file).is_ok_and(|saved| saved == bytes) {
        return Ok(());
    }
    std::fs::write(file, bytes)
}

fn read(file: &Path) -> io::Result<Container> {
    let SavedExit { id, labels, image_id, created_at, code, started_at, finished_at, oom } =
        serde_json::from_slice(&std::fs::read(file)?)?;
    let state = State::Exited { code, started_at, finished_at, oom, error: String::new() };
    Ok(Container { id, labels, image_id, created_at, state })
}

impl Worker {
    /// Adds the saved exits of the containers that the engine no longer has.
    pub(super) async fn restore_saved_exits(&mut self) {
        let model = self.model.clone();
        if model.is_terminal() {
            return;
        }

        let pod_dir = self.kubelet.config.pod_dir(model.pod.uid());
        for unit in &model.units {
            let name = unit.name();
            if !plan::newest(&self.attempts, name).is_none_or(removed::is_removed) {
                continue;
            }

            let file = file_of(&pod_dir, name);
            if let Ok(Some(saved)) = spawn_blocking(move || or_log(read(&file), &file)).await {
                removed::add_saved_exit(&mut self.attempts, &model, name, saved);
                self.sync_derived_state();
            }
        }
    }
}
