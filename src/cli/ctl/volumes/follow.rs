//! Watches operations, such as VolumeOperations and NodeDrains, until they have finished.
//!
//! An operation can take hours and outlives a master's reboot, so this waits much longer for the API than
//! the watches of other commands do.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;

use crate::client::error::is_retryable;
use crate::client::{Client, ListOptions, Target, WatchEvent};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
/// For how long the API may be unavailable.
const OUTAGE_MAX: Duration = Duration::from_secs(10 * 60);

/// An object that asks the cluster to do something once.
pub(crate) trait Followed: Object {
    fn is_finished(&self) -> bool;
    /// Marks the client's copy of the object as failed.
    fn fail(&mut self, message: String);
}

/// Shows the progress of operations.
pub(crate) trait Observer<T>: Send {
    /// Is called after each change of one of them.
    fn show(&mut self, all: &[T]);
    /// Prints a line on standard error, without disturbing a progress bar.
    fn print_line(&self, line: &str);
}

/// Updates `operations` until all have finished, and shows their progress. A deleted one counts as failed.
pub(crate) async fn follow<T: Followed>(
    client: &dyn Client,
    operations: &mut [T],
    observer: &mut dyn Observer<T>,
) -> Result<()> {
    let mut follower = Follower {
        client,
        operations,
        observer,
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

struct Follower<'a, T> {
    client: &'a dyn Client,
    operations: &'a mut [T],
    observer: &'a mut dyn Observer<T>,
    retry: Retry,
    outage_start: Option<Instant>,
}

impl<T: Followed> Follower<'_, T> {
    fn is_done(&self) -> bool {
        self.operations.iter().all(T::is_finished)
    }

    /// The smallest collection that has all the operations, since the user may be confined to a namespace.
    fn target(&self) -> Target {
        let first = self.operations.first().map_or("", Object::namespace);
        let is_shared = self.operations.iter().all(|operation| operation.namespace() == first);
        Target::all(&T::gvr(), if is_shared { first } else { "" })
    }

    /// Returns when all operations have finished, or when the watch ends.
    async fn list_and_watch(&mut self) -> Result<()> {
        let target = self.target();
        let mut options = ListOptions::default();
        if let [only] = &*self.operations {
            options.field_selector = format!("metadata.name={}", only.name());
        }

        let list = self.client.list(&target, &options).await?;
        let listed = list.items.iter().map(|item| decode(item)).collect::<Result<Vec<T>>>()?;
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

    fn update(&mut self, current: T) {
        let known = self.operations.iter_mut().find(|known| known.uid() == current.uid());
        let Some(known) = known.filter(|known| !known.is_finished()) else {
            return;
        };

        *known = current;
        self.observer.show(self.operations);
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
            self.observer.print_line(&format!("Waiting for the server: {}", status.message));
        }
        Ok(())
    }
}

fn decode<T: Followed>(item: &[u8]) -> Result<T> {
    T::from_json(item).map_err(Status::internal)
}

fn cancelled<T: Followed>(mut operation: T) -> T {
    if !operation.is_finished() {
        operation.fail(format!("cancelled, because {} {} was deleted", T::KIND, operation.name()));
    }
    operation
}
