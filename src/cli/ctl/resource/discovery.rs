//! Aggregated API discovery, and lookup of resource types by name.
//!
//! Discovery is not cached on disk: it takes only two small requests, and a cache could be stale.

use serde::Deserialize;

use crate::model::view::{self, Metadata};
use crate::object::{Gvk, Gvr, Value, meta};

pub const ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// What roles can name although discovery does not list it: identities to impersonate, and pushed images.
const ONLY_IN_ROLES: [&str; 5] = [
    "users",
    "groups",
    "uids.authentication.k8s.io",
    "userextras.authentication.k8s.io",
    "images.clusterd.io",
];

/// An API resource reported by discovery.
#[derive(Clone, Debug, PartialEq)]
pub struct Kind {
    pub gvr: Gvr,
    /// The kind, such as "Deployment".
    pub kind: String,
    /// The singular name, such as "deployment".
    pub singular: String,
    /// Short names, such as "deploy".
    pub short_names: Vec<String>,
    /// Categories, such as "all".
    pub categories: Vec<String>,
    /// Supported verbs, such as "list".
    pub verbs: Vec<String>,
    pub namespaced: bool,
    /// Subresource names, such as "scale".
    pub subresources: Vec<String>,
}

impl Kind {
    pub fn gvk(&self) -> Gvk {
        Gvk::new(self.gvr.group.clone(), self.gvr.version.clone(), self.kind.clone())
    }

    /// Formats an object name for output, such as "pod/a" or "deployment.apps/a".
    pub fn display_name(&self, name: &str) -> String {
        format!("{}/{name}", self.qualified_name())
    }

    /// Returns the lower-case kind with its group, such as "pod" or "deployment.apps".
    pub fn qualified_name(&self) -> String {
        let mut label = self.kind.to_lowercase();
        if !self.gvr.group.is_empty() {
            label.push('.');
            label.push_str(&self.gvr.group);
        }
        label
    }

    /// Adds the `apiVersion` and `kind` that list items omit.
    pub fn with_type_meta(&self, mut object: Value) -> Value {
        meta::set(&mut object, &["apiVersion"], self.gvk().api_version());
        meta::set(&mut object, &["kind"], self.kind.as_str());
        object
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct GroupList {
    items: Vec<Group>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Group {
    metadata: Metadata,
    versions: Vec<Version>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Version {
    version: String,
    resources: Vec<Resource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resource {
    resource: String,
    response_kind: ResponseKind,
    singular_resource: String,
    short_names: Vec<String>,
    categories: Vec<String>,
    verbs: Vec<String>,
    scope: String,
    subresources: Vec<Subresource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ResponseKind {
    kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Subresource {
    subresource: String,
}

/// Returns the resources of a response in the format [`ACCEPT`].
pub fn parse_discovery(document: &Value) -> Vec<Kind> {
    let GroupList { items: groups } = view::read(document);

    let mut kinds = Vec::new();
    for group in groups {
        for version in group.versions {
            for resource in version.resources {
                kinds.push(Kind {
                    gvr: Gvr::new(&group.metadata.name, &version.version, resource.resource),
                    kind: resource.response_kind.kind,
                    singular: resource.singular_resource,
                    short_names: resource.short_names,
                    categories: resource.categories,
                    verbs: resource.verbs,
                    namespaced: resource.scope == "Namespaced",
                    subresources: resource
                        .subresources
                        .into_iter()
                        .map(|it| it.subresource)
                        .collect(),
                });
            }
        }
    }
    kinds
}

/// Finds a resource by plural, singular, short name or kind, in that order of precedence. The name may
/// end with `.group` or `.version.group`. Ties go to the first resource in discovery order.
pub fn find<'a>(kinds: &'a [Kind], type_name: &str) -> Option<&'a Kind> {
    let type_name = type_name.to_lowercase();
    let (name, qualifier) = type_name.split_once('.').unwrap_or((&type_name, ""));
    let in_group = |kind: &&Kind| {
        qualifier.is_empty()
            || kind.gvr.group == qualifier
            || qualifier.strip_prefix(&format!("{}.", kind.gvr.version)) == Some(&kind.gvr.group)
    };

    let matchers: [fn(&Kind, &str) -> bool; 4] = [
        |kind, name| kind.gvr.resource == name,
        |kind, name| kind.singular == name,
        |kind, name| kind.short_names.iter().any(|short| short == name),
        |kind, name| kind.kind.to_lowercase() == name,
    ];
    matchers
        .iter()
        .find_map(|matcher| kinds.iter().filter(in_group).find(|kind| matcher(kind, name)))
}

/// Finds a wildcard, or a resource that exists only for authorization. Neither has a version.
pub(crate) fn find_only_in_roles(type_name: &str) -> Option<Gvr> {
    let (name, group) = type_name.split_once('.').unwrap_or((type_name, ""));
    (name == "*" || ONLY_IN_ROLES.contains(&type_name)).then(|| Gvr::new(group, "", name))
}

/// Returns kubectl's error for an unknown resource type.
pub fn unknown_type_error(type_name: &str) -> anyhow::Error {
    UnknownType(type_name.to_owned()).into()
}

/// The error for a resource type that the server does not serve.
#[derive(Debug, thiserror::Error)]
#[error("the server doesn't have a resource type {0:?}")]
pub struct UnknownType(String);

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn finds_resources_by_plural_singular_short_name_and_kind() {
        let pod = json!({"resource": "pods", "singularResource": "pod", "shortNames": ["po"],
            "responseKind": {"kind": "Pod"}, "scope": "Namespaced", "verbs": ["list"]});
        let deployment = json!({"resource": "deployments", "singularResource": "deployment",
            "shortNames": ["deploy"], "responseKind": {"kind": "Deployment"}, "verbs": ["list"]});
        let document = json!({"items": [
            {"metadata": {}, "versions": [{"version": "v1", "resources": [pod]}]},
            {"metadata": {"name": "apps"},
             "versions": [{"version": "v1", "resources": [deployment]}]},
        ]});
        let kinds = parse_discovery(&document);
        for type_name in ["deployments", "deployment", "deploy", "Deployment", "deploy.apps"] {
            assert_eq!(
                find(&kinds, type_name).unwrap().qualified_name(),
                "deployment.apps",
                "{type_name}"
            );
        }
        assert_eq!(find(&kinds, "deployments.v1.apps").unwrap().gvr.resource, "deployments");
        assert!(find(&kinds, "po").unwrap().namespaced);
        assert_eq!(find(&kinds, "pods.apps"), None);
    }
}
