//! Log search. Each node stores and indexes its own logs, and any master searches all nodes.
//!
//! | module | purpose |
//! |---|---|
//! | `node_logs` | the state that the other modules share |
//! | `collect`, [`own_log`] | the sources: container log files, events, and clusterd's own log |
//! | `index` | the store: compressed blocks, their tantivy indexes, retention and scanning |
//! | `query` | the query language |
//! | [`api`] | the HTTP API on the masters, and its requests to the nodes |
//! | `export` | forwarding to Elasticsearch and OTLP |
//! | [`options`] | the flags |
//!
//! Nothing goes through Raft, and each node exports its own logs. A master learns the caller's namespaces
//! from `interfaces::service`, and reaches the nodes through `interfaces::fan_out`.

pub(crate) mod api;
mod collect;
mod counters;
mod entry;
mod export;
mod inbox;
mod index;
mod node_logs;
pub(crate) mod options;
pub(crate) mod own_log;
mod query;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use export::Exporter;
use node_logs::Shared;
pub(crate) use node_logs::{NODE_SERVICE, NodeLogs};

use crate::model::container_logs::ContainerLogs;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::{RESTART, Tasks};

impl NodeLogs {
    /// Opens the store and collects until `tasks` shuts down. It can then be started again.
    pub(crate) fn start(&self, tasks: &Tasks) {
        let logs = self.clone();
        tasks.spawn("log collector", RESTART, move |stop| collect::run(logs.clone(), stop));

        let Shared { store, directory, node_name, options, exporter, .. } = &*self.0;
        let started = Exporter::start(store.clone(), directory, node_name, &options.export, tasks);
        *exporter.lock() = started.as_ref().map(Arc::downgrade).unwrap_or_default();
    }

    /// Adds the kubelet's containers to the sources.
    pub(crate) fn collect_container_logs(&self, containers: ContainerLogs) {
        self.0.containers.get_or_init(|| containers);
        // This wakes the collector.
        self.0.events.filled.notify_one();
    }

    pub(crate) fn write_metrics(&self, out: &mut String) {
        if let Some(exporter) = self.0.exporter.lock().upgrade() {
            exporter.write_metrics(out);
        }

        let counts = *self.0.counts.lock();
        let snapshot = self.0.store.snapshot();
        if snapshot.is_none() && !counts.is_paused {
            return;
        }

        let family =
            |name: &str, help: &str| ScrapeTimeFamily::new(format!("clusterd_logs_{name}"), help);
        let disk_bytes = snapshot.map_or(0, |snapshot| snapshot.disk_bytes);
        for (name, help, value) in [
            ("entries_total", "Log entries stored.", counts.entries),
            (
                "received_bytes_total",
                "Bytes of the stored messages, before compression.",
                counts.bytes,
            ),
            (
                "gaps_total",
                "Times that part of a container's log was removed before it was read.",
                counts.gaps,
            ),
            (
                "damage_total",
                "Times that damaged data was found in the log store.",
                self.0.store.damage(),
            ),
            ("storage_bytes", "Disk space used by the log store.", disk_bytes),
            (
                "paused",
                "1 while logs cannot be stored, such as on a full disk.",
                counts.is_paused.into(),
            ),
        ] {
            family(name, help).with_sample(&[], value as f64).write(out);
        }

        family("dropped_entries_total", "Log entries that were not stored.")
            .with_sample(&[("reason", "rate_limit")], counts.over_rate_limit as f64)
            .with_sample(&[("reason", "damaged")], counts.damaged as f64)
            .with_sample(
                &[("reason", "queue_full")],
                own_log::INBOX.dropped.load(Ordering::Relaxed) as f64,
            )
            .write(out);
    }
}
