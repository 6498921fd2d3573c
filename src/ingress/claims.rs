//! Since when an object has named each of its hosts and paths.
//!
//! Between namespaces, the one that named a host or path first keeps it. An object's creation time alone
//! would let an old object take one by being edited. So the masters stamp what an edit adds, in an annotation
//! that users cannot change. They do so only for hosts that another namespace names too: for any other host,
//! the edit precedes all later claims just as the creation time does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::table::{HostMatch, PathMatch, REGEX_OPERATORS, RouteSet, creation_seconds};
use crate::model::network_policy::hash_name;
use crate::object::well_known::annotation;

/// The annotation with a JSON object that maps each [`ClaimKey`] to milliseconds since the epoch.
pub(crate) const STAMPS_ANNOTATION: &str = annotation::CLAIMED_AT;
const KEY_CHARACTERS: usize = 16;
/// The endings with which a prefix is usually written as a regular expression.
const PREFIX_ENDINGS: [&str; 4] = ["(/|$)(.*)", "/?(.*)", "(.*)", ".*"];

/// The digest of something that an object claims. It must be the same in all releases.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClaimKey(String);

impl ClaimKey {
    pub(super) fn new(parts: &[&str]) -> Self {
        let mut digest = hash_name(parts.join("\n").as_bytes());
        digest.truncate(KEY_CHARACTERS);
        Self(digest)
    }

    pub(super) fn of_host(host: &HostMatch) -> Self {
        Self::new(&["host", &host.to_string()])
    }

    /// Adding `rewrite-target` to a prefix does not change its key.
    fn of_path(host: &HostMatch, path: &PathMatch) -> Self {
        let text = path.as_str();
        let (kind, text) = match path {
            PathMatch::Exact(_) => ("exact", text),
            PathMatch::Fallback => ("fallback", text),
            PathMatch::Prefix(_) | PathMatch::StringPrefix(_) => ("prefix", text),
            PathMatch::Regex(_) => as_prefix(text).map_or(("regex", text), |it| ("prefix", it)),
        };

        Self::new(&[kind, &host.to_string(), text.trim_end_matches('/')])
    }
}

/// Returns the prefix that an expression stands for, if it matches no other paths in lower case.
fn as_prefix(pattern: &str) -> Option<&str> {
    let prefix = PREFIX_ENDINGS.iter().find_map(|it| pattern.strip_suffix(it)).unwrap_or(pattern);
    let is_plain = prefix.chars().all(|character| {
        !REGEX_OPERATORS.contains(&character) && character != '.' && !character.is_uppercase()
    });

    is_plain.then_some(prefix)
}

/// Everything that one version of an object claims.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// By the text of the host, which is `*` for all hosts.
    by_host: BTreeMap<String, BTreeSet<ClaimKey>>,
    /// What is claimed on each of the hosts.
    on_all_hosts: BTreeSet<ClaimKey>,
}

impl Claims {
    /// Returns the claims of a translated Ingress.
    pub(crate) fn of_routes(set: &RouteSet) -> Self {
        let mut claims = Self::default();
        for offer in &set.certificates {
            claims.add(&offer.host, ClaimKey::of_host(&offer.host));
        }
        for route in &set.routes {
            claims.add(&route.host, ClaimKey::of_host(&route.host));
            if !route.filters.is_canary() {
                claims.add(&route.host, ClaimKey::of_path(&route.host, &route.path));
            }
        }

        claims
    }

    pub(super) fn add(&mut self, host: &HostMatch, key: ClaimKey) {
        self.by_host.entry(host.to_string()).or_default().insert(key);
    }

    pub(super) fn add_on_all_hosts(&mut self, key: ClaimKey) {
        self.on_all_hosts.insert(key);
    }

    /// Returns the hosts on which this version claims something that `old` does not.
    pub(crate) fn extended_hosts(&self, old: &Self) -> BTreeSet<String> {
        let extends_all = !self.on_all_hosts.is_subset(&old.on_all_hosts);
        let extended = self.by_host.iter().filter(|(host, keys)| {
            extends_all || old.by_host.get(*host).is_none_or(|old| !keys.is_subset(old))
        });

        extended.map(|(host, _)| host.clone()).collect()
    }

    fn keys(&self) -> BTreeSet<&ClaimKey> {
        self.by_host.values().flatten().chain(&self.on_all_hosts).collect()
    }

    /// Returns the annotation for this version: the stamps of `old` that still apply, and `now` for what is
    /// new on the `contested` hosts.
    pub(crate) fn next_annotation(
        &self,
        old: &Self,
        old_annotation: Option<&str>,
        contested: &BTreeSet<String>,
        now_milliseconds: i64,
    ) -> Option<String> {
        let old_times = parse_times(old_annotation);
        let mut times: BTreeMap<&str, i64> = BTreeMap::new();
        for key in self.keys() {
            times.extend(old_times.get(&key.0).map(|time| (key.0.as_str(), *time)));
        }

        let old_keys = old.keys();
        let of_hosts = contested.iter().filter_map(|host| self.by_host.get(host)).flatten();
        let of_all = self.on_all_hosts.iter().filter(|_| !contested.is_empty());
        for key in of_hosts.chain(of_all).filter(|key| !old_keys.contains(key)) {
            times.insert(&key.0, now_milliseconds);
        }

        serde_json::to_string(&times).ok().filter(|_| !times.is_empty())
    }
}

fn parse_times(annotation: Option<&str>) -> BTreeMap<String, i64> {
    annotation.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// The times of a stored object's claims, in milliseconds since the epoch.
pub(super) struct Stamps {
    created: i64,
    times: BTreeMap<String, i64>,
}

impl Stamps {
    pub(super) fn of(metadata: &ObjectMeta) -> Self {
        let annotation = metadata.annotations.as_ref().and_then(|all| all.get(STAMPS_ANNOTATION));
        let times = parse_times(annotation.map(String::as_str));
        Self { created: creation_seconds(metadata) * 1000, times }
    }

    /// A stamp can only delay a claim, so one that was written before masters guarded it gains nothing.
    pub(super) fn since(&self, key: &ClaimKey) -> i64 {
        self.times.get(&key.0).map_or(self.created, |time| self.created.max(*time))
    }

    /// Sets the times of an Ingress's routes and certificates, which nothing else refers to yet.
    pub(super) fn apply(&self, set: &mut RouteSet) {
        if self.times.is_empty() {
            return;
        }

        for offer in &mut set.certificates {
            offer.since = self.since(&ClaimKey::of_host(&offer.host));
        }
        for route in set.routes.iter_mut().filter_map(Arc::get_mut) {
            let path_since = self.since(&ClaimKey::of_path(&route.host, &route.path));
            route.claim.host_since = self.since(&ClaimKey::of_host(&route.host));
            route.claim.path_since = route.claim.path_since.max(path_since);
        }
    }
}
