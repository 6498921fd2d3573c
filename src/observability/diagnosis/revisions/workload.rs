//! The revisions of a Deployment, StatefulSet or DaemonSet, and the choice of the one to go back to.
//!
//! Revisions that differ only by a restart, and run the same builds, are one version.

use jiff::Timestamp;

use crate::model::revisions::{Image, Revision};
use crate::model::shared_images::UserKey;
use crate::model::stack::images::{PINNED_IMAGES, pins_in};
use crate::model::view::workloads::PodTemplate;
use crate::object::changes::template_checksum;
use crate::object::rollout::FAILED_REVISION;
use crate::object::well_known::annotation::{CHANGE_CAUSE, RESTART_TIME, REVISION};
use crate::object::well_known::label::{POD_TEMPLATE_HASH, REVISION_HASH};
use crate::object::{Value, meta};
use crate::observability::diagnosis::images::{self, Images};
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::observability::diagnosis::workloads::Replicas;

/// The revisions of one workload, oldest first.
pub(in crate::observability::diagnosis) struct Revisions<'a>(Vec<Entry<'a>>);

/// A revision, with the ReplicaSet or ControllerRevision that stores it.
pub(in crate::observability::diagnosis) struct Entry<'a> {
    pub item: &'a Item,
    pub revision: Revision,
}

/// Returns the kind that stores the revisions of a workload.
pub(super) fn source_kind(kind: Kind) -> Option<Kind> {
    match kind {
        Kind::DEPLOYMENT => Some(Kind::REPLICA_SET),
        Kind::STATEFUL_SET | Kind::DAEMON_SET => Some(Kind::REVISION),
        _ => None,
    }
}

impl<'a> Revisions<'a> {
    pub(in crate::observability::diagnosis) fn of(
        inventory: &'a Inventory,
        workload: &Item,
    ) -> Self {
        let Some(kind) = source_kind(workload.kind) else { return Self(Vec::new()) };
        let images = Images::of(inventory, &workload.metadata.namespace);
        let pods = inventory.children(Kind::POD, workload);

        let sources = inventory.children(kind, workload).into_iter();
        let mut entries = Vec::from_iter(
            sources.map(|item| Entry { item, revision: describe(item, workload, &pods, &images) }),
        );
        entries.sort_unstable_by_key(|entry| entry.revision.number);

        if let Some(current) = entries.last_mut() {
            current.revision.is_restorable = false;
        }
        Self(entries)
    }

    /// Returns the revision to go back to: the newest that still serves, or else the newest of an earlier
    /// version. One that has failed, or whose image was removed, is never chosen.
    pub(in crate::observability::diagnosis) fn recommended(&self) -> Option<&Entry<'a>> {
        let (_, earlier) = self.0.split_last()?;
        let is_usable =
            |entry: &&Entry| !entry.revision.has_failed && entry.revision.removed_image().is_none();
        if let Some(serving) =
            earlier.iter().filter(is_usable).rfind(|entry| entry.revision.is_serving)
        {
            return Some(serving);
        }

        // A rollback reuses its revision's object, so the revisions that it has undone are the younger ones.
        let start = self.start_of_version();
        let deployed_at = self.0[start].revision.time;
        self.0[..start].iter().filter(is_usable).rfind(|entry| entry.revision.time <= deployed_at)
    }

    pub(in crate::observability::diagnosis) fn previous(&self) -> Option<&Entry<'a>> {
        self.0.iter().rev().nth(1)
    }

    /// Returns the newest earlier revision that has ready pods.
    pub(in crate::observability::diagnosis) fn still_serving(&self) -> Option<&Entry<'a>> {
        self.0.iter().rev().skip(1).find(|entry| entry.revision.is_serving)
    }

    /// Returns the revision that has brought the current version, unless that is the first version or was
    /// brought back by a rollback.
    pub(in crate::observability::diagnosis) fn deployed(&self) -> Option<&Entry<'a>> {
        let [replaced, first] = self.change_of_version()?;
        (replaced.revision.time <= first.revision.time).then_some(first)
    }

    /// Returns the time of the restart that has brought the current version's build, if one has.
    pub(in crate::observability::diagnosis) fn restarted_at(&self) -> Option<Timestamp> {
        let [replaced, first] = self.change_of_version()?;
        first.is_restart_of(replaced).then_some(first.revision.time?)
    }

    /// Returns the last revision before the current version, and the first one of that version.
    fn change_of_version(&self) -> Option<&[Entry<'a>; 2]> {
        self.0.get(self.start_of_version().checked_sub(1)?..)?.first_chunk()
    }

    /// Returns the index of the first revision of the current version.
    fn start_of_version(&self) -> usize {
        let change = self.0.windows(2).rposition(|pair| !pair[1].is_same_version_as(&pair[0]));
        change.map_or(0, |index| index + 1)
    }

    pub(super) fn numbered(&self, number: i64) -> Option<&Entry<'a>> {
        self.0.iter().find(|entry| entry.revision.number == number)
    }

    pub(super) fn into_list(self) -> Vec<Revision> {
        self.0.into_iter().map(|entry| entry.revision).collect()
    }
}

impl Entry<'_> {
    fn is_restart_of(&self, before: &Entry) -> bool {
        let checksum =
            |item: &Item| item.with_json(|source| template_checksum(&template_in(source)["spec"]));
        !["", restart_mark(before.item)].contains(&restart_mark(self.item))
            && checksum(self.item) == checksum(before.item)
    }

    fn is_same_version_as(&self, before: &Entry) -> bool {
        self.revision.images == before.revision.images && self.is_restart_of(before)
    }
}

fn describe(item: &Item, workload: &Item, pods: &[&Item], images: &Images) -> Revision {
    let label = |key: &str| item.metadata.labels.get(key).map_or("", String::as_str);
    let mut revision = Revision {
        source: Some(item.subject()),
        time: item.metadata.creation_timestamp,
        changes: Vec::from_iter(item.annotation(CHANGE_CAUSE).map(str::to_owned)),
        is_restorable: true,
        ..Revision::default()
    };

    if let Some(replicas) = Replicas::of(item) {
        revision.number = number_in(item, REVISION).unwrap_or(0);
        revision.pods = replicas.desired;
        revision.ready_pods = replicas.ready;
        let user = UserKey::new(&item.metadata.uid, label(POD_TEMPLATE_HASH));
        revision.images = images_of(item, &user, images);
    } else {
        let is_of_daemons = workload.kind == Kind::DAEMON_SET;
        let hash = if is_of_daemons { label(REVISION_HASH) } else { item.metadata.name.as_str() };
        let own = pods.iter().filter(|pod| {
            !pod.is_deleting()
                && pod.metadata.labels.get(REVISION_HASH).is_some_and(|own| own == hash)
        });

        revision.number = item.revision().revision;
        revision.pods = own.clone().count() as i64;
        revision.ready_pods = own.filter(|pod| pod.is_ready()).count() as i64;
        revision.images = images_of(item, &UserKey::new(&workload.metadata.uid, hash), images);
    }

    revision.is_serving = revision.ready_pods > 0;
    revision.has_failed = number_in(item, FAILED_REVISION) == Some(revision.number);
    revision
}

fn number_in(item: &Item, annotation: &str) -> Option<i64> {
    item.annotation(annotation)?.parse().ok()
}

fn images_of(item: &Item, user: &UserKey, images: &Images) -> Vec<Image> {
    let template = template_of(item);
    let pins = pins_in(template.metadata.annotations.get(PINNED_IMAGES).map(String::as_str));

    let mut names = Vec::from_iter(images::names_in(&template.spec));
    names.dedup();

    let described = names.into_iter().map(|name| {
        // A restart asks for the newest push, whatever the pin says.
        let pin = pins.get(name);
        let pin = pin.filter(|pin| pin.pushed.is_empty() || pin.restarted_at == restart_mark(item));
        images.describe(name, user, pin)
    });
    described.collect()
}

fn restart_mark(item: &Item) -> &str {
    template_of(item).metadata.annotations.get(RESTART_TIME).map_or("", String::as_str)
}

/// Returns the pod template of a ReplicaSet or a ControllerRevision.
pub(in crate::observability::diagnosis) fn template_of(item: &Item) -> &PodTemplate {
    let workload =
        if item.kind == Kind::REVISION { &item.revision().data } else { item.workload() };
    &workload.spec.template
}

fn template_in(source: &Value) -> &Value {
    &source.get("data").unwrap_or(source)["spec"]["template"]
}

/// Returns a revision's template without what its controller has added.
pub(super) fn restorable_template(source: &Value) -> Value {
    let mut template = template_in(source).clone();
    if source.get("data").is_some() {
        meta::remove(&mut template, &["$patch"]);
    } else {
        meta::remove(&mut template, &["metadata", "labels", POD_TEMPLATE_HASH]);
    }
    template
}
