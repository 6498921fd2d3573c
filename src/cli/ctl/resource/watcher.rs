//! List-and-watch for commands that wait, similar to the `watcher` of kube-rs.
//!
//! It hides watch timeouts, server failures and expired resource versions from the caller.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::json;

use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::session::Session;
use crate::client::error::is_retryable;
use crate::client::{Client, ListOptions, Target, WatchEvent};
use crate::object::status::Status;
use crate::object::{Value, meta};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// Backoff between watch retries, and the number of retries before the error is returned (about 15 s in
/// total).
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
const RETRIES_MAX: u32 = 8;

/// An event delivered by a [`Watcher`].
pub enum WatcherEvent {
    /// An object was listed, added or modified. Holds its current state.
    Applied(Value),
    /// The initial list or a relist is complete. The following events come from the watch.
    InitDone,
    /// An object was deleted.
    Deleted(Value),
}

/// Lists a collection and then watches it, relisting when the resource version expires.
pub struct Watcher<'s> {
    pub session: &'s Session,
    pub kind: &'s Kind,
    /// The collection to watch.
    pub target: Target,
    /// Label and field selectors.
    pub options: ListOptions,
}

impl<'s> Watcher<'s> {
    /// Watches a single object by name, whether or not it exists yet.
    pub fn for_object(session: &'s Session, kind: &'s Kind, namespace: &str, name: &str) -> Self {
        let options =
            ListOptions { field_selector: format!("metadata.name={name}"), ..Default::default() };
        Self { session, kind, target: session.target(kind, namespace, ""), options }
    }

    /// Calls `handler` for each event until it returns `Break`.
    pub async fn run<T>(
        &self,
        mut handler: impl FnMut(WatcherEvent) -> anyhow::Result<ControlFlow<T>>,
    ) -> anyhow::Result<T> {
        let mut known = HashMap::new();
        loop {
            let (objects, revision) =
                self.session.list(self.kind, &self.target, &self.options).await?;

            // Known objects that are missing from a relist were deleted while no watch was running.
            let mut deleted = std::mem::take(&mut known);
            for object in &objects {
                known.insert(object_key(object), tombstone(object));
                deleted.remove(&object_key(object));
            }

            let deleted = deleted.into_values().map(WatcherEvent::Deleted);
            let events = deleted
                .chain(objects.into_iter().map(WatcherEvent::Applied))
                .chain([WatcherEvent::InitDone]);
            for event in events {
                if let ControlFlow::Break(result) = handler(event)? {
                    return Ok(result);
                }
            }

            let mut track = |event: WatcherEvent| {
                match &event {
                    WatcherEvent::Applied(object) => {
                        drop(known.insert(object_key(object), tombstone(object)))
                    }
                    WatcherEvent::Deleted(object) => drop(known.remove(&object_key(object))),
                    WatcherEvent::InitDone => {}
                }
                handler(event)
            };
            match self.watch_from(revision, &mut track).await {
                Ok(result) => return Ok(result),
                // The resource version has expired (410), so relist.
                Err(error) if error.downcast_ref().is_some_and(Status::is_expired) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn watch_from<T>(
        &self,
        mut revision: String,
        handler: &mut impl FnMut(WatcherEvent) -> anyhow::Result<ControlFlow<T>>,
    ) -> anyhow::Result<T> {
        let mut retry = WatchRetry::default();
        loop {
            let options = ListOptions {
                resource_version: revision.clone(),
                allow_bookmarks: true,
                ..self.options.clone()
            };
            let mut watch = match self.session.http.watch(&self.target, &options).await {
                Ok(watch) => watch,
                Err(status) => {
                    retry.wait(status).await?;
                    continue;
                }
            };

            while let Some(event) = futures::StreamExt::next(&mut watch).await {
                let event = match event {
                    Ok(event) => event,
                    Err(status) => {
                        retry.wait(status).await?;
                        break;
                    }
                };
                retry.reset();

                let (bytes, is_deleted) = match event {
                    WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => (bytes, false),
                    WatchEvent::Deleted(bytes) => (bytes, true),
                    WatchEvent::Bookmark { resource_version, .. } => {
                        revision = resource_version.to_string();
                        continue;
                    }
                };

                let object: Value = serde_json::from_slice(&bytes)?;
                revision = meta::resource_version(&object).to_owned();
                let event = if is_deleted {
                    WatcherEvent::Deleted(object)
                } else {
                    WatcherEvent::Applied(object)
                };
                if let ControlFlow::Break(result) = handler(event)? {
                    return Ok(result);
                }
            }
        }
    }
}

/// Counts consecutive watch failures, for the retry backoff. Callers reset the count when a watch event
/// arrives.
pub struct WatchRetry(Retry);

impl Default for WatchRetry {
    fn default() -> Self {
        Self(Retry::new(RETRY_BACKOFF))
    }
}

impl WatchRetry {
    /// Sleeps before the next retry, giving the servers time to restart or elect a leader. Returns
    /// `status` if it is not retryable or the retries are used up.
    pub async fn wait(&mut self, status: Status) -> Result<(), Status> {
        if !is_retryable(&status) || self.0.failures() >= RETRIES_MAX {
            return Err(status);
        }

        self.0.sleep().await;
        Ok(())
    }

    pub fn reset(&mut self) {
        self.0.reset();
    }
}

fn object_key(object: &Value) -> (String, String) {
    (meta::namespace(object).to_owned(), meta::name(object).to_owned())
}

/// Returns the identifying fields of an object, for a synthetic `Deleted` event.
fn tombstone(object: &Value) -> Value {
    let metadata = json!({"name": meta::name(object), "namespace": meta::namespace(object),
        "uid": meta::uid(object)});
    json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": metadata})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retries_server_errors_up_to_the_limit_but_not_client_errors() {
        let mut retry = WatchRetry::default();
        assert!(retry.wait(Status::expired("old")).await.is_err());

        let mut attempts = 0;
        while retry.wait(Status::unavailable("gone")).await.is_ok() {
            attempts += 1;
        }
        assert_eq!(attempts, RETRIES_MAX);
    }
}
