//! Follows objects: the present state, then each change, for as long as it takes.
//!
//! Why once: a watch ends when the server likes, or with its server, and its revision may have been
//! compacted; whoever waits must not know.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::json;

use crate::client::{Client, ListOptions, Target, WatchEvent};
use crate::ctl::resource::discovery::Kind;
use crate::ctl::session::Session;
use crate::object::status::Status;
use crate::object::{Value, meta};
use crate::stdx::backoff::Backoff;

/// Pauses after a master was lost, and how many there are before this is said: 15 s in all.
const LOSS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
const LOSSES_MAX: u32 = 8;

/// What a follower is told.
pub enum Seen {
    /// An object as it is now.
    Is(Value),
    /// All that is there has been told; from here on there are changes.
    Listed,
    /// An object is gone.
    Gone(Value),
}

/// What is followed.
pub struct Follow<'s> {
    /// Where.
    pub session: &'s Session,
    /// The kind.
    pub kind: &'s Kind,
    /// The collection.
    pub target: Target,
    /// Which of its objects.
    pub options: ListOptions,
}

impl<'s> Follow<'s> {
    /// One object, present or not.
    pub fn one(session: &'s Session, kind: &'s Kind, namespace: &str, name: &str) -> Self {
        let options =
            ListOptions { field_selector: format!("metadata.name={name}"), ..Default::default() };
        Self { session, kind, target: session.target(kind, namespace, ""), options }
    }

    /// Tells `on` until it breaks.
    pub async fn run<T>(
        &self,
        mut on: impl FnMut(Seen) -> anyhow::Result<ControlFlow<T>>,
    ) -> anyhow::Result<T> {
        let mut known = HashMap::new();
        loop {
            let (objects, revision) =
                self.session.list(self.kind, &self.target, &self.options).await?;
            // What was there before history broke off, and is not in the list, went meanwhile.
            let mut lost = std::mem::take(&mut known);
            for object in &objects {
                known.insert(place(object), identity(object));
                lost.remove(&place(object));
            }
            let lost = lost.into_values().map(Seen::Gone);
            let seen = lost.chain(objects.into_iter().map(Seen::Is)).chain([Seen::Listed]);
            for seen in seen {
                if let ControlFlow::Break(result) = on(seen)? {
                    return Ok(result);
                }
            }
            let mut noting = |seen: Seen| {
                match &seen {
                    Seen::Is(object) => drop(known.insert(place(object), identity(object))),
                    Seen::Gone(object) => drop(known.remove(&place(object))),
                    Seen::Listed => {}
                }
                on(seen)
            };
            match self.changes(revision, &mut noting).await {
                Ok(result) => return Ok(result),
                // The revision is history: begin again with the present state.
                Err(error) if error.downcast_ref().is_some_and(Status::is_expired) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn changes<T>(
        &self,
        mut revision: String,
        on: &mut impl FnMut(Seen) -> anyhow::Result<ControlFlow<T>>,
    ) -> anyhow::Result<T> {
        let mut losses = Losses::default();
        loop {
            let options = ListOptions {
                resource_version: revision.clone(),
                allow_bookmarks: true,
                ..self.options.clone()
            };
            let mut watch = match self.session.http.watch(&self.target, &options).await {
                Ok(watch) => watch,
                Err(status) => {
                    losses.pause(status).await?;
                    continue;
                }
            };
            while let Some(event) = futures::StreamExt::next(&mut watch).await {
                let event = match event {
                    Ok(event) => event,
                    Err(status) => {
                        losses.pause(status).await?;
                        break;
                    }
                };
                losses = Losses::default();
                let (bytes, gone) = match event {
                    WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => (bytes, false),
                    WatchEvent::Deleted(bytes) => (bytes, true),
                    WatchEvent::Bookmark { resource_version, .. } => {
                        revision = resource_version.to_string();
                        continue;
                    }
                };
                let object: Value = serde_json::from_slice(&bytes)?;
                revision = meta::resource_version(&object).to_owned();
                let seen = if gone { Seen::Gone(object) } else { Seen::Is(object) };
                if let ControlFlow::Break(result) = on(seen)? {
                    return Ok(result);
                }
            }
        }
    }
}

/// Masters that were lost one after the other, without a sign of life between.
#[derive(Default)]
pub struct Losses(u32);

impl Losses {
    /// Gives the servers a moment to find a leader or to come back; the error itself when it is of
    /// another kind, or when this does not help.
    pub async fn pause(&mut self, status: Status) -> Result<(), Status> {
        self.0 += 1;
        if status.code < 500 || self.0 > LOSSES_MAX {
            return Err(status);
        }
        tokio::time::sleep(LOSS.delay(self.0)).await;
        Ok(())
    }
}

fn place(object: &Value) -> (String, String) {
    (meta::namespace(object).to_owned(), meta::name(object).to_owned())
}

/// What is kept of an object to tell of its end.
fn identity(object: &Value) -> Value {
    let metadata = json!({"name": meta::name(object), "namespace": meta::namespace(object),
        "uid": meta::uid(object)});
    json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": metadata})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lost_master_is_borne_for_a_while_and_a_refusal_is_not() {
        let mut losses = Losses::default();
        assert!(losses.pause(Status::expired("old")).await.is_err());
        let mut borne = 1;
        while losses.pause(Status::unavailable("gone")).await.is_ok() {
            borne += 1;
        }
        assert_eq!(borne, LOSSES_MAX);
    }
}
