//! Lists and watches a collection, resuming from the last seen revision.
//!
//! The loop works on raw bytes so that it is shared by all types and caches; a [`Sink`] decodes them.
//! Failures are retried with backoff. The sink keeps its revision, so the watch resumes without a relist.
//!
//! The sink's contents are replaced only by a complete list, and it then gets the later events in order.
//! This assumes that a watch delivers every event or ends with 410. A relist skips the events in between.
//!
//! | state | outcome | next state |
//! |---|---|---|
//! | listing | complete | watching |
//! | listing | the server cannot stream lists | listing, in pages |
//! | watching | the server closes the watch | watching, from the sink's revision |
//! | watching | 410: the revision is compacted | listing |
//! | either | another failure | after a backoff: watching, or listing if no list has completed |

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::errors::log_failure;
use crate::client::pages::Pages;
use crate::client::{ListOptions, SharedClient, Target, Watch, WatchEvent};
use crate::object::{Gvr, Status};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::run_in_place;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

/// Page size of the initial list, if the server does not support streaming lists.
const PAGE_OBJECTS: u64 = 500;

/// How many items of a list are offered to [`Sink::stage`] at a time.
const STAGED_OBJECTS: usize = 2000;

/// A watch that was open this long is restarted without backoff when it breaks.
const STABLE_WATCH_AGE: Duration = Duration::from_secs(1);

/// The delay before retrying to list a resource that the API server does not serve.
const NOT_SERVED_RETRY: Duration = Duration::from_secs(1);

/// The backoff after a failed list or watch.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// The list and watch backoff is reset after this long without a failure.
const RETRY_RESET_AFTER: Duration = Duration::from_secs(60);

/// After this many consecutive failures (about 13 s of backoff), transient errors are logged as warnings.
const PERSISTENT_FAILURES: u32 = 8;

/// The ways in which a reflector can fail.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("failed to perform the initial list: {0}")]
    InitialList(#[source] Status),
    #[error("failed to start the watch: {0}")]
    WatchStart(#[source] Status),
    #[error("the watch stream failed: {0}")]
    WatchStream(#[source] Status),
    /// The revision to resume from has been compacted, so a relist is needed.
    #[error("the watch has expired: {0}")]
    Expired(#[source] Status),
    /// A [`Sink`] could not decode an object. The sink skips it and the watch continues.
    #[error("failed to decode an object: {0}")]
    Decode(#[from] serde_json::Error),
}

impl Error {
    /// Classifies a watch failure: [`Error::Expired`] for 410 Gone, and `otherwise` for the rest.
    fn from_watch_status(status: Status, otherwise: fn(Status) -> Self) -> Self {
        if status.is_expired() { Self::Expired(status) } else { otherwise(status) }
    }

    /// The API server's response, if the failure has one.
    fn status(&self) -> Option<&Status> {
        match self {
            Self::InitialList(status)
            | Self::WatchStart(status)
            | Self::WatchStream(status)
            | Self::Expired(status) => Some(status),
            Self::Decode(_) => None,
        }
    }

    /// Logs a failed list or watch. The number of consecutive `failures` affects the log level.
    pub(crate) fn log(&self, gvr: &Gvr, failures: u32) {
        let resource = gvr.group_resource();
        let error = self;
        let Some(status) = self.status() else {
            return tracing::error!(resource, %error, "skipped a watched object that cannot be decoded");
        };

        let is_persistent = failures >= PERSISTENT_FAILURES;
        log_failure!(status, is_persistent, resource, %error, failures, "list or watch failed");
    }
}

/// Receives the objects that a reflector reads (client-go's `Store`).
pub trait Sink: Send + Sync + 'static {
    /// Replaces the cache's contents with a list taken at `revision`.
    fn replace(&self, items: Vec<Bytes>, revision: u64);
    /// May take the first items of a long list, to decode them and free their text. The next
    /// [`Self::replace`] then gets only the remaining items.
    fn stage(&self, _items: &mut Vec<Bytes>) {}
    /// Forgets the items that [`Self::stage`] took, because their list has failed.
    fn discard_staged(&self) {}
    /// Handles a watch event for an added or modified object.
    fn upsert(&self, object: Bytes);
    /// Handles a watch event for a deleted object; `object` is its final state.
    fn remove(&self, object: Bytes);
    /// Handles a watch bookmark: all events up to `revision` have been delivered.
    fn progress(&self, revision: u64);
    /// The revision to resume the watch from, or 0 before the initial list.
    fn revision(&self) -> u64;
    /// Whether the API may stop serving the resource, as when a CRD is deleted. A 404 is then expected
    /// and not logged.
    fn may_be_removed(&self) -> bool {
        false
    }
    /// Whether the API may refuse the watch, because a permission or the resource does not exist yet. A
    /// 403 or 404 is then retried without a warning.
    fn is_optional(&self) -> bool {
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

/// Starts a reflector that lists and watches a collection into the cache `sink`, until shutdown.
pub fn start(tasks: &Tasks, client: SharedClient, scope: Scope, sink: Arc<dyn Sink>) {
    let name = format!("informer {}", scope.target.gvr.group_resource());
    let reflector = Arc::new(Reflector { client, scope, sink, must_list: Mutex::new(false) });

    tasks.spawn(name, RESTART, move |stop| {
        let reflector = reflector.clone();
        async move {
            stop.run_until_cancelled(reflector.run()).await;
            Ok(())
        }
    });
}

/// Runs `work`, which handles this many objects. A large cache takes seconds, so the other Tokio tasks on
/// this thread are first moved to another thread.
pub(crate) fn work_on_objects(objects: usize, work: &mut dyn FnMut()) {
    match objects as u64 > PAGE_OBJECTS {
        true => run_in_place(work),
        false => work(),
    }
}

struct Reflector {
    client: SharedClient,
    scope: Scope,
    sink: Arc<dyn Sink>,
    /// Whether the server has rejected a streaming list (`sendInitialEvents`), so that a paginated list
    /// is needed.
    must_list: Mutex<bool>,
}

impl Reflector {
    /// Restarts the watch whenever the server closes it, and relists when its revision has expired.
    async fn run(&self) {
        let mut needs_list = self.sink.revision() == 0;
        let mut retry = Retry::new(RETRY);
        let mut last_retry = Instant::now();

        loop {
            match self.watch_once(needs_list).await {
                Ok(()) => needs_list = false,
                Err(Error::Expired(_)) if !needs_list => needs_list = true,
                Err(error) if self.is_resource_removed(&error) => {
                    Retry::every(NOT_SERVED_RETRY).sleep().await;
                }
                Err(error) => {
                    if last_retry.elapsed() > RETRY_RESET_AFTER {
                        retry.reset();
                    }

                    let delay = retry.next_delay();
                    self.log_error(&error, retry.failures());
                    tokio::time::sleep(delay).await;

                    needs_list = self.sink.revision() == 0;
                    last_retry = Instant::now();
                }
            }
        }
    }

    fn log_error(&self, error: &Error, failures: u32) {
        let gvr = &self.scope.target.gvr;
        let is_refused = error.status().is_some_and(|status| matches!(status.code, 403 | 404));
        if is_refused && self.sink.is_optional() {
            tracing::debug!(resource = gvr.group_resource(), %error, "an optional watch was refused");
        } else {
            error.log(gvr, failures);
        }
    }

    /// Whether the error only means that the resource was removed from the API, as expected after a CRD
    /// is deleted.
    fn is_resource_removed(&self, error: &Error) -> bool {
        self.sink.may_be_removed() && error.status().is_some_and(Status::is_not_found)
    }

    /// Runs one watch until it ends.
    async fn watch_once(&self, needs_list: bool) -> Result<(), Error> {
        let watch = match needs_list {
            true => self.list_and_watch().await?,
            false => self.resume_watch().await?,
        };

        self.process_watch_events(watch)
            .await
            .map_err(|status| Error::from_watch_status(status, Error::WatchStream))
    }

    async fn resume_watch(&self) -> Result<Watch, Error> {
        let options = ListOptions {
            resource_version: self.sink.revision().to_string(),
            ..self.scope.options()
        };
        let watch = self.client.watch(&self.scope.target, &options).await;
        watch.map_err(|status| Error::from_watch_status(status, Error::WatchStart))
    }

    /// Fills the cache with the current objects and returns a watch that continues from their revision.
    async fn list_and_watch(&self) -> Result<Watch, Error> {
        if !*self.must_list.lock() {
            match self.watch_list().await {
                Err(status) if matches!(status.code, 400 | 405 | 422) => {
                    let resource = self.scope.target.gvr.group_resource();
                    tracing::debug!(resource, error = %status, "falling back to a paginated list");
                    *self.must_list.lock() = true;
                }
                // A kube-apiserver answers so if its etcd is too old for streaming lists.
                Err(status) if status.code == 500 => {}
                other => return other.map_err(Error::InitialList),
            }
        }

        self.paginated_list().await.map_err(Error::InitialList)?;
        self.resume_watch().await
    }

    async fn watch_list(&self) -> Result<Watch, Status> {
        let options = ListOptions {
            send_initial_events: true,
            resource_version_match: "NotOlderThan".to_owned(),
            ..self.scope.options()
        };
        let mut watch = self.client.watch(&self.scope.target, &options).await?;

        let mut items = Vec::new();
        let mut staged = 0;
        self.sink.discard_staged();

        while let Some(event) = watch.next().await {
            match event? {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => {
                    items.push(bytes);
                    if items.len() == STAGED_OBJECTS {
                        work_on_objects(items.len(), &mut || self.sink.stage(&mut items));
                        staged += STAGED_OBJECTS - items.len();
                    }
                }
                WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                    self.replace_cache_contents(items, staged, resource_version);
                    return Ok(watch);
                }
                // A streaming list has no deletions, and a watch cannot resume from a mid-list bookmark.
                WatchEvent::Deleted(_) | WatchEvent::Bookmark { .. } => {}
            }
        }

        Err(Status::unavailable("the watch ended before its initial events were complete"))
    }

    async fn paginated_list(&self) -> Result<(), Status> {
        let mut items = Vec::new();
        self.sink.discard_staged();
        let mut revision = 0;

        let options = ListOptions { limit: PAGE_OBJECTS, ..self.scope.options() };
        let mut pages = Pages::new(&*self.client, &self.scope.target, options);
        while let Some(page) = pages.next_page().await? {
            revision = page.resource_version;
            items.extend(page.items);
        }

        self.replace_cache_contents(items, 0, revision);
        Ok(())
    }

    fn replace_cache_contents(&self, mut items: Vec<Bytes>, staged: usize, revision: u64) {
        work_on_objects(staged + items.len(), &mut || {
            self.sink.replace(std::mem::take(&mut items), revision)
        });
    }

    async fn process_watch_events(&self, mut watch: Watch) -> Result<(), Status> {
        let started = Instant::now();
        let mut had_events = false;

        while let Some(event) = watch.next().await {
            had_events = true;
            // An in-process watch with a backlog never waits.
            tokio::task::coop::consume_budget().await;

            let event = match event {
                // The server went away and another may take over. Resume without backoff.
                Err(status) if status.code >= 500 && started.elapsed() > STABLE_WATCH_AGE => {
                    let resource = self.scope.target.gvr.group_resource();
                    tracing::debug!(resource, error = %status, "resuming an interrupted watch");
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

        // A server that is shutting down closes every new watch at once. Reconnecting without backoff
        // would busy-loop, and with an in-process client would never yield to other tasks.
        if !had_events && started.elapsed() < STABLE_WATCH_AGE {
            return Err(Status::unavailable("the watch was closed immediately"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::SystemClock;

    #[test]
    fn only_gone_is_an_expired_watch_and_the_source_is_kept() {
        let expired = Error::from_watch_status(Status::expired("compacted"), Error::WatchStream);
        assert!(matches!(expired, Error::Expired(_)), "{expired}");
        let denied = Error::from_watch_status(Status::unauthorized(), Error::WatchStart);
        assert!(matches!(denied, Error::WatchStart(_)), "{denied}");
        let source = std::error::Error::source(&denied).and_then(|it| it.downcast_ref::<Status>());
        assert_eq!(source, Some(&Status::unauthorized()));
    }

    struct NoopSink;

    impl Sink for NoopSink {
        fn replace(&self, _: Vec<Bytes>, _: u64) {}
        fn upsert(&self, _: Bytes) {}
        fn remove(&self, _: Bytes) {}
        fn progress(&self, _: u64) {}
        fn revision(&self) -> u64 {
            1
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_watch_that_closes_at_once_without_events_is_a_failure() {
        let reflector = Reflector {
            client: FakeServer::new(SystemClock::shared()).client(),
            scope: Scope::all(Target::all(&Gvr::new("", "v1", "pods"), "")),
            sink: Arc::new(NoopSink),
            must_list: Mutex::new(false),
        };
        let closed = futures::stream::empty().boxed();
        assert_eq!(reflector.process_watch_events(closed).await.unwrap_err().code, 503);
        let one_event = futures::stream::iter([Ok(WatchEvent::Added(Bytes::new()))]).boxed();
        reflector.process_watch_events(one_event).await.unwrap();
        let idle = futures::stream::pending().take_until(tokio::time::sleep(STABLE_WATCH_AGE));
        reflector.process_watch_events(idle.boxed()).await.unwrap();
    }
}
