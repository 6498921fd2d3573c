//! Finds changes in one master's files.
//!
//! A change is shown only to a user who may `get` its object now. A permission that is tied to a name, that
//! of a namespace or one in `resourceNames`, does not cover an earlier object that had the same name.
//!
//! A former value may be a password that was moved to a Secret, so most values need the right to read those.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::files::{Files, RETENTION};
use super::history::{History, uid_of};
use super::images;
use super::queue::{ANY_NAMESPACE, Gap, Record};
use crate::api::authz::decide;
use crate::api::context::Attributes;
use crate::api::storage;
use crate::client::User;
use crate::interfaces::service::Namespaces;
use crate::object::changes::{Change, ChangeList, Difference};
use crate::object::{Gvr, Value, raw_json, time};
use crate::stdx::budget::{MIB, Pool, Resource, Tenant, is_abandoned};
use crate::stdx::sort::StableSort;

/// The memory for the differences in one answer, and the part of it that one namespace may have.
const DIFFERENCES_BYTES_MAX: usize = 12 * MIB;
const DIFFERENCES_BYTES_SHARE: usize = 4 * MIB;
const DIFFERENCES_LEFT_OUT: &str =
    "its differences do not fit into this answer: ask for fewer changes";

#[derive(Serialize, Deserialize)]
pub(super) struct Query {
    pub user: String,
    pub groups: Vec<String>,
    /// The namespaces about whose gaps the user is told.
    pub gap_namespaces: Namespaces,
    /// The namespace to search, or "" for all.
    pub namespace: String,
    /// The objects to search for, each as `KIND[.GROUP][/NAME]`. An empty list selects all.
    pub objects: Vec<String>,
    pub since: Timestamp,
    pub until: Timestamp,
    pub limit: usize,
}

impl Query {
    fn selects(&self, change: &Change) -> bool {
        (self.since..=self.until).contains(&change.time)
            && (self.namespace.is_empty() || self.namespace == scope(change))
            && (self.objects.is_empty() || self.objects.iter().any(|it| names_object(it, change)))
    }

    fn is_affected_by(&self, gap: &Gap) -> bool {
        let has_namespace = gap.namespaces.iter().any(|namespace| {
            let is_selected = self.namespace.is_empty() || self.namespace == *namespace;
            namespace == ANY_NAMESPACE || (is_selected && self.gap_namespaces.contains(namespace))
        });
        has_namespace && gap.from <= self.until && gap.until >= self.since
    }
}

/// Skips the records that a query cannot select, without decoding them. The dashboard's first page makes a
/// query for each application, and each query reads the whole history.
pub(super) struct Sieve {
    /// A record can match only if its JSON contains one of these texts.
    texts: Vec<Finder<'static>>,
}

impl Sieve {
    /// Takes the fields of a [`Query`].
    pub(super) fn new(namespace: &str, objects: &[String]) -> Self {
        let quoted = |text: &str| Value::from(text).to_string();
        let names: Option<Vec<String>> =
            objects.iter().map(|pattern| Some(quoted(pattern.split_once('/')?.1))).collect();

        let mut texts = match names {
            Some(names) if !names.is_empty() => names,
            _ if !namespace.is_empty() => vec![quoted(namespace)],
            // Every record contains the empty text.
            _ => vec![String::new()],
        };
        texts.push(quoted("gap"));
        Self { texts: texts.iter().map(|text| Finder::new(text).into_owned()).collect() }
    }

    /// Decodes those of a frame's records that may match.
    pub(super) fn decode(&self, records: &[u8]) -> Vec<Record> {
        let may_match = |json: &[u8]| self.texts.iter().any(|text| text.find(json).is_some());
        if !may_match(records) {
            return Vec::new();
        }

        let candidates = raw_json::sequence(records).filter(|record| may_match(record));
        candidates.flat_map(Record::decode_all).collect()
    }
}

fn names_object(pattern: &str, change: &Change) -> bool {
    let (kind, name) = pattern.split_once('/').unwrap_or((pattern, change.name.as_str()));
    let (kind, group) = kind.split_once('.').unwrap_or((kind, change.group.as_str()));
    name == change.name && group == change.group && kind.eq_ignore_ascii_case(&change.kind)
}

fn is_namespace(change: &Change) -> bool {
    change.group.is_empty() && change.resource == "namespaces"
}

/// Returns the namespace whose roles apply. For a Namespace, these are its own.
fn scope(change: &Change) -> &str {
    if is_namespace(change) { &change.name } else { &change.namespace }
}

/// Keeps the newest changes. Beyond a namespace's share of the memory, they lose their differences.
pub(super) fn keep_newest(list: &mut ChangeList, limit: usize) {
    list.items.sort_stable_by_key(|change| Reverse(change.time));
    list.truncated |= list.items.len() > limit;
    list.items.truncate(limit);

    let resource = Resource::Bytes("memory for differences");
    let memory = Pool::new(resource, DIFFERENCES_BYTES_MAX, DIFFERENCES_BYTES_SHARE);
    let mut charges = Vec::new();
    for change in &mut list.items {
        let bytes = change.differences.iter().map(size_of_difference).sum();
        match memory.charge(&Tenant::namespace(scope(change)), bytes) {
            Ok(charge) => charges.push(charge),
            Err(_) => {
                change.differences = Vec::new();
                change.note = Some(DIFFERENCES_LEFT_OUT.to_owned());
            }
        }
    }
}

fn size_of_difference(difference: &Difference) -> usize {
    let Difference { path, old, new, lines, .. } = difference;
    let texts = lines.iter().chain(old).chain(new).chain([path]);
    size_of::<Difference>() + texts.map(|it| size_of::<String>() + it.len()).sum::<usize>()
}

/// Returns the changes in this master's files that match `query`. Blocks the thread.
pub(super) fn search(history: &History, files: &Files, mut query: Query) -> io::Result<ChangeList> {
    query.since = query.since.max(history.clock.now() - RETENTION);
    let user = User { name: query.user.clone(), groups: query.groups.clone(), ..User::default() };
    let mut search = Search {
        history,
        query: &query,
        user: Arc::new(user),
        uids: HashMap::new(),
        reads_secrets: HashMap::new(),
        gaps: BTreeMap::new(),
        list: ChangeList::default(),
    };

    let unwritten = history.queue.lock().gaps();
    for gap in unwritten {
        search.add(Record::Gap(gap));
    }

    let sieve = Sieve::new(&query.namespace, &query.objects);
    let mut unreadable = None;
    for segment in files.segments()?.iter().rev() {
        let oldest = search.list.items.last().filter(|_| search.list.truncated);
        if segment.modified < oldest.map_or(query.since, |change| change.time) || is_abandoned() {
            break;
        }

        let mut add = |records: &[u8]| {
            sieve.decode(records).into_iter().for_each(|record| search.add(record));
        };
        if files.read(segment, &mut add).is_none() {
            unreadable.get_or_insert(segment.modified);
        }
        keep_newest(&mut search.list, query.limit);
    }

    let Search { mut list, gaps, .. } = search;
    list.warnings.extend(gaps.iter().map(|(author, gap)| gap_warning(author, gap)));
    list.warnings.extend(unreadable.map(time::seconds).map(|time| {
        format!("changes up to {time} may be missing: a file is damaged, or from a newer release")
    }));
    Ok(list)
}

fn gap_warning(author: &str, gap: &Gap) -> String {
    format!(
        "dropped {} of the changes by {author} between {} and {}: there were too many, or the \
         disk could not be written",
        gap.count,
        time::seconds(gap.from),
        time::seconds(gap.until),
    )
}

struct Search<'a> {
    history: &'a History,
    query: &'a Query,
    user: Arc<User>,
    /// The UIDs of the current objects, by store key.
    uids: HashMap<Bytes, Option<String>>,
    /// Whether the user may read Secrets, by namespace.
    reads_secrets: HashMap<String, bool>,
    gaps: BTreeMap<String, Gap>,
    list: ChangeList,
}

impl Search<'_> {
    fn add(&mut self, record: Record) {
        match record {
            Record::Change(mut change) if self.query.selects(&change) && self.may_see(&change) => {
                if !images::is_about_image(&change) && !self.may_read_secrets(scope(&change)) {
                    change.differences.iter_mut().for_each(Difference::hide_private_values);
                }
                self.list.items.push(change);
            }
            Record::Gap(gap) if self.query.is_affected_by(&gap) => {
                // The author may belong to another tenant.
                let is_named = self.query.gap_namespaces.is_all();
                let author = if is_named { gap.author.as_str() } else { "some users" };
                self.gaps.entry(author.to_owned()).or_default().merge(&gap);
            }
            _ => {}
        }
    }

    fn may_see(&mut self, change: &Change) -> bool {
        let Change { group, resource, namespace, name, .. } = change;
        if !self.may_get(change, scope(change), name) {
            return false;
        }
        if self.may_get(change, "", "") {
            return true;
        }

        if let Some(uid) = &change.namespace_uid
            && self.may_get(change, namespace, "")
        {
            return self.has_uid(storage::key("namespaces", "", "", namespace), uid);
        }
        self.has_uid(storage::key(resource, group, namespace, name), &change.uid)
    }

    fn may_read_secrets(&mut self, namespace: &str) -> bool {
        if let Some(is_allowed) = self.reads_secrets.get(namespace) {
            return *is_allowed;
        }

        let of_secret = Change { resource: "secrets".to_owned(), ..Change::default() };
        let is_allowed = self.may_get(&of_secret, namespace, "");
        self.reads_secrets.insert(namespace.to_owned(), is_allowed);
        is_allowed
    }

    fn has_uid(&mut self, key: Bytes, uid: &str) -> bool {
        let data = &self.history.data;
        let entry = self.uids.entry(key);
        let current =
            entry.or_insert_with_key(|key| data.cached().get(key).as_deref().and_then(uid_of));
        current.as_deref() == Some(uid)
    }

    fn may_get(&self, change: &Change, namespace: &str, name: &str) -> bool {
        // Images have no verb `get`.
        let verb = if images::is_about_image(change) { "list" } else { "get" };
        let attributes = Attributes {
            user: self.user.clone(),
            verb: verb.to_owned(),
            gvr: Some(Gvr::new(change.group.as_str(), "", change.resource.as_str())),
            subresource: String::new(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            path: String::new(),
            field_selector: String::new(),
            label_selector: String::new(),
        };
        Handle::current().block_on(decide(&self.history.authorizers, &attributes)).is_ok()
    }
}
