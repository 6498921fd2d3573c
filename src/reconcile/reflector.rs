//! Lists and watches a collection, resuming from the last seen revision.
//!
//! The loop works on raw bytes so that it is shared by all types and caches; a [`Sink`] decodes them.
//! After a failure the task ends with an error and the supervisor restarts it with backoff. The sink
//! keeps its revision, so the restarted watch resumes without a relist.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::{ListOptions, SharedClient, Target, Watch, WatchEvent};
use crate::object::Status;
use crate::stdx::tasks::{RESTART, Tasks};

/// Page size of the initial list, if the server does not support streaming lists.
const PAGE_OBJECTS: u64 = 500;

/// A watch that was open this long is restarted without backoff when it breaks.
const STABLE_WATCH_AGE: Duration = Duration::from_secs(1);

/// The delay before a resource that is not served is requested again.
const NOT_SERVED_RETRY: Duration = Duration::from_secs(1);

/// Receives the objects that a reflector reads (client-go's `Store`).
pub trait Sink: Send + Sync + 'static {
    /// Replaces the contents with a list taken at `revision`.
    fn replace(&self, items: Vec<Bytes>, revision: u64);
    /// An object was added or modified.
    fn upsert(&self, object: Bytes);
    /// An object was deleted; `object` is its final state.
    fn remove(&self, object: Bytes);
    /// A bookmark: all events up to `revision` have been delivered.
    fn progress(&self, revision: u64);
    /// The revision to resume the watch from, or 0 before the initial list.
    fn revision(&self) -> u64;
    /// Whether the resource may cease to be served, so that a 404 is expected and not logged.
    fn may_be_removed(&self) -> bool {
        false
    }
}

/// The collection and selectors that a reflector watches.
#[derive(Clone, Debug)]
pub struct Scope {
    /// The resource and namespace.
    pub target: Target,
    /// A label selector in query syntax; "" selects everything.
    pub label_selector: String,
    /// A field selector in query syntax; "" selects everything.
    pub field_selector: String,
}

impl Scope {
    /// Selects every object of a collection.
    pub fn all(target: Target) -> Self {
        Self { target, label_selector: String::new(), field_selector: String::new() }
    }

    fn options(&self) -> ListOptions {
        ListOptions {
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            allow_bookmarks: true,
            ..ListOptions::default()
        }
    }
}

/// Keeps `sink` up to date with `scope` until `tasks` shut down.
pub fn start(tasks: &Tasks, client: SharedClient, scope: Scope, sink: Arc<dyn Sink>) {
    let name = format!("informer {}", scope.target.gvr.group_resource());
    let reflector = Arc::new(Reflector { client, scope, sink, must_list: Mutex::new(false) });
    tasks.spawn(name, RESTART, move |stop| {
        let reflector = reflector.clone();
        async move { Ok(reflector.run(stop).await?) }
    });
}

struct Reflector {
    client: SharedClient,
    scope: Scope,
    sink: Arc<dyn Sink>,
    /// Set once the server has rejected `sendInitialEvents`.
    must_list: Mutex<bool>,
}

impl Reflector {
    /// Restarts the watch whenever the server closes it, and relists when its revision has expired.
    async fn run(&self, stop: CancellationToken) -> Result<(), Status> {
        let mut needs_list = self.sink.revision() == 0;
        loop {
            let pass = async {
                let watch = match needs_list {
                    true => self.list_and_watch().await?,
                    false => self.resume().await?,
                };
                self.consume(watch).await
            };
            let end = tokio::select! {
                end = pass => end,
                () = stop.cancelled() => return Ok(()),
            };
            match end {
                Ok(()) => needs_list = false,
                Err(status) if status.is_expired() && !needs_list => needs_list = true,
                Err(status) if status.is_not_found() && self.sink.may_be_removed() => {
                    stop.run_until_cancelled(tokio::time::sleep(NOT_SERVED_RETRY)).await;
                }
                Err(status) => return Err(status),
            }
        }
    }

    async fn resume(&self) -> Result<Watch, Status> {
        let options = ListOptions {
            resource_version: self.sink.revision().to_string(),
            ..self.scope.options()
        };
        self.client.watch(&self.scope.target, &options).await
    }

    /// Fills the sink with the current state and returns a watch that continues from there.
    async fn list_and_watch(&self) -> Result<Watch, Status> {
        if !*self.must_list.lock() {
            match self.watch_list().await {
                Err(status) if matches!(status.code, 400 | 405 | 422) => {
                    tracing::debug!("{}: lists instead: {status}", self.scope.target.gvr);
                    *self.must_list.lock() = true;
                }
                other => return other,
            }
        }
        self.paginated_list().await?;
        self.resume().await
    }

    async fn watch_list(&self) -> Result<Watch, Status> {
        let options = ListOptions {
            send_initial_events: true,
            resource_version_match: "NotOlderThan".to_owned(),
            ..self.scope.options()
        };
        let mut watch = self.client.watch(&self.scope.target, &options).await?;
        let mut items = Vec::new();
        while let Some(event) = watch.next().await {
            match event? {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => items.push(bytes),
                WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                    self.replace(items, resource_version);
                    return Ok(watch);
                }
                // The initial events contain no deletions, and a bookmark among them cannot be resumed
                // from.
                WatchEvent::Deleted(_) | WatchEvent::Bookmark { .. } => {}
            }
        }
        Err(Status::unavailable("the watch ended before it had sent the present state"))
    }

    async fn paginated_list(&self) -> Result<(), Status> {
        let mut items = Vec::new();
        let mut options = ListOptions { limit: PAGE_OBJECTS, ..self.scope.options() };
        loop {
            let page = self.client.list(&self.scope.target, &options).await?;
            items.extend(page.items);
            if page.continue_token.is_empty() {
                self.replace(items, page.resource_version);
                return Ok(());
            }
            options.continue_token = page.continue_token;
        }
    }

    /// Decoding a large list can take a second, so other tasks on this worker thread, such as a new
    /// leader's scheduler, are moved to another thread first.
    fn replace(&self, items: Vec<Bytes>, revision: u64) {
        let can_move = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        match can_move && items.len() as u64 > PAGE_OBJECTS {
            true => tokio::task::block_in_place(|| self.sink.replace(items, revision)),
            false => self.sink.replace(items, revision),
        }
    }

    async fn consume(&self, mut watch: Watch) -> Result<(), Status> {
        let started = Instant::now();
        while let Some(event) = watch.next().await {
            let event = match event {
                // The server went away and another may take over. This is not a failure of the task.
                Err(status) if status.code >= 500 && started.elapsed() > STABLE_WATCH_AGE => {
                    tracing::debug!(resource = %self.scope.target.gvr, "a watch broke: {status}");
                    return Ok(());
                }
                event => event?,
            };
            match event {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => self.sink.upsert(bytes),
                WatchEvent::Deleted(bytes) => self.sink.remove(bytes),
                WatchEvent::Bookmark { resource_version, .. } => {
                    self.sink.progress(resource_version);
                }
            }
        }
        Ok(())
    }
}
