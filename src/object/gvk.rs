//! API type identifiers: group, version, kind and resource.
//!
//! The strings are owned because custom resources add names at run time.

use std::fmt;

/// An API group and version. The core group is "".
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupVersion {
    /// The group, "" for core.
    pub group: String,
    /// The version, such as "v1".
    pub version: String,
}

impl GroupVersion {
    /// Creates an identifier from a group and a version.
    pub fn new(group: impl Into<String>, version: impl Into<String>) -> Self {
        Self { group: group.into(), version: version.into() }
    }

    /// Parses an `apiVersion` such as "v1" or "apps/v1".
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('/') {
            None if text.is_empty() => None,
            None => Some(Self::new("", text)),
            Some((group, version)) if !version.contains('/') => Some(Self::new(group, version)),
            Some(_) => None,
        }
    }
}

impl fmt::Display for GroupVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group.is_empty() {
            out.write_str(&self.version)
        } else {
            write!(out, "{}/{}", self.group, self.version)
        }
    }
}

/// A group and a kind, without a version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupKind {
    /// The group, "" for core.
    pub group: String,
    /// The kind, such as "Deployment".
    pub kind: String,
}

/// A GroupVersionKind, which identifies the type of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Gvk {
    /// The group, "" for core.
    pub group: String,
    /// The version, such as "v1".
    pub version: String,
    /// The kind, such as "Deployment".
    pub kind: String,
}

impl Gvk {
    /// Creates an identifier from a group, a version and a kind.
    pub fn new(
        group: impl Into<String>,
        version: impl Into<String>,
        kind: impl Into<String>,
    ) -> Self {
        Self { group: group.into(), version: version.into(), kind: kind.into() }
    }

    /// Returns the `apiVersion` string, such as "apps/v1".
    pub fn api_version(&self) -> String {
        self.group_version().to_string()
    }

    /// Returns the group and version without the kind.
    pub fn group_version(&self) -> GroupVersion {
        GroupVersion::new(self.group.clone(), self.version.clone())
    }
}

impl fmt::Display for Gvk {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, Kind={}", self.group_version(), self.kind)
    }
}

/// A GroupVersionResource, which identifies a REST resource.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Gvr {
    /// The group, "" for core.
    pub group: String,
    /// The version, such as "v1".
    pub version: String,
    /// The plural name used in URLs, such as "deployments".
    pub resource: String,
}

impl Gvr {
    /// Creates an identifier from a group, a version and a resource.
    pub fn new(
        group: impl Into<String>,
        version: impl Into<String>,
        resource: impl Into<String>,
    ) -> Self {
        Self { group: group.into(), version: version.into(), resource: resource.into() }
    }

    /// Returns the group and version without the resource.
    pub fn group_version(&self) -> GroupVersion {
        GroupVersion::new(self.group.clone(), self.version.clone())
    }

    /// Returns the name used in error messages: "pods" or "deployments.apps" (upstream's
    /// `GroupResource.String`).
    pub(crate) fn group_resource(&self) -> String {
        if self.group.is_empty() {
            self.resource.clone()
        } else {
            format!("{}.{}", self.resource, self.group)
        }
    }
}

impl fmt::Display for Gvr {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, Resource={}", self.group_version(), self.resource)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_versions_round_trip() {
        for text in ["v1", "apps/v1", "rbac.authorization.k8s.io/v1"] {
            assert_eq!(GroupVersion::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(GroupVersion::parse(""), None);
        assert_eq!(GroupVersion::parse("a/b/c"), None);
    }

    #[test]
    fn group_resource_matches_upstream_format() {
        assert_eq!(Gvr::new("", "v1", "pods").group_resource(), "pods");
        assert_eq!(Gvr::new("apps", "v1", "deployments").group_resource(), "deployments.apps");
    }
}
