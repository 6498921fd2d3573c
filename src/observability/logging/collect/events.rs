//! Copies the cluster's events into the leader's log store, where they outlive their hour in the API.
//!
//! The revision of the last stored event is saved with it. A new leader asks all nodes for theirs, and
//! continues after the highest.

use std::sync::atomic::Ordering;

use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;

use crate::client::pages::Pages;
use crate::client::{ListOptions, SharedClient, Target, WatchEvent};
use crate::interfaces::fan_out::FanOut;
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::observability::logging::entry::{Fields, Level, source, unix_nanos};
use crate::observability::logging::inbox::NewEntry;
use crate::observability::logging::{NodeLogs, api};
use crate::reconcile::Object;
use crate::reconcile::decode::without_managed_fields;

const PAGE_SIZE: u64 = 500;
/// Maximum number of existing events that a new leader stores. The newest are kept.
const LISTED_EVENTS_MAX: usize = 10_000;
const QUEUE_BYTES_MAX: usize = 512 * 1024;
const MESSAGE_CHARS_MAX: usize = 16 * 1024;

impl NodeLogs {
    /// Stores the cluster's events. Only the leader may run it. It ends only with an error.
    pub(crate) async fn collect_events(
        self,
        client: SharedClient,
        fan_out: FanOut,
    ) -> anyhow::Result<()> {
        self.0.store.subscribe().wait_for(|next| *next > 0).await.map(drop)?;
        let mut stored = api::stored_event_revisions(&fan_out).await;
        loop {
            stored.push(self.0.event_revision.load(Ordering::Relaxed));
            match self.list_and_watch_events(&client, &stored).await {
                Err(status) if !status.is_expired() => return Err(status.into()),
                _ => stored.clear(),
            }
        }
    }

    async fn list_and_watch_events(&self, client: &SharedClient, stored: &[u64]) -> Result<()> {
        let target = Target::all(&Event::gvr(), "");
        let mut entries = Vec::new();
        let mut revision = 0;
        let mut last_stored = None;

        let options = ListOptions { limit: PAGE_SIZE, ..ListOptions::default() };
        let mut pages = Pages::new(&**client, &target, options);
        while let Some(page) = pages.next_page().await? {
            revision = page.resource_version;

            // A position from before the restore of a snapshot may be beyond the cluster's revision.
            last_stored = stored.iter().copied().filter(|position| *position <= revision).max();
            let listed = page.items.iter().filter_map(|json| event_entry(json, self.now()));
            entries.extend(listed.filter(|entry| entry.position > last_stored));
            entries.sort_by_key(|entry| entry.position);
            entries.drain(..entries.len().saturating_sub(LISTED_EVENTS_MAX));
        }
        self.0.event_revision.store(last_stored.unwrap_or(0), Ordering::Relaxed);

        for entry in entries {
            self.push_event(entry).await;
        }

        loop {
            let resource_version = revision.to_string();
            let options =
                ListOptions { resource_version, allow_bookmarks: true, ..ListOptions::default() };
            let mut changes = client.watch(&target, &options).await?;
            while let Some(change) = changes.next().await {
                match change? {
                    WatchEvent::Added(json) | WatchEvent::Modified(json) => {
                        let Some(entry) = event_entry(&json, self.now()) else { continue };
                        revision = entry.position.unwrap_or(revision);
                        self.push_event(entry).await;
                    }
                    WatchEvent::Bookmark { resource_version, .. } => revision = resource_version,
                    WatchEvent::Deleted(_) => {}
                }
            }
        }
    }

    async fn push_event(&self, entry: NewEntry) {
        while self.0.events.bytes() >= QUEUE_BYTES_MAX {
            self.0.events.emptied.notified().await;
        }
        self.0.event_revision.store(entry.position.unwrap_or(0), Ordering::Relaxed);
        self.0.events.push(entry);
    }
}

/// Returns the entry for the latest occurrence of an event.
fn event_entry(json: &[u8], now: i64) -> Option<NewEntry> {
    let event: Value = serde_json::from_slice(&without_managed_fields(json)).ok()?;
    let text = |path: &[&str]| meta::text(&event, path);
    let kind = text(&["involvedObject", "kind"]);
    let object = text(&["involvedObject", "name"]);
    let field_path = text(&["involvedObject", "fieldPath"]);
    let container = field_path.split_once('{').and_then(|(_, rest)| rest.strip_suffix('}'));

    let fields = Fields::new([
        ("source", source::EVENT),
        ("namespace", meta::namespace(&event)),
        ("node", if kind == "Node" { object } else { text(&["source", "host"]) }),
        ("pod", if kind == "Pod" { object } else { "" }),
        ("container", container.unwrap_or_default()),
        ("kind", kind),
        ("object", object),
        ("reason", text(&["reason"])),
    ]);

    let times: [&[&str]; 4] = [
        &["series", "lastObservedTime"],
        &["lastTimestamp"],
        &["eventTime"],
        &["metadata", "creationTimestamp"],
    ];
    let time = times.into_iter().find_map(|path| text(path).parse::<Timestamp>().ok());
    let message = format!("{} {kind}/{object}: {}", text(&["reason"]), text(&["message"]));
    Some(NewEntry {
        time: time.map_or(now, unix_nanos).clamp(0, now.max(0)),
        level: if text(&["type"]) == "Warning" { Level::Warn } else { Level::Info },
        fields,
        message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
        position: Some(meta::resource_version(&event).parse().ok()?),
    })
}
