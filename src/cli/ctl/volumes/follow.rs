//! Watches VolumeOperations until they have finished.
//!
//! An operation can take hours and outlives a master's reboot, so this waits much longer for the API than
//! the watches of other commands do.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;

use super::progress::Progress;
use crate::client::error::is_retryable;
use crate::client::{Client, ListOptions, Target, WatchEvent};
use crate::model::volume_operations::{Phase, VolumeOperation};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
/// For how long the API may be unavailable.
const OUTAGE_MAX: Duration = Duration::from_secs(10 * 60);

/// Updates `operations` until all have finished, and shows their progress. A deleted one counts as failed.
pub(super) async fn follow(
    client: &dyn Client,
    operations: &mut [VolumeOperation],
    on_finish: &(dyn Fn(&VolumeOperation) + Sync),
) -> Result<()> {
    let mut follower = Follower {
        client,
        operations,
        on_finish,
        progress: Progress::default(),
        retry: Retry::new(RETRY_BACKOFF),
        outage_start: None,
    };

    while !follower.is_done() {
        if let Err(status) = follower.list_and_watch().await {
            follower.tolerate(status)?;
        }
        if !follower.is_done() {
            follower.retry.sleep().await;
        }
    }
    Ok(())
}

struct Follower<'a> {
    client: &'a dyn Client,
    operations: &'a mut [VolumeOperation],
    on_finish: &'a (dyn Fn(&VolumeOperation) + Sync),
    progress: Progress,
    retry: Retry,
    outage_start: Option<Instant>,
}

impl Follower<'_> {
    fn is_done(&self) -> bool {
        self.operations.iter().all(|operation| operation.status.phase.is_finished())
    }

    /// The smallest collection that has all the operations, since the user may be confined to a namespace.
    fn target(&self) -> Target {
        let first = self.operations.first().map_or("", Object::namespace);
        let is_shared = self.operations.iter().all(|operation| operation.namespace() == first);
        Target::all(&VolumeOperation::gvr(), if is_shared { first } else { "" })
    }

    /// Returns when all operations have finished, or when the watch ends.
    async fn list_and_watch(&mut self) -> Result<()> {
        let target = self.target();
        let mut options = ListOptions::default();
        if let [only] = &*self.operations {
            options.field_selector = format!("metadata.name={}", only.name());
        }

        let list = self.client.list(&target, &options).await?;
        let listed = list.items.iter().map(|item| decode(item)).collect::<Result<Vec<_>>>()?;
        let operations = self.operations.to_vec();
        for known in operations {
            let current = listed.iter().find(|operation| operation.uid() == known.uid());
            self.update(current.cloned().unwrap_or_else(|| cancelled(known)));
        }
        if self.is_done() {
            return Ok(());
        }

        options.resource_version = list.resource_version.to_string();
        let mut watch = self.client.watch(&target, &options).await?;
        self.outage_start = None;

        while !self.is_done()
            && let Some(event) = watch.next().await
        {
            match event? {
                WatchEvent::Added(item) | WatchEvent::Modified(item) => self.update(decode(&item)?),
                WatchEvent::Deleted(item) => self.update(cancelled(decode(&item)?)),
                WatchEvent::Bookmark { .. } => {}
            }
            self.retry.reset();
        }
        Ok(())
    }

    fn update(&mut self, current: VolumeOperation) {
        let known = self.operations.iter_mut().find(|known| known.uid() == current.uid());
        let Some(known) = known.filter(|known| !known.status.phase.is_finished()) else {
            return;
        };

        if current.status.phase.is_finished() {
            (self.on_finish)(&current);
        }
        *known = current;
        self.progress.show(self.operations);
    }

    /// Returns the error, unless another attempt may succeed.
    fn tolerate(&mut self, status: Status) -> Result<()> {
        if status.is_expired() {
            return Ok(());
        }

        // A master that is starting may not serve custom kinds yet.
        let is_temporary = is_retryable(&status) || status.is_not_found() || status.code == 429;
        if !is_temporary || self.outage_start.is_some_and(|start| start.elapsed() > OUTAGE_MAX) {
            return Err(status);
        }

        if self.outage_start.is_none() {
            self.outage_start = Some(Instant::now());
            self.progress.print_line(&format!("Waiting for the server: {}", status.message));
        }
        Ok(())
    }
}

fn decode(item: &[u8]) -> Result<VolumeOperation> {
    VolumeOperation::from_json(item).map_err(Status::internal)
}

fn cancelled(mut operation: VolumeOperation) -> VolumeOperation {
    if !operation.status.phase.is_finished() {
        operation.status.phase = Phase::Failed;
        operation.status.message =
            format!("cancelled, because VolumeOperation {} was deleted", operation.name());
    }
    operation
}
