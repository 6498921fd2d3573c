//! Restores backups into scratch space, and lends the files to the pod of a check.
//!
//! A test takes no lock of a volume and opens no live data. It uses at most half of the room that copies
//! have, and it ends before a lack of space or memory could cost a pod or retained data anything.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::OwnedMutexGuard;

use super::call::Call;
use super::space;
use super::store::{Pinned, Store};
use crate::model::restore_testing::{CHECK_POD_PREFIX, TestEnd, TestRequest};
use crate::reconcile::{Object, ObjectKey};
use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::Volumes;
use crate::runtime::{Kubelet, SharedKubelet, labels};
use crate::volume_worker::job::Job;
use crate::volume_worker::launch;

/// Whether a pod runs the check of a restore test, and so must get no network.
pub(in crate::runtime) fn is_check(model: &PodModel) -> bool {
    model.pod.name().starts_with(CHECK_POD_PREFIX)
}

/// Returns the directories that take the place of a check's `emptyDir` volumes. Other pods have none.
pub(in crate::runtime) fn lent_to(kubelet: &Kubelet, model: &PodModel) -> Result<Volumes> {
    if !is_check(model) {
        return Ok(Volumes::new());
    }

    let lent = kubelet.volumes.lent_files.lock().get(&model.pod.key()).cloned();
    lent.context("the restore test of this pod has ended")
}

pub(super) async fn run(
    kubelet: &SharedKubelet,
    call: &Call,
    request: TestRequest,
) -> Result<TestEnd> {
    let work = async {
        match request.scratch_bytes {
            Some(bytes) => restore_if_room(kubelet, call, &request, bytes).await,
            None => stream(kubelet, call, &request).await,
        }
    };

    tokio::select! {
        biased;
        _ = call.interrupt.raised() => Ok(TestEnd::Interrupted),
        () = launch::memory_shortage() => Ok(TestEnd::NoMemory),
        end = work => end,
    }
}

async fn stream(kubelet: &Kubelet, call: &Call, request: &TestRequest) -> Result<TestEnd> {
    for id in request.backups.values() {
        let job = Job::TestRestore {
            repository: request.repository.clone(),
            id: id.clone(),
            target: None,
        };
        call.run(&job, space::reserve(kubelet)?).await?;
    }
    Ok(TestEnd::Streamed)
}

async fn restore_if_room(
    kubelet: &SharedKubelet,
    call: &Call,
    request: &TestRequest,
    bytes: u64,
) -> Result<TestEnd> {
    let pod = ObjectKey::new(&request.namespace, &request.pod);
    let turn = kubelet.volumes.acquire_named_lock(&format!("restore-test/{pod}")).await;

    // The other half is for the temporary files of a backup, or for a real restore.
    let room = space::room(kubelet).await?;
    if bytes >= room / 2 {
        return Ok(TestEnd::NoRoom);
    }

    let directory = kubelet.volumes.copies.with_lock(Store::new_scratch).await?;
    let scratch = Scratch { kubelet: kubelet.clone(), pod, directory, turn: Some(turn) };

    let least = (room - bytes) / 2;
    tokio::select! {
        short = space::until_room_is_below(kubelet, least) => short.map(|()| TestEnd::NoRoom),
        end = scratch.fill_and_lend(call, request) => end,
    }
}

/// The files of one test. When this is dropped, the check is killed and the files are erased.
struct Scratch {
    kubelet: SharedKubelet,
    pod: ObjectKey,
    directory: Pinned,
    /// Keeps the next test, whose pod has the same name, from starting before that is done.
    turn: Option<OwnedMutexGuard<()>>,
}

impl Scratch {
    /// After a successful restore, this never returns. The leader ends the call when it has run the checks.
    async fn fill_and_lend(&self, call: &Call, request: &TestRequest) -> Result<TestEnd> {
        let mut volumes = Volumes::new();
        for (name, id) in &request.backups {
            let target = self.directory.join(id);
            volumes.insert(name.clone(), target.clone());

            let job = Job::TestRestore {
                repository: request.repository.clone(),
                id: id.clone(),
                target: Some(target),
            };
            let fits: bool =
                serde_json::from_slice(&call.run(&job, space::reserve(&self.kubelet)?).await?)?;
            if !fits {
                return Ok(TestEnd::NoRoom);
            }
        }

        self.kubelet.volumes.lent_files.lock().insert(self.pod.clone(), volumes);
        call.announce_ready().await;
        std::future::pending().await
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let kubelet = self.kubelet.clone();
        let pod = self.pod.clone();
        let directory = self.directory.clone();
        let turn = self.turn.take();
        kubelet.volumes.lent_files.lock().remove(&pod);

        self.kubelet.tasks.spawn_once("end of a restore test", async move {
            // An open file would keep its space.
            if let Err(error) = kill_check(&kubelet, &pod).await {
                tracing::warn!(%pod, "failed to stop the check of a restore test: {error:#}");
            }

            drop(directory);
            drop(turn);
            kubelet.volumes.changed.send_replace(());
        });
    }
}

async fn kill_check(kubelet: &Kubelet, pod: &ObjectKey) -> Result<()> {
    let Some(pod) = kubelet.pods.get_by_key(pod) else { return Ok(()) };

    for container in kubelet.engine.list(labels::POD_UID, pod.uid()).await? {
        if container.labels.get(labels::CONTAINER).is_some_and(|name| name != labels::SANDBOX_NAME)
        {
            kubelet.engine.stop(&container.id, Duration::ZERO).await?;
        }
    }
    Ok(())
}
