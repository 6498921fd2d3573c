//! The served kinds, indexed by resource and by kind.
//!
//! A registry is immutable and is replaced atomically when custom resources change. A request keeps using
//! the one that it started with.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::context::Attributes;
use super::custom::Definitions;
use super::kind::{Kind, Subresource, version_rank};
use crate::object::status::{Result, Status};
use crate::object::{GroupVersion, Gvk, Gvr};

/// A set of served kinds.
#[derive(Default)]
pub struct Registry {
    by_resource: HashMap<Gvr, Arc<Kind>>,
    by_kind: HashMap<Gvk, Arc<Kind>>,
    /// The kinds by (group, version), each list sorted by resource name.
    groups: BTreeMap<(String, String), Vec<Arc<Kind>>>,
    /// The stored CustomResourceDefinitions, served or not.
    pub(super) definitions: Definitions,
    /// Serializes registry replacements. Every new registry inherits this lock.
    pub(super) swap_lock: Arc<parking_lot::Mutex<()>>,
}

impl Registry {
    /// Creates a registry that serves the given kinds.
    pub fn new(kinds: impl IntoIterator<Item = Kind>) -> Self {
        Self::from_kinds(kinds.into_iter().map(Arc::new).collect())
    }

    /// Returns a new registry with the same built-in kinds, plus the kinds that these CRDs serve.
    pub(super) fn with_crds(&self, definitions: Definitions) -> Self {
        let custom = definitions.values().flat_map(|definition| definition.served_kinds());
        let kinds = Self::from_kinds(self.built_in_kinds().chain(custom).cloned().collect());
        Self { definitions, swap_lock: self.swap_lock.clone(), ..kinds }
    }

    /// Iterates over the built-in kinds.
    pub(super) fn built_in_kinds(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.all().filter(|kind| kind.crd_version().is_none())
    }

    fn from_kinds(kinds: Vec<Arc<Kind>>) -> Self {
        let mut this = Self::default();
        for kind in kinds {
            this.by_resource.insert(kind.gvr(), kind.clone());
            this.by_kind.insert(kind.gvk.clone(), kind.clone());
            let at = (kind.gvk.group.clone(), kind.gvk.version.clone());
            this.groups.entry(at).or_default().push(kind);
        }

        for kinds in this.groups.values_mut() {
            kinds.sort_by(|a, b| a.resource.cmp(&b.resource));
        }
        this
    }

    /// Looks up a kind by group, version and resource.
    pub fn resource(&self, gvr: &Gvr) -> Option<&Arc<Kind>> {
        self.by_resource.get(gvr)
    }

    /// Looks up a kind by group, version and kind.
    pub fn kind(&self, gvk: &Gvk) -> Option<&Arc<Kind>> {
        self.by_kind.get(gvk)
    }

    /// The kinds of one group and version.
    pub(crate) fn in_version(&self, group: &str, version: &str) -> &[Arc<Kind>] {
        let at = (group.to_owned(), version.to_owned());
        self.groups.get(&at).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the API groups in discovery order, each with its versions, the preferred one first.
    pub fn groups(&self) -> Vec<(String, Vec<String>)> {
        let mut found: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (group, version) in self.groups.keys() {
            found.entry(group).or_default().push(version.clone());
        }

        let mut all: Vec<(String, Vec<String>)> =
            found.into_iter().map(|(group, versions)| (group.to_owned(), versions)).collect();
        for (_, versions) in &mut all {
            versions.sort_by_key(|version| std::cmp::Reverse(version_rank(version)));
        }
        all.sort_by_key(|(group, _)| group_rank(group));
        all
    }

    /// Iterates over the served API group versions.
    pub fn versions(&self) -> impl Iterator<Item = GroupVersion> {
        self.groups.keys().map(|(group, version)| GroupVersion::new(group, version))
    }

    /// Iterates over all kinds, once per served version.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.groups.values().flatten()
    }
}

/// Returns a group's position in upstream's discovery order. Unknown groups come last.
pub fn group_rank(group: &str) -> usize {
    GROUP_ORDER.iter().position(|known| *known == group).unwrap_or(GROUP_ORDER.len())
}

/// Upstream's order of the groups below `/apis` (by the priorities of its APIServices).
const GROUP_ORDER: [&str; 24] = [
    "",
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "internal.apiserver.k8s.io",
    "storagemigration.k8s.io",
    "metrics.k8s.io",
];

impl Kind {
    /// Looks up a subresource of this kind by name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|one| one.name() == name)
    }

    /// Whether only the `status` subresource writes `status`.
    pub(crate) fn has_status(&self) -> bool {
        self.subresources.contains(&Subresource::Status)
    }

    /// Returns 404 or 405 if the request's scope does not fit the kind: a cluster-scoped kind in a
    /// namespace, or a namespaced kind without one. Only list and watch may span all namespaces.
    pub(crate) fn check_scope(&self, at: &Attributes) -> Result<()> {
        // In `/api/v1/namespaces/NAME`, NAME is parsed as both the object name and the namespace.
        let is_itself =
            self.gvk.group.is_empty() && self.resource == "namespaces" && at.namespace == at.name;
        let verb = at.verb.as_str();
        if self.namespaced != at.namespace.is_empty() || (!self.namespaced && is_itself) {
            return Ok(());
        }

        let is_collection = self.namespaced && at.subresource.is_empty();
        match verb {
            "list" | "watch" if is_collection => Ok(()),
            "create" | "deletecollection" if is_collection && at.name.is_empty() => {
                Err(Status::method_not_supported(&self.gvr(), verb))
            }
            _ => Err(Status::no_such_path()),
        }
    }

    /// Returns whether this kind is the storage version of its resource.
    pub(crate) fn is_stored(&self) -> bool {
        self.gvk == self.storage_version
    }
}

impl Subresource {
    /// Returns the subresource's name in the URL path.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Scale { .. } => "scale",
            Self::Special { name, .. } => name,
        }
    }

    /// Returns the verbs that the subresource supports.
    pub fn verbs(&self) -> &'static [&'static str] {
        match self {
            Self::Status | Self::Scale { .. } => &["get", "patch", "update"],
            Self::Special { verbs, .. } => verbs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ranked_as_clients_expect() {
        let mut versions = vec!["v1alpha1", "v2", "v1", "v2beta1", "v10", "foo", "v1beta1"];
        versions.sort_by_key(|version| std::cmp::Reverse(version_rank(version)));
        assert_eq!(versions, ["v10", "v2", "v1", "v2beta1", "v1beta1", "v1alpha1", "foo"]);
    }

    #[test]
    fn request_scope_must_match_the_kind() {
        let registry = Registry::new(crate::api::resources::all());
        for (verb, resource, subresource, namespace, name, code) in [
            ("get", "nodes", "", "", "n", 200),
            ("get", "nodes", "", "a", "n", 404),
            ("get", "nodes", "proxy", "a", "n", 404),
            ("list", "persistentvolumes", "", "a", "", 404),
            ("watch", "nodes", "", "a", "", 404),
            ("create", "nodes", "", "a", "", 404),
            ("create", "namespaces", "", "", "", 200),
            ("create", "namespaces", "", "a", "", 404),
            ("list", "namespaces", "", "a", "", 404),
            ("get", "namespaces", "", "a", "a", 200),
            ("get", "namespaces", "", "a", "b", 404),
            ("update", "namespaces", "finalize", "a", "a", 200),
            ("create", "pods", "", "a", "", 200),
            ("create", "pods", "", "", "", 405),
            ("deletecollection", "pods", "", "", "", 405),
            ("list", "pods", "", "", "", 200),
            ("watch", "pods", "", "", "p", 200),
            ("get", "pods", "", "", "p", 404),
            ("create", "pods", "binding", "", "p", 404),
        ] {
            let kind = registry.resource(&Gvr::new("", "v1", resource)).unwrap();
            let at = crate::api::authz::tests::resource(
                verb,
                "",
                resource,
                subresource,
                namespace,
                name,
            );
            let found = kind.check_scope(&at).map_or_else(|status| status.code, |()| 200);
            assert_eq!(found, code, "{verb} {resource}/{subresource} {name:?} in {namespace:?}");
        }
    }
}
