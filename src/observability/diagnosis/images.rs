//! Pushed images: the build that a revision runs, the workloads that use a name, and names that were removed.

use std::collections::{BTreeMap, BTreeSet};

use super::inquiry::{Inquiry, compute};
use super::inventory::{Inventory, Item, Kind};
use super::workloads;
use crate::model::finding::{Finding, Subject, ctl_command};
use crate::model::revisions::{Image, ImageUse};
use crate::model::shared_images::catalog::Removal;
use crate::model::shared_images::reference::canonical_name;
use crate::model::shared_images::{ImageId, UserKey};
use crate::model::stack::images::Pin;
use crate::model::view::pods::{ContainerStatus, PodSpec};
use crate::object::status::Result;
use crate::object::time;
use crate::stdx::encoding::text::shell_word;

/// The kinds whose images will be needed again. A Job is represented by its pods.
const USER_KINDS: [Kind; 5] =
    [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET, Kind::CRON_JOB, Kind::POD];

/// The images of one namespace, as its pods get them.
pub(super) struct Images<'a> {
    inventory: &'a Inventory,
    namespace: &'a str,
    /// The removed names that no container has found elsewhere since.
    missing: BTreeSet<&'a str>,
}

impl<'a> Images<'a> {
    pub(super) fn of(inventory: &'a Inventory, namespace: &'a str) -> Self {
        let catalog = &inventory.images;
        let removals = catalog.removals.iter();
        let removals = removals.filter_map(|removal| catalog.removal_of(namespace, &removal.name));

        let missing = removals.filter(|removal| !is_found_elsewhere(inventory, namespace, removal));
        let missing = missing.map(|removal| removal.name.as_str()).collect();
        Self { inventory, namespace, missing }
    }

    /// Whether an image was removed, so that new containers will probably not start.
    fn is_missing(&self, name: &str) -> bool {
        self.missing.contains(canonical_name(name).as_str())
    }

    /// Returns the missing images of a workload or a pod.
    pub(super) fn missing_in<'i>(&self, item: &'i Item) -> Vec<&'i str> {
        if self.missing.is_empty() {
            return Vec::new();
        }
        named_by(item).into_iter().filter(|name| self.is_missing(name)).collect()
    }

    /// Describes the image that the pods of the revision `user` get for a name. It follows the node's choice
    /// in `runtime::images`: a pin comes first, then the revision's own build, and then the newest push.
    pub(super) fn describe(&self, name: &str, user: &UserKey, pin: Option<&Pin>) -> Image {
        let catalog = &self.inventory.images;
        let canonical = canonical_name(name);

        let is_available = |pin: &&Pin| {
            let mut builds = catalog.usable_in(self.namespace);
            pin.pushed.is_empty() || builds.any(|build| build.id.as_str() == pin.pushed)
        };
        let pinned = pin.filter(is_available).and_then(|pin| pin.identities().next());
        let pinned = pinned.and_then(|identity| ImageId::parse(identity).ok());

        let kept = catalog.resolve_for(user, self.namespace, &canonical).map(|image| &image.id);
        let build = pinned.as_ref().or(kept);
        let newest = catalog.resolve(self.namespace, &canonical).map(|image| &image.id);

        let short = |id: &ImageId| id.short().to_owned();
        Image {
            name: name.to_owned(),
            build: build.map(short),
            newer_build: newest.filter(|newest| Some(*newest) != build).map(short),
            is_removed: build.is_none() && self.is_missing(name),
        }
    }
}

/// Whether a container has started since the removal, which shows that a node or a registry has the name.
fn is_found_elsewhere(inventory: &Inventory, namespace: &str, removal: &Removal) -> bool {
    let pods = inventory.list(Kind::POD, namespace).unwrap_or_default();

    pods.iter().filter(|pod| may_name(pod, &removal.name)).any(|pod| {
        let spec = &pod.pod().spec;
        let status = &pod.pod().status;
        let statuses = status.init_container_statuses.iter().chain(&status.container_statuses);

        statuses.filter(|status| has_started_since(status, removal)).any(|status| {
            let container = spec.all_containers().find(|container| container.name == status.name);
            container.is_some_and(|container| canonical_name(&container.image) == removal.name)
        })
    })
}

fn has_started_since(status: &ContainerStatus, removal: &Removal) -> bool {
    let running = status.state.running.as_ref().and_then(|running| running.started_at);
    running.or_else(|| status.last_exit()?.started_at) > Some(removal.removed_at)
}

/// Whether an object's JSON has the last part of an image's repository. Most objects are then not decoded.
fn may_name(item: &Item, canonical: &str) -> bool {
    let last_part = canonical.rsplit('/').next().unwrap_or(canonical);
    item.mentions(last_part.split(':').next().unwrap_or(last_part))
}

/// Returns the finding for a container that has not started since its pushed image was removed.
pub(super) fn removal_finding(
    inventory: &Inventory,
    pod: &Item,
    image: &str,
    status: &ContainerStatus,
) -> Option<Finding> {
    let namespace = &pod.metadata.namespace;
    let removal = inventory.images.removal_of(namespace, &canonical_name(image))?;
    if has_started_since(status, removal) {
        return None;
    }

    let age = time::human_duration(inventory.age(Some(removal.removed_at)));
    let finding =
        Finding::broken("ImageRemoved", format!("The image {image} was removed from the cluster."))
            .evidence(format!("The pushed image was removed {age} ago."))
            .advice("Push it again from a host whose Docker has it, or deploy a new build.")
            .command(push_command(namespace, image));
    Some(finding)
}

pub(super) fn push_command(namespace: &str, image: &str) -> String {
    ctl_command(&format!("image push {}", shell_word(image)), namespace)
}

/// Returns the workloads and pods that may start containers.
pub(super) fn consumers(inventory: &Inventory) -> impl Iterator<Item = &Item> {
    let all = USER_KINDS.into_iter().flat_map(|kind| inventory.all(kind));
    all.filter(|item| {
        !item.is_deleting() && !["Succeeded", "Failed"].contains(&item.status.phase.as_str())
    })
}

/// Returns the names of the images of a workload or a pod.
fn named_by(item: &Item) -> BTreeSet<&str> {
    if item.kind == Kind::POD {
        return names_in(&item.pod().spec).collect();
    }
    names_in(&item.workload().spec.pod_template().spec).collect()
}

pub(super) fn names_in(spec: &PodSpec) -> impl Iterator<Item = &str> {
    spec.containers.iter().chain(&spec.init_containers).map(|container| container.image.as_str())
}

/// Lists the pushed images that the caller's workloads use.
pub(super) async fn in_use(inquiry: &Inquiry) -> Result<Vec<ImageUse>> {
    let kinds = [&USER_KINDS[..], &[Kind::REPLICA_SET, Kind::JOB]].concat();
    let inventory = inquiry.inventory(&inquiry.namespace, &kinds).await?;

    let shared = inventory.clone();
    let uses = compute(move || uses(&shared)).await?;
    inquiry.ensure_complete(&inventory)?;
    Ok(uses)
}

pub(super) fn uses(inventory: &Inventory) -> Vec<ImageUse> {
    let mut users: BTreeMap<(&str, &str), BTreeSet<Subject>> = BTreeMap::new();

    for item in consumers(inventory) {
        for name in named_by(item) {
            let pushed = inventory.images.resolve(&item.metadata.namespace, &canonical_name(name));
            if let Some(image) = pushed {
                let known = users.entry((&image.namespace, &image.name)).or_default();
                known.insert(workloads::owner_of(inventory, item));
            }
        }
    }

    let uses = users.into_iter().map(|((namespace, name), workloads)| ImageUse {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        workloads: Vec::from_iter(workloads),
    });
    uses.collect()
}
