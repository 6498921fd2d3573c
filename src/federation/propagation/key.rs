//! Identifies objects of any kind.

use std::fmt;
use std::sync::Arc;

use crate::client::Target;
use crate::object::{GroupKind, Gvk, Gvr, Value, raw_json};

/// An object of the hub, and its copies. The API version is not part of it.
#[derive(PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Id {
    pub kind: GroupKind,
    /// "" for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

pub(super) type Key = Arc<Id>;

impl Id {
    pub(super) fn key(kind: &GroupKind, namespace: &str, name: &str) -> Key {
        Arc::new(Self { kind: kind.clone(), namespace: namespace.into(), name: name.into() })
    }

    /// Returns the key of an object in JSON.
    pub(super) fn of(kind: &GroupKind, object: &[u8]) -> Key {
        let metadata = raw_json::member(object, "metadata").unwrap_or_default();
        let text = |field| -> String {
            let text = raw_json::member(metadata, field);
            text.and_then(|text| serde_json::from_slice(text).ok()).unwrap_or_default()
        };
        Arc::new(Self { kind: kind.clone(), namespace: text("namespace"), name: text("name") })
    }
}

impl fmt::Display for Id {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.kind.kind, self.name)
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{self}", self.namespace)
    }
}

pub(super) fn group_kind(group: &str, kind: &str) -> GroupKind {
    GroupKind { group: group.to_owned(), kind: kind.to_owned() }
}

/// A kind, and the version in which it is read and written.
#[derive(Debug, PartialEq)]
pub(super) struct Resource {
    pub kind: GroupKind,
    pub gvr: Gvr,
    pub is_namespaced: bool,
}

impl Resource {
    pub(super) fn gvk(&self) -> Gvk {
        Gvk::new(&self.gvr.group, &self.gvr.version, &self.kind.kind)
    }

    pub(super) fn target(&self, key: &Id) -> Target {
        Target::object(&self.gvr, &key.namespace, &key.name)
    }

    /// Returns the kind's name if its group has workloads, and otherwise "". Another group's `Service` or
    /// `Job` must not be taken for the built-in one.
    pub(super) fn built_in(&self) -> &str {
        match self.kind.group.as_str() {
            "" | "apps" | "batch" => &self.kind.kind,
            _ => "",
        }
    }

    /// Decodes an object. The items of a list may lack `apiVersion` and `kind`.
    pub(super) fn decode(&self, bytes: &[u8]) -> Option<Value> {
        let mut object = serde_json::from_slice(bytes).ok().filter(Value::is_object)?;
        object["apiVersion"] = self.gvr.group_version().to_string().into();
        object["kind"] = self.kind.kind.as_str().into();
        Some(object)
    }
}
