//! The key layout of objects in the store.
//!
//! A key is `RESOURCE.GROUP/NAMESPACE/NAME`. The core group omits `.GROUP`, and the namespace is empty
//! for cluster-scoped kinds. Keys have no version, because all versions of a kind share their objects. A
//! list across all namespaces is a single range.

use bytes::Bytes;

use crate::object::Value;

/// A second store key that is checked or written in the same transaction as an object, such as an
/// allocation record.
#[derive(Clone, Debug, PartialEq)]
pub struct Companion {
    /// An object's [`key`], or any key under a prefix that no resource uses.
    pub key: Bytes,
    /// Transaction precondition: the revision that the key must have. 0 means that it must not exist.
    pub expected: u64,
    /// Whether the transaction writes, deletes or only checks the key.
    pub change: CompanionChange,
}

/// What an object's transaction does to an additional key ([`Companion`]).
#[derive(Clone, Debug, PartialEq)]
pub enum CompanionChange {
    /// Writes the value. If it is an object, its `metadata.resourceVersion` is filled in.
    Put(Value),
    /// Deletes the key.
    Delete,
    /// Only checks the key's revision.
    Keep,
}

/// Reads from a snapshot of the store, for strategies, admission and authorization.
pub trait Lookup: Send + Sync {
    /// Returns the value stored under `key` and the revision of its last change.
    fn get(&self, key: &[u8]) -> Option<(Bytes, u64)>;
    /// Calls `each` with every key under `prefix` and its value, in order, until it returns `false`.
    fn scan(&self, prefix: &[u8], each: &mut dyn FnMut(&Bytes, &Bytes) -> bool);
}

/// Returns the store key of an object.
pub fn key(resource: &str, group: &str, namespace: &str, name: &str) -> Bytes {
    let mut key = prefix(resource, group);
    key.push_str(namespace);
    key.push('/');
    key.push_str(name);
    Bytes::from(key)
}

/// Returns the key prefix of all objects of a resource.
pub fn prefix(resource: &str, group: &str) -> String {
    let mut prefix = String::with_capacity(64);
    prefix.push_str(resource);
    if !group.is_empty() {
        prefix.push('.');
        prefix.push_str(group);
    }
    prefix.push('/');
    prefix
}

/// Returns the key prefix of a resource's objects in one namespace.
pub fn namespace_prefix(resource: &str, group: &str, namespace: &str) -> String {
    let mut prefix = prefix(resource, group);
    prefix.push_str(namespace);
    prefix.push('/');
    prefix
}

/// Parses a store key into the object's (namespace, name).
pub fn names(key: &[u8]) -> Option<(&str, &str)> {
    let text = std::str::from_utf8(key).ok()?;
    let mut parts = text.rsplitn(3, '/');
    let name = parts.next()?;
    let namespace = parts.next()?;
    parts.next()?;
    Some((namespace, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let at = key("deployments", "apps", "default", "web");
        assert_eq!(at, "deployments.apps/default/web");
        assert_eq!(names(&at), Some(("default", "web")));
        assert_eq!(names(&key("nodes", "", "", "n1")), Some(("", "n1")));
        assert!(at.starts_with(namespace_prefix("deployments", "apps", "default").as_bytes()));
    }
}
