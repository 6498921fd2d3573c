//! The objects that one caller may read, at about one moment.
//!
//! An object is absent only if its whole collection was read. Whatever was not permitted, not
//! requested or not readable is unknown, so that no rule wrongly calls it missing.

mod accessors;
mod allowance;
mod cache;
mod item;
mod kind;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use jiff::Timestamp;

use self::allowance::must_stop;
pub(super) use self::allowance::{Allowance, Limits};
pub(super) use self::item::Item;
use self::item::Refused;
pub(super) use self::kind::{Kind, split_api_version};
use crate::interfaces::service::Namespaces;
use crate::model::shared_images::catalog::Catalog;
use crate::stdx::sort::StableSort;

/// How long a failure must last to be reported, if it also occurs while related objects are being created.
pub(super) const SETTLE_SECONDS: i64 = 15;
/// How long something may take to start or to end.
pub(super) const GRACE_SECONDS: i64 = 60;
/// Controllers retry with a backoff, so a lasting failure may repeat its warning only this often.
const WARNING_SECONDS: i64 = 20 * 60;

/// Positions in the list of one kind.
type Index = HashMap<String, Vec<usize>>;

pub(crate) struct Inventory {
    pub now: Timestamp,
    /// The lists that were permitted but failed, each with its error.
    pub failures: Vec<String>,
    /// The time zone that the cluster names for CronJobs. It is read only together with CronJobs.
    pub cron_job_zone: Option<String>,
    /// The pushed images of all namespaces. Rules look up only the names that visible objects have.
    pub images: Catalog,
    collections: BTreeMap<Kind, Collection>,
    pods_by_label: OnceLock<Index>,
    allowance: Arc<Allowance>,
}

struct Collection {
    complete_in: Namespaces,
    /// The namespaces whose objects did not fit, and so are unknown.
    left_out: BTreeSet<String>,
    /// Sorted by namespace and name.
    items: Vec<Item>,
    by_parent: OnceLock<Index>,
}

/// The objects of one kind, while they are being read.
#[derive(Default)]
pub(crate) struct Listed {
    items: Vec<Item>,
    left_out: BTreeSet<String>,
}

impl Listed {
    /// Adds objects. If one does not fit, all objects of its namespace are left out, and their memory is
    /// released.
    pub(crate) fn add(&mut self, objects: impl IntoIterator<Item = Result<Item, Refused>>) {
        for object in objects {
            match object {
                Ok(item) if self.left_out.contains(&item.metadata.namespace) => {}
                Ok(item) => self.items.push(item),
                Err(Refused { namespace }) if self.left_out.contains(&namespace) => {}
                Err(Refused { namespace }) => {
                    self.items.retain(|it| it.metadata.namespace != namespace);
                    self.left_out.insert(namespace);
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup<'a> {
    Found(&'a Item),
    Absent,
    Unknown,
}

impl<'a> Lookup<'a> {
    pub(crate) fn found(self) -> Option<&'a Item> {
        match self {
            Self::Found(item) => Some(item),
            Self::Absent | Self::Unknown => None,
        }
    }

    pub(crate) fn is_absent(self) -> bool {
        matches!(self, Self::Absent)
    }
}

impl Inventory {
    pub(crate) fn within(now: Timestamp, allowance: Arc<Allowance>) -> Self {
        Self {
            now,
            failures: Vec::new(),
            cron_job_zone: None,
            images: Catalog::default(),
            collections: BTreeMap::new(),
            pods_by_label: OnceLock::new(),
            allowance,
        }
    }

    pub(crate) fn insert_listed(&mut self, kind: Kind, complete_in: Namespaces, listed: Listed) {
        let Listed { mut items, left_out } = listed;
        for namespace in &left_out {
            self.allowance.leave_out(kind, namespace);
        }

        items.sort_unstable_by(|a, b| a.key().cmp(&b.key()));
        let collection = Collection { complete_in, left_out, items, by_parent: OnceLock::new() };
        self.collections.insert(kind, collection);
    }

    /// Applies `rule` to each object, within its namespace's share of the memory and the time. An object
    /// beyond that has no result, and is listed as not checked.
    pub(crate) fn examine_each<'a, T>(
        &self,
        items: impl IntoIterator<Item = &'a Item>,
        mut rule: impl FnMut(&'a Item) -> T,
    ) -> Vec<T> {
        let items = Vec::from_iter(items);
        let objects = Vec::from_iter(items.iter().map(|it| (it.kind, it.key().0)));
        self.allowance.examine_each(&objects, &mut |position| rule(items[position]))
    }

    /// Whether the limits of the diagnosis have kept the rules from anything that bears on a namespace.
    pub(crate) fn has_gap(&self, namespace: &str) -> bool {
        self.allowance.has_gap(namespace)
    }

    /// Iterates over the visible objects of all kinds.
    pub(crate) fn everything(&self) -> impl Iterator<Item = &Item> {
        self.collections.values().flat_map(|it| &it.items)
    }

    /// Returns the visible objects of a kind. There may be others.
    pub(crate) fn all(&self, kind: Kind) -> &[Item] {
        self.collections.get(&kind).map_or(&[], |it| &it.items)
    }

    /// Returns all objects of a namespace, or of the cluster for "", if they are known.
    pub(crate) fn list(&self, kind: Kind, namespace: &str) -> Option<&[Item]> {
        let namespace = kind.scope(namespace);
        let Collection { complete_in, left_out, items, .. } = self.collections.get(&kind)?;
        if !complete_in.contains(namespace) || left_out.contains(namespace) || must_stop() {
            return None;
        }
        if namespace.is_empty() {
            return left_out.is_empty().then_some(items.as_slice());
        }

        let start = items.partition_point(|it| it.metadata.namespace.as_str() < namespace);
        let end = items.partition_point(|it| it.metadata.namespace.as_str() <= namespace);
        Some(&items[start..end])
    }

    pub(crate) fn get(&self, kind: Kind, namespace: &str, name: &str) -> Lookup<'_> {
        let Some(items) = self.list(kind, namespace) else { return Lookup::Unknown };

        let position = items.binary_search_by(|it| it.key().cmp(&(kind.scope(namespace), name)));
        position.map_or(Lookup::Absent, |position| Lookup::Found(&items[position]))
    }

    /// Returns the objects of a kind that `parent` controls, or the events about it.
    pub(crate) fn children(&self, kind: Kind, parent: &Item) -> Vec<&Item> {
        let Some(Collection { items, by_parent, .. }) = self.collections.get(&kind) else {
            return Vec::new();
        };
        let index = by_parent.get_or_init(|| index_by(items, |it| Vec::from_iter(it.parent_uid())));

        // Anyone can name any UID, so the objects of another namespace are no evidence.
        let positions = index.get(&parent.metadata.uid).into_iter().flatten();
        positions
            .map(|position| &items[*position])
            .filter(|child| child.metadata.namespace == parent.metadata.namespace)
            .collect()
    }

    /// Returns the warning events about a namespaced object, newest first.
    pub(crate) fn warnings(&self, item: &Item) -> Vec<&Item> {
        let mut warnings = self.children(Kind::EVENT, item);
        warnings.sort_stable_by_key(|event| Reverse(last_seen(event)));
        warnings
    }

    /// Returns the message of the newest warning with one of `reasons`, if it still recurs.
    pub(crate) fn current_warning(&self, item: &Item, reasons: &[&str]) -> Option<&str> {
        let warnings = self.warnings(item);
        let newest = warnings
            .into_iter()
            .find(|warning| reasons.contains(&warning.event().reason.as_str()))?;
        (self.age(last_seen(newest)) < WARNING_SECONDS).then(|| newest.event().message.as_str())
    }

    /// Returns the visible pods of a namespace that have all `labels`.
    pub(crate) fn pods_with_labels(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<&Item> {
        let pods = self.all(Kind::POD);
        let index = self.pods_by_label.get_or_init(|| {
            index_by(pods, |pod| label_keys(&pod.metadata.namespace, &pod.metadata.labels))
        });

        let keys = label_keys(namespace, labels);
        let candidates = keys.iter().map(|key| index.get(key).map_or(&[][..], Vec::as_slice));
        let Some(rarest) = candidates.min_by_key(|positions| positions.len()) else {
            return self.list(Kind::POD, namespace).unwrap_or_default().iter().collect();
        };

        rarest
            .iter()
            .map(|position| &pods[*position])
            .filter(|pod| labels.iter().all(|(key, it)| pod.metadata.labels.get(key) == Some(it)))
            .collect()
    }

    /// Returns the seconds since `time`, or 0 if it is unknown.
    pub(crate) fn age(&self, time: Option<Timestamp>) -> i64 {
        time.map_or(0, |time| self.now.as_second() - time.as_second())
    }

    #[cfg(test)]
    pub(crate) fn new(now: Timestamp) -> Self {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(3600);
        Self::within(now, Arc::new(Allowance::new(Limits::CLUSTER, deadline, None)))
    }

    #[cfg(test)]
    pub(crate) fn insert(&mut self, kind: Kind, complete_in: Namespaces, items: Vec<Item>) {
        self.insert_listed(kind, complete_in, Listed { items, ..Listed::default() });
    }

    /// Creates an inventory in which `kinds` are completely known.
    #[cfg(test)]
    pub(crate) fn of(now: Timestamp, kinds: &[Kind], objects: &[crate::object::Value]) -> Self {
        let mut inventory = Self::new(now);
        for kind in kinds {
            let of_kind = objects.iter().filter(|it| it["kind"] == kind.name);
            let items = of_kind.map(|it| Item::new(*kind, it.to_string().into())).collect();
            inventory.insert(*kind, Namespaces::All, items);
        }
        inventory
    }
}

/// Returns when an event last occurred.
pub(super) fn last_seen(event: &Item) -> Option<Timestamp> {
    event.event().last_seen()
}

fn index_by(items: &[Item], keys_of: fn(&Item) -> Vec<String>) -> Index {
    let mut index = Index::new();
    for (position, item) in items.iter().enumerate() {
        for key in keys_of(item) {
            index.entry(key).or_default().push(position);
        }
    }
    index
}

fn label_keys(namespace: &str, labels: &BTreeMap<String, String>) -> Vec<String> {
    labels.iter().map(|(key, value)| format!("{namespace}/{key}={value}")).collect()
}
