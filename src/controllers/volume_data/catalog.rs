//! The leader's list of the backups in the repository and the copies on the nodes.
//!
//! Every restore looks its source up here, by the operation's own namespace. That is what keeps a namespace
//! from the data of others.

use std::collections::{BTreeSet, HashMap};

use jiff::Timestamp;
use parking_lot::Mutex;

use super::error::{Error, Result};
use crate::model::volume_copies::{Inventory, KeepReason, KeptCopy};
use crate::model::volume_operations::{BackupKind, BackupSpec};
use crate::reconcile::{ObjectKey, Queue};
use crate::volume_data::job::{Backup, Origin};

const SHORT_ID_LENGTH: usize = 8;
/// Leaves room for the ID in an object's name.
const CLAIM_NAME_LENGTH_MAX: usize = 240;

/// Data from which a claim can be restored.
#[derive(Clone)]
pub(super) enum Entry {
    Backup(Backup),
    Kept { node: String, copy: KeptCopy },
}

impl Entry {
    pub fn origin(&self) -> &Origin {
        match self {
            Self::Backup(backup) => &backup.origin,
            Self::Kept { copy, .. } => &copy.origin,
        }
    }

    /// Returns the name of its VolumeBackup.
    pub fn name(&self) -> String {
        let claim: String = self.origin().claim.chars().take(CLAIM_NAME_LENGTH_MAX).collect();
        format!("{}-{}", claim.trim_end_matches('.'), self.spec().id)
    }

    pub fn spec(&self) -> BackupSpec {
        let origin = self.origin();
        let common = BackupSpec {
            claim: origin.claim.clone(),
            volume: origin.handle.clone(),
            ..BackupSpec::default()
        };

        match self {
            Self::Backup(backup) => BackupSpec {
                id: short_id(backup),
                kind: if backup.is_manual { BackupKind::Manual } else { BackupKind::Scheduled },
                time: backup.time,
                node: origin.node.clone(),
                bytes: Some(backup.bytes),
                ..common
            },
            Self::Kept { node, copy } => BackupSpec {
                id: copy.id.clone(),
                kind: kind_of(copy.reason),
                time: copy.time,
                node: node.clone(),
                expires: copy.expires,
                ..common
            },
        }
    }
}

pub(super) fn short_id(backup: &Backup) -> String {
    backup.id.chars().take(SHORT_ID_LENGTH).collect()
}

fn kind_of(reason: KeepReason) -> BackupKind {
    match reason {
        KeepReason::Deleted => BackupKind::Deleted,
        KeepReason::Replaced => BackupKind::Replaced,
        KeepReason::Moved => BackupKind::Moved,
        KeepReason::Standby => BackupKind::Standby,
        KeepReason::SetAside => BackupKind::SetAside,
    }
}

#[derive(Clone)]
pub(super) struct NodeCopies {
    /// The Node's annotation when the inventory was read.
    pub digest: String,
    pub inventory: Inventory,
}

#[derive(Default)]
pub(super) struct Catalog {
    contents: Mutex<Contents>,
    /// Gets the namespaces whose entries change.
    pub observer: Mutex<Option<Queue<ObjectKey>>>,
}

#[derive(Default)]
struct Contents {
    /// By namespace and volume handle.
    backups: HashMap<String, HashMap<String, Vec<Backup>>>,
    /// The backups made since the last listing began, which that listing may miss.
    recent: Vec<Backup>,
    is_listed: bool,
    listing_error: Option<String>,
    nodes: HashMap<String, NodeCopies>,
}

impl Contents {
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
        let contents = self.contents.lock();
        match &contents.listing_error {
            _ if contents.is_listed => Ok(()),
            Some(error) => Err(Error::RepositoryUnavailable(error.clone())),
            None => Err(Error::CatalogIncomplete),
        }
    }

    pub fn begin_listing(&self) {
        self.contents.lock().recent.clear();
    }

    pub fn fail_listing(&self, error: &Error) {
        self.contents.lock().listing_error = Some(error.to_string());
    }

    pub fn finish_listing(&self, backups: Vec<Backup>) {
        let mut contents = self.contents.lock();
        let former = std::mem::take(&mut contents.backups);
        for backup in backups.into_iter().chain(std::mem::take(&mut contents.recent)) {
            contents.insert(backup);
        }

        contents.is_listed = true;
        self.notify(former.keys().chain(contents.backups.keys()).collect());
    }

    pub fn add(&self, backup: &Backup) {
        let mut contents = self.contents.lock();
        contents.recent.push(backup.clone());
        contents.insert(backup.clone());
        self.notify([&backup.origin.namespace].into());
    }

    pub fn backups_of(&self, volume: &Origin) -> Vec<Backup> {
        let contents = self.contents.lock();
        let volumes = contents.backups.get(&volume.namespace);
        volumes.and_then(|volumes| volumes.get(&volume.handle)).cloned().unwrap_or_default()
    }

    /// Returns the time of the volume's newest backup that is not dated in the future.
    pub fn newest_backup(&self, volume: &Origin, now: Timestamp) -> Option<Timestamp> {
        self.backups_of(volume).iter().map(|backup| backup.time).filter(|time| *time <= now).max()
    }

    pub fn copies_on(&self, node: &str) -> Option<NodeCopies> {
        self.contents.lock().nodes.get(node).cloned()
    }

    pub fn digest_of(&self, node: &str) -> Option<String> {
        self.contents.lock().nodes.get(node).map(|copies| copies.digest.clone())
    }

    pub fn set_copies(&self, node: &str, copies: Option<NodeCopies>) {
        let mut contents = self.contents.lock();
        let former = match copies {
            Some(copies) => contents.nodes.insert(node.to_owned(), copies),
            None => contents.nodes.remove(node),
        };

        let both = former.iter().chain(contents.nodes.get(node));
        let kept = both.flat_map(|copies| &copies.inventory.kept);
        self.notify(kept.map(|copy| &copy.origin.namespace).collect());
    }

    pub fn entries(&self, namespace: &str) -> Vec<Entry> {
        let contents = self.contents.lock();
        let volumes = contents.backups.get(namespace).into_iter().flat_map(HashMap::values);
        let mut entries: Vec<_> = volumes.flatten().cloned().map(Entry::Backup).collect();

        for (node, copies) in &contents.nodes {
            let kept = copies.inventory.kept.iter().filter(|it| it.origin.namespace == namespace);
            entries.extend(kept.map(|copy| Entry::Kept { node: node.clone(), copy: copy.clone() }));
        }
        entries
    }

    fn notify(&self, namespaces: BTreeSet<&String>) {
        if let Some(queue) = &*self.observer.lock() {
            namespaces.into_iter().for_each(|name| queue.add(ObjectKey::new("", name)));
        }
    }
}
