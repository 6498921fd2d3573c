//! Decides which writes are recorded, and moves them to the disk in the background.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::files::Files;
use super::queue::{Queue, Record, author_of};
use crate::api::authz::Authorizer;
use crate::api::context::{Attributes, RequestContext};
use crate::api::kind::Kind;
use crate::api::object_store::ObjectStore;
use crate::api::storage;
use crate::certificates::member;
use crate::client::User;
use crate::object::changes::compare::Comparison;
use crate::object::changes::{Action, Change, template_checksum};
use crate::object::stack::AUTHOR_AGENT;
use crate::object::well_known::{MANIFESTS_USER, NODES_GROUP};
use crate::object::{Value, meta};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Entry, Room};

const DIRECTORY: &str = "changes";
const BATCH_DELAY: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60 * 60);
const SYSTEM_GROUPS: [&str; 3] = [NODES_GROUP, "system:bootstrappers", member::GROUP];

tokio::task_local! {
    /// The authenticated user of the current request, if it impersonates another.
    pub(crate) static IMPERSONATOR: Option<String>;
}

/// A committed write.
pub(crate) struct Write<'a> {
    pub kind: &'a Kind,
    pub attributes: &'a Attributes,
    pub request: &'a RequestContext,
    /// A revision at which the object existed.
    pub revision: u64,
    pub old: Option<&'a Value>,
    pub new: Option<&'a Value>,
}

impl Write<'_> {
    fn is_routine(&self) -> bool {
        // A component's writes are recorded only if it applies a person's manifest file or stack.
        let is_for_person =
            self.attributes.user.name == MANIFESTS_USER || self.request.user_agent == AUTHOR_AGENT;
        let is_in_process = self.request.source.is_none();
        (is_in_process && !is_for_person)
            || self.attributes.subresource == "status"
            || matches!(
                (self.kind.gvk.group.as_str(), self.kind.resource.as_str()),
                ("" | "events.k8s.io", "events") | ("coordination.k8s.io", "leases")
            )
    }

    fn new_template(&self) -> Option<&Value> {
        let template = &self.new.filter(|_| self.kind.gvk.group == "apps")?["spec"]["template"];
        self.old.is_none_or(|old| old["spec"]["template"] != *template).then_some(template)
    }
}

/// Whether the user is a node or a part of the control plane.
pub(super) fn is_system(user: &User) -> bool {
    user.name.starts_with("system:kube-")
        || user.groups.iter().any(|group| SYSTEM_GROUPS.contains(&group.as_str()))
}

/// The changes that this master served.
pub(crate) struct History {
    pub(super) data: ObjectStore,
    pub(super) authorizers: Vec<Arc<dyn Authorizer>>,
    pub(super) clock: SharedClock,
    pub(super) queue: Mutex<Queue>,
    /// The history's files. Callers take the lock before they take a blocking thread, so that a disk that
    /// hangs holds only one thread.
    pub(super) files: Arc<tokio::sync::Mutex<Files>>,
    queued: Notify,
    job: BackgroundJob,
}

impl History {
    pub(crate) fn new(
        data_dir: &Path,
        data: ObjectStore,
        authorizers: Vec<Arc<dyn Authorizer>>,
        clock: SharedClock,
    ) -> Self {
        Self {
            data,
            authorizers,
            clock,
            queue: Mutex::default(),
            files: Arc::new(Files::new(data_dir.join(DIRECTORY)).into()),
            queued: Notify::new(),
            job: BackgroundJob::new(JobKind::CHANGE_HISTORY),
        }
    }

    pub(crate) fn start(self: Arc<Self>, tasks: &Tasks) {
        tasks.spawn("change history", RESTART, move |stop| self.clone().write_batches(stop));
    }

    pub(crate) fn record(&self, write: &Write<'_>) {
        if write.is_routine() {
            return;
        }
        let impersonator = IMPERSONATOR.try_with(Clone::clone).ok().flatten();
        if impersonator.is_none() && is_system(&write.attributes.user) {
            return;
        }

        let Attributes { user, namespace, .. } = write.attributes;
        self.enqueue(&user.name, namespace, || self.describe(write, impersonator));
    }

    /// Queues the change that `describe` returns, if its author's rate allows it.
    pub(super) fn enqueue(
        &self,
        user: &str,
        namespace: &str,
        describe: impl FnOnce() -> Option<Change>,
    ) {
        // The rate is checked first, so that a storm costs only a counter.
        let author = author_of(user);
        let now = self.clock.monotonic();
        if self.queue.lock().has_room(author, now) {
            let Some(change) = describe() else { return };
            let record = Record::Change(change).encode();
            self.queue.lock().push(author, &record, now);
        } else {
            self.queue.lock().count_dropped(author, self.clock.now(), namespace);
        }
        self.queued.notify_one();
    }

    /// Describes a write as a change. Returns `None` if only the server's own fields changed.
    fn describe(&self, write: &Write<'_>, impersonator: Option<String>) -> Option<Change> {
        let kind = write.kind;
        let is_secret = kind.gvk.group.is_empty() && kind.resource == "secrets";
        let (action, comparison) = match (write.old, write.new) {
            (Some(old), Some(new)) => (Action::Update, Comparison::of(old, new, is_secret)),
            (None, _) => (Action::Create, Comparison::default()),
            (_, None) => (Action::Delete, Comparison::default()),
        };
        if action == Action::Update && comparison.differences.is_empty() {
            return None;
        }

        let object = write.new.or(write.old)?;
        let namespace = if kind.namespaced { write.attributes.namespace.as_str() } else { "" };
        let stored = self.data.cached().get(&storage::key("namespaces", "", "", namespace));
        let stored = stored.filter(|namespace| namespace.create_revision <= write.revision);

        Some(Change {
            time: self.clock.now(),
            user: write.attributes.user.name.clone(),
            impersonator,
            action,
            group: kind.gvk.group.clone(),
            resource: kind.resource.clone(),
            kind: kind.gvk.kind.clone(),
            namespace: namespace.to_owned(),
            namespace_uid: stored.as_deref().and_then(uid_of),
            name: meta::name(object).to_owned(),
            uid: meta::uid(object).to_owned(),
            template_checksum: write.new_template().map(template_checksum),
            note: comparison.is_cut.then(|| "further differences were not kept".to_owned()),
            differences: comparison.differences,
        })
    }

    async fn write_batches(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        loop {
            let pause = if self.job.is_failing() { RETRY_INTERVAL } else { EXPIRY_INTERVAL };
            let woken = tokio::time::timeout(pause, self.queued.notified());
            let is_idle = matches!(stop.run_until_cancelled(woken).await, Some(Err(_)));
            stop.run_until_cancelled(tokio::time::sleep(BATCH_DELAY)).await;

            let is_last = stop.is_cancelled();
            let history = self.clone();
            let mut files = self.files.clone().lock_owned().await;
            spawn_blocking(move || history.flush(&mut files, is_idle)).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Writes the queue to `files`. Records that cannot be written stay in the queue as a gap.
    pub(super) fn flush(&self, files: &mut Files, mut should_prune: bool) {
        let batches = self.queue.lock().take(self.clock.monotonic());
        let now = self.clock.now();
        let mut count_lost = |record: Record| self.queue.lock().count_lost(&record);
        let mut result = Ok(());

        for batch in batches {
            match self.check_disk().and_then(|()| files.append(&batch, now)) {
                Ok(is_new_segment) => should_prune |= is_new_segment,
                Err(error) => {
                    Record::decode_all(&batch.records).for_each(&mut count_lost);
                    result = Err(error);
                }
            }
        }
        if should_prune {
            result = result.and(files.prune(&*self.clock, &mut count_lost));
        }

        let directory = files.directory.display();
        self.job.record(&result.map_err(|error| format!("cannot write to {directory}: {error}")));
    }

    /// Fails if the disk is nearly full, so that the remaining space is left to the store.
    fn check_disk(&self) -> io::Result<()> {
        if self.data.store().disk_room() < Room::Everything {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

pub(super) fn uid_of(entry: &Entry) -> Option<String> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }

    #[derive(Deserialize)]
    struct Metadata {
        uid: String,
    }

    serde_json::from_slice::<Object>(&entry.value).ok().map(|object| object.metadata.uid)
}
