//! The trait for typed Kubernetes objects.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode;
use super::key::ObjectKey;
use super::metadata_ref::MetadataRef;
use crate::client::Target;
use crate::object::{Gvr, Value};

/// A typed Kubernetes object. Implemented for every `k8s_openapi` type that has `ObjectMeta`.
pub trait Object:
    k8s_openapi::Metadata<Ty = ObjectMeta>
    + Serialize
    + DeserializeOwned
    + Clone
    + fmt::Debug
    + Send
    + Sync
    + 'static
{
    /// Returns the group, version and resource of this object type.
    fn gvr() -> Gvr {
        Gvr::new(Self::GROUP, Self::VERSION, Self::URL_PATH_SEGMENT)
    }

    /// Returns `metadata.name`, or "" if it is unset.
    fn name(&self) -> &str {
        MetadataRef::of(self).name.as_deref().unwrap_or("")
    }

    /// `metadata.namespace`, "" for cluster-scoped objects.
    fn namespace(&self) -> &str {
        MetadataRef::of(self).rest.namespace.as_deref().unwrap_or("")
    }

    /// Returns `metadata.uid`, or "" if it is unset.
    fn uid(&self) -> &str {
        MetadataRef::of(self).uid.as_deref().unwrap_or("")
    }

    /// `metadata.resourceVersion` as a number, or 0. This is when the object last changed;
    /// [`CacheEntry::at`](super::CacheEntry::at) is the revision at which a cached copy was current.
    fn revision(&self) -> u64 {
        let version = MetadataRef::of(self).resource_version.as_deref();
        version.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// The object's key in caches and work queues.
    fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace(), self.name())
    }

    /// Whether `metadata.deletionTimestamp` is set.
    fn is_deleting(&self) -> bool {
        MetadataRef::of(self).rest.deletion_timestamp.is_some()
    }

    /// Returns the value of a label.
    fn label(&self, key: &str) -> Option<&str> {
        MetadataRef::of(self).rest.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the value of an annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        MetadataRef::of(self).rest.annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// The ControllerRef: the owner reference with `controller: true`.
    fn controller(&self) -> Option<&OwnerReference> {
        let owners = MetadataRef::of(self).rest.owner_references.as_deref().unwrap_or_default();
        owners.iter().find(|owner| owner.controller == Some(true))
    }

    /// Returns the resource, namespace and name that address this object in API requests.
    fn target(&self) -> Target {
        Target::object(&Self::gvr(), self.namespace(), self.name())
    }

    /// Converts to untyped JSON. This cannot fail for API types; the null fallback would be rejected by
    /// the API server.
    fn to_value(&self) -> Value {
        serde_json::to_value(self).unwrap_or_default()
    }

    /// Decodes from untyped JSON.
    fn from_value(value: Value) -> serde_json::Result<Self> {
        Self::from_json(&serde_json::to_vec(&value)?)
    }

    /// Decodes JSON as the API serves it, filling in zero values that `k8s_openapi` requires.
    fn from_json(bytes: &[u8]) -> serde_json::Result<Self> {
        decode::from_json(bytes)
    }

    /// Builds a ControllerRef that points to this object.
    fn owner_reference(&self) -> OwnerReference {
        OwnerReference {
            api_version: Self::API_VERSION.to_owned(),
            kind: Self::KIND.to_owned(),
            name: self.name().to_owned(),
            uid: self.uid().to_owned(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }
    }
}

impl<T> Object for T where
    T: k8s_openapi::Metadata<Ty = ObjectMeta>
        + Serialize
        + DeserializeOwned
        + Clone
        + fmt::Debug
        + Send
        + Sync
        + 'static
{
}
