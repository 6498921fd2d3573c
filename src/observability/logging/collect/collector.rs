//! One round of collection: reads every source, and commits. All methods block.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::container::{ContainerReader, Destination, POSITION_PREFIX};
use super::rate_limit::RateLimit;
use crate::model::container_logs::{ContainerChange, ContainerLog};
use crate::observability::logging::counters::Counts;
use crate::observability::logging::entry::{Fields, SECOND, source};
use crate::observability::logging::index::{Job, Outcome, Writer};
use crate::observability::logging::{NodeLogs, own_log};
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::stdx::encoding::format;

/// The key of the events' revision among the store's positions.
const EVENTS_POSITION: &str = "events";
/// More than Docker's longest line: 16 KiB, each byte escaped as six.
const BUFFER_BYTES: usize = 128 * 1024;
/// How many buffers are read from one container before the next has its turn.
const BUFFERS_PER_ROUND: usize = 8;
const LABELS_MAX: usize = 64;
/// Maximum number of namespaces whose rate of events is remembered.
const EVENT_LIMITS_MAX: usize = 1024;
/// How long after a start the containers wait for their pods' labels.
const POD_WAIT: i64 = 5 * SECOND;
/// The pauses between rounds: with unfinished entries, with quiet containers, after an error, and without
/// containers.
const ACTIVE_PAUSE: Duration = Duration::from_millis(250);
const QUIET_PAUSE: Duration = Duration::from_millis(500);
const ERROR_PAUSE: Duration = Duration::from_secs(2);
const IDLE_PAUSE: Duration = Duration::from_secs(60);

struct Container {
    log: ContainerLog,
    reader: ContainerReader,
    /// The revision of the pod whose labels the entries get.
    pod_revision: Option<u64>,
    is_removed: bool,
}

impl Container {
    fn set_fields(&mut self, node: &str, pod: Option<&Pod>) {
        let labels = pod.and_then(|pod| pod.metadata.labels.as_ref()).into_iter().flatten();
        let labels =
            Vec::from_iter(labels.take(LABELS_MAX).map(|(key, it)| (format!("label.{key}"), it)));

        let log = &self.log;
        let mut fields = vec![
            ("source", source::CONTAINER),
            ("namespace", &log.namespace),
            ("node", node),
            ("pod", &log.pod),
            ("container", &log.container),
            ("uid", &log.pod_uid),
            ("restart", &log.restart),
        ];

        fields.extend(labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        self.reader.set_fields(&fields);
        self.pod_revision = pod.map(Object::revision);
    }

    /// Takes over the pod's current labels. A deleted pod's last labels stay.
    fn update_labels(&mut self, logs: &NodeLogs) {
        let pods = logs.0.containers.get().map(|containers| &containers.pods);
        if let Some(pod) = pods.and_then(|pods| pods.get(&self.log.namespace, &self.log.pod))
            && pod.uid() == self.log.pod_uid
            && self.pod_revision != Some(pod.revision())
        {
            self.set_fields(&logs.0.node_name, Some(&pod));
        }
    }
}

pub(super) struct Collector {
    logs: NodeLogs,
    writer: Writer,
    containers: BTreeMap<String, Container>,
    /// The rate limit of each namespace's events.
    event_limits: BTreeMap<String, RateLimit>,
    buffer: Vec<u8>,
    counts: Counts,
    started: i64,
    has_warned_of_missing_files: bool,
}

impl Collector {
    pub(super) fn open(logs: NodeLogs) -> io::Result<Self> {
        let node = &logs.0;
        let started = logs.now();
        format::check_format_version(&node.directory)?;
        let writer =
            Writer::open(node.store.clone(), &node.directory, node.options.limits(), started)?;

        let revision = writer.positions().get(EVENTS_POSITION).and_then(|text| text.parse().ok());
        node.event_revision.fetch_max(revision.unwrap_or(0), Ordering::Relaxed);
        writer.publish();

        let counts = Counts { is_paused: false, ..*node.counts.lock() };
        Ok(Self {
            logs,
            writer,
            containers: BTreeMap::new(),
            event_limits: BTreeMap::new(),
            buffer: Vec::new(),
            counts,
            started,
            has_warned_of_missing_files: false,
        })
    }

    pub(super) fn is_paused(&self) -> bool {
        self.counts.is_paused
    }

    /// Returns the store's job that is due after a round, unless one is running.
    pub(super) fn next_job(&mut self) -> Option<Job> {
        let now = self.logs.now();
        self.writer.is_clock_settled = self.logs.0.clock.is_settled();
        self.writer.next_job(now)
    }

    pub(super) fn finish_job(&mut self, outcome: Outcome) {
        self.writer.finish_job(outcome, self.logs.now());
    }

    /// Runs one round, and returns how long to wait before the next.
    pub(super) fn collect(&mut self, changes: Vec<ContainerChange>) -> Duration {
        changes.into_iter().for_each(|change| self.apply(change));
        let result = self.read_sources();
        self.logs.0.storage_job.record(&result);

        match (&result, std::mem::replace(&mut self.counts.is_paused, result.is_err())) {
            (Err(error), false) => {
                let directory = self.logs.0.directory.display();
                tracing::warn!(%directory, %error, "cannot store logs; collection is paused");
            }
            (Ok(_), true) => tracing::info!("log collection has resumed"),
            _ => {}
        }

        if result.is_err() {
            // The open files of removed containers would keep the disk full.
            let removed = self.containers.iter().filter(|(_, container)| container.is_removed);
            for id in Vec::from_iter(removed.map(|(id, _)| id.clone())) {
                self.forget(&id);
                self.counts.gaps += 1;
            }
        }

        *self.logs.0.counts.lock() = self.counts;
        result.unwrap_or(ERROR_PAUSE)
    }

    fn apply(&mut self, change: ContainerChange) {
        match change {
            ContainerChange::Started(log) => self.add(log),
            ContainerChange::Removed(id) => {
                self.containers.entry(id).and_modify(|container| container.is_removed = true);
            }
            ContainerChange::Listed(logs) => {
                self.containers.values_mut().for_each(|container| container.is_removed = true);
                logs.into_iter().for_each(|log| self.add(log));

                let saved = self
                    .writer
                    .positions()
                    .keys()
                    .filter_map(|it| it.strip_prefix(POSITION_PREFIX));
                let unknown = saved.filter(|id| !self.containers.contains_key(*id));
                for id in Vec::from_iter(unknown.map(str::to_owned)) {
                    self.forget(&id);
                }
            }
        }
    }

    fn add(&mut self, mut log: ContainerLog) {
        if let Some(known) = self.containers.get_mut(&log.id) {
            known.is_removed = false;
            return;
        }

        if log.file.is_none()
            && let Some(directory) = log.path.ancestors().nth(2).filter(|path| !path.exists())
            && !std::mem::replace(&mut self.has_warned_of_missing_files, true)
        {
            let directory = directory.display();
            tracing::warn!(%directory, "Docker's log files are not visible; container logs cannot be searched");
        }

        let reader = ContainerReader::open(&log.id, &log.path, log.file.take(), &self.writer);
        let mut container = Container { log, reader, pod_revision: None, is_removed: false };
        container.set_fields(&self.logs.0.node_name, None);
        self.containers.insert(container.log.id.clone(), container);
    }

    fn forget(&mut self, id: &str) {
        self.containers.remove(id);
        self.writer.set_position(&format!("{POSITION_PREFIX}{id}"), String::new());
    }

    fn read_sources(&mut self) -> io::Result<Duration> {
        let now = self.logs.now();
        self.writer.maintain(now)?;
        self.read_inboxes()?;

        let has_pods = self.logs.0.containers.get().is_some_and(|it| it.pods.progress().synced);
        let may_read = has_pods || now.abs_diff(self.started) > POD_WAIT as u64;
        let has_more_to_read = may_read && self.read_containers()?;
        self.writer.commit()?;

        Ok(if has_more_to_read {
            Duration::ZERO
        } else if self.containers.values().any(|container| container.reader.has_unfinished_entry())
        {
            ACTIVE_PAUSE
        } else if self.containers.is_empty() {
            IDLE_PAUSE
        } else {
            QUIET_PAUSE
        })
    }

    fn read_inboxes(&mut self) -> io::Result<()> {
        let node = &self.logs.0;
        let own = own_log::INBOX.take().into_iter().map(|mut entry| {
            let origin = [("source", source::CLUSTERD), ("node", node.node_name.as_str())];
            entry.fields = Fields::new(origin.into_iter().chain(entry.fields.iter()));
            entry
        });

        let rate = node.options.logging_rate_limit;
        let now = self.logs.now();
        if self.event_limits.len() > EVENT_LIMITS_MAX {
            self.event_limits.clear();
        }

        for entry in own.chain(node.events.take()) {
            if let Some(revision) = entry.position {
                self.writer.set_position(EVENTS_POSITION, revision.to_string());
                let namespace = entry.fields.get("namespace").unwrap_or_default().to_owned();
                let limit = self.event_limits.entry(namespace).or_default();
                if !limit.admits(rate, now, &entry.message) {
                    self.counts.over_rate_limit += 1;
                    continue;
                }
            }

            self.writer.append(&Arc::new(entry.fields), entry.time, entry.level, &entry.message);
            self.counts.add_entry(&entry.message);
        }
        if self.writer.has_full_block() { self.writer.commit() } else { Ok(()) }
    }

    /// Returns whether any container has more to read.
    fn read_containers(&mut self) -> io::Result<bool> {
        let mut has_more = false;
        let mut finished = Vec::new();
        let mut to = Destination {
            writer: &mut self.writer,
            counts: &mut self.counts,
            rate_limit: self.logs.0.options.logging_rate_limit,
            oldest: self.logs.now() - self.logs.0.options.limits().age,
        };
        for (id, container) in &mut self.containers {
            self.buffer.resize(BUFFER_BYTES, 0);
            container.update_labels(&self.logs);

            let mut has_read = true;
            for _ in 0..BUFFERS_PER_ROUND {
                let now = if container.is_removed { i64::MAX } else { self.logs.now() };
                let result = container.reader.read(&mut self.buffer, now, &mut to);
                if let Err(error) = &result {
                    tracing::debug!(container = %id, %error, "failed to read a container's log");
                }
                has_read = result.unwrap_or(false);
                if to.writer.has_full_block() {
                    to.writer.commit()?;
                }
                if !has_read {
                    break;
                }
            }

            has_more |= has_read;
            finished.extend((container.is_removed && !has_read).then(|| id.clone()));
        }

        finished.iter().for_each(|id| self.forget(id));
        Ok(has_more)
    }
}
