//! The leader's list of the backups in the repository and the copies on the nodes.
//!
//! Every restore looks its source up here, by namespace. So one namespace cannot restore another's data.

use std::collections::{BTreeSet, HashMap, HashSet};

use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;

use super::error::{Error, Result};
use super::planner::copy::DataCopy;
use crate::model::volume_copies::{INVENTORY_DIGEST, Inventory};
use crate::reconcile::{Object, ObjectKey, Queue};
use crate::volume_worker::job::{Backup, Origin};

/// What the backups of pushed images have in place of a namespace. No namespace has a dot in its name.
pub(super) const IMAGES: &str = "pushed.images";

#[derive(Default)]
pub(super) struct NodeCopies {
    /// The Node's annotation when the inventory was read.
    pub digest: Option<String>,
    /// Whether the node cannot read its copies, as on a failed disk.
    pub is_failing: bool,
    /// Whether the node has told this leader about any of its data.
    pub has_answered: bool,
    pub inventory: Inventory,
    /// The namespaces that have had data on the node.
    pub namespaces: BTreeSet<String>,
    /// The inventory's copies, with their true owners.
    pub copies: Vec<DataCopy>,
}

#[derive(Default)]
pub(super) struct Catalog {
    /// The copies on each node. Code that needs both locks must take this one first.
    nodes: Mutex<HashMap<String, NodeCopies>>,
    repository: Mutex<Listing>,
    /// The queue that is told of each namespace whose copies change.
    pub observer: Mutex<Option<Queue<ObjectKey>>>,
}

#[derive(Default)]
struct Listing {
    /// By namespace and volume handle.
    backups: HashMap<String, HashMap<String, Vec<Backup>>>,
    /// The backups made since the last listing began, which that listing may miss.
    recent: Vec<Backup>,
    is_listed: bool,
    error: Option<String>,
}

impl Listing {
    fn insert(&mut self, backup: Backup) {
        let volumes = self.backups.entry(backup.origin.namespace.clone()).or_default();
        let backups = volumes.entry(backup.origin.handle.clone()).or_default();
        if backups.iter().all(|known| known.id != backup.id) {
            backups.push(backup);
        }
    }
}

impl Catalog {
    /// Fails until the repository has been listed.
    pub fn check_listed(&self) -> Result<()> {
        let listing = self.repository.lock();
        match &listing.error {
            _ if listing.is_listed => Ok(()),
            Some(error) => Err(Error::RepositoryUnavailable(error.clone())),
            None => Err(Error::CatalogIncomplete),
        }
    }

    /// Notes that a listing of the repository begins, and returns the full IDs of the backups known so far.
    pub fn begin_listing(&self) -> HashSet<String> {
        let mut listing = self.repository.lock();
        listing.recent.clear();

        let backups = listing.backups.values().flat_map(HashMap::values).flatten();
        backups.map(|backup| backup.id.clone()).collect()
    }

    pub fn fail_listing(&self, error: &Error) {
        self.repository.lock().error = Some(error.to_string());
    }

    pub fn finish_listing(&self, backups: Vec<Backup>) {
        let mut listing = self.repository.lock();
        let former = std::mem::take(&mut listing.backups);
        for backup in backups.into_iter().chain(std::mem::take(&mut listing.recent)) {
            listing.insert(backup);
        }

        listing.is_listed = true;
        self.notify(former.keys().chain(listing.backups.keys()).collect());
    }

    pub fn add(&self, backups: &[Backup]) {
        let mut listing = self.repository.lock();
        listing.recent.extend_from_slice(backups);
        backups.iter().for_each(|backup| listing.insert(backup.clone()));

        self.notify(backups.iter().map(|backup| &backup.origin.namespace).collect());
    }

    pub fn backups_of(&self, volume: &Origin) -> Vec<Backup> {
        let listing = self.repository.lock();
        let volumes = listing.backups.get(&volume.namespace);
        volumes.and_then(|volumes| volumes.get(&volume.handle)).cloned().unwrap_or_default()
    }

    /// Returns the backups of pushed images, the newest first.
    pub fn image_backups(&self) -> Vec<Backup> {
        let listing = self.repository.lock();
        let all = listing.backups.get(IMAGES).into_iter().flat_map(HashMap::values).flatten();

        let mut all = Vec::from_iter(all.cloned());
        all.sort_unstable_by_key(|backup| std::cmp::Reverse(backup.time));
        all
    }

    pub fn origin_in_repository(&self, handle: &str) -> Option<Origin> {
        let listing = self.repository.lock();
        let backups = listing.backups.values().filter_map(|volumes| volumes.get(handle)).flatten();
        backups.max_by_key(|backup| backup.time).map(|backup| backup.origin.clone())
    }

    pub fn inventory_of(&self, node: &str) -> Inventory {
        self.nodes.lock().get(node).map(|known| known.inventory.clone()).unwrap_or_default()
    }

    /// Whether the node has announced copies that have not been read.
    pub fn lags_behind(&self, node: &Node) -> bool {
        let nodes = self.nodes.lock();
        let digest = nodes.get(node.name()).and_then(|known| known.digest.as_deref());
        node.annotation(INVENTORY_DIGEST) != digest
    }

    pub fn is_failing(&self, node: &str) -> bool {
        self.nodes.lock().get(node).is_some_and(|known| known.is_failing)
    }

    pub fn has_answered(&self, node: &str) -> bool {
        self.nodes.lock().get(node).is_some_and(|known| known.has_answered)
    }

    pub fn update_node(&self, node: &str, change: &dyn Fn(&mut NodeCopies)) {
        let mut nodes = self.nodes.lock();
        let known = nodes.entry(node.to_owned()).or_default();
        let former = std::mem::take(&mut known.copies);
        change(known);

        let mut unmatched: HashMap<_, _> = former.iter().map(|copy| (&copy.id, copy)).collect();
        let mut changed = BTreeSet::new();
        for copy in &known.copies {
            match unmatched.get(&copy.id) == Some(&copy) {
                true => _ = unmatched.remove(&copy.id),
                false => _ = changed.insert(&copy.origin.namespace),
            }
        }

        changed.extend(unmatched.into_values().map(|copy| &copy.origin.namespace));
        self.notify(changed);
    }

    pub fn forget_node(&self, node: &str) {
        let Some(former) = self.nodes.lock().remove(node) else { return };
        self.notify(former.copies.iter().map(|copy| &copy.origin.namespace).collect());
    }

    pub fn copies(&self, namespace: &str, is_wanted: &dyn Fn(&Origin) -> bool) -> Vec<DataCopy> {
        let nodes = self.nodes.lock();
        let on_nodes = nodes.values().flat_map(|known| &known.copies);
        let wanted =
            on_nodes.filter(|it| it.origin.namespace == namespace && is_wanted(&it.origin));
        let mut copies: Vec<_> = wanted.cloned().collect();

        let listing = self.repository.lock();
        let backups =
            listing.backups.get(namespace).into_iter().flat_map(HashMap::values).flatten();
        copies.extend(backups.filter(|backup| is_wanted(&backup.origin)).map(DataCopy::backup));
        copies
    }

    /// Returns a volume's copies in its namespace, and its backups under any namespace.
    pub fn copies_with_handle(&self, volume: &Origin) -> Vec<DataCopy> {
        let mut copies = self.copies(&volume.namespace, &|origin| origin.handle == volume.handle);

        let listing = self.repository.lock();
        let others =
            listing.backups.iter().filter(|(namespace, _)| **namespace != volume.namespace);
        let backups = others.filter_map(|(_, volumes)| volumes.get(&volume.handle)).flatten();
        copies.extend(backups.map(DataCopy::backup));
        copies
    }

    /// Returns the namespaces that have copies.
    pub fn namespaces(&self) -> BTreeSet<String> {
        let nodes = self.nodes.lock();
        let listing = self.repository.lock();

        let on_nodes = nodes.values().flat_map(|known| &known.copies);
        on_nodes
            .map(|copy| &copy.origin.namespace)
            .chain(listing.backups.keys().filter(|name| *name != IMAGES))
            .cloned()
            .collect()
    }

    fn notify(&self, namespaces: BTreeSet<&String>) {
        if let Some(queue) = &*self.observer.lock() {
            namespaces
                .into_iter()
                .filter(|name| *name != IMAGES)
                .for_each(|name| queue.add(ObjectKey::new("", name)));
        }
    }
}
