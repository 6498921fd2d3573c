//! The controller runtime: informers, work queue, controller driver, change executor and event recorder.
//! It contains no controller itself.
//!
//! Every control loop has the same shape. Informers cache decoded objects, their events enqueue keys, a
//! worker takes a key and computes a plan from the caches, and an executor applies the changes through a
//! `Client`. A key is not reconciled again until the caches contain the writes of its last pass. This
//! replaces upstream's controller expectations.

pub(crate) mod batching;
mod cached_pod;
pub mod change;
mod compat;
pub(crate) mod counters;
pub(crate) mod definitions;
pub mod driver;
mod encoded;
pub(crate) mod errors;
pub(crate) mod hub_view;
pub mod informer;
pub(crate) mod job_events;
mod kinds;
pub mod queue;
pub(crate) mod queue_metrics;
pub mod recorder;
pub mod reflector;
mod zero_values;

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Target;
use crate::object::{Gvk, Gvr, Value};

pub(crate) use cached_pod::{CachedPod, MetadataRef};
pub use change::{Change, Executor};
pub use compat::{local_path, predicates};
pub use driver::{Action, Controller};
pub(crate) use encoded::Encoded;
pub use informer::{CacheEntry, Informer, InformerEvent, Informers};
pub(crate) use kinds::custom_kind;
pub use queue::Queue;
pub use recorder::{EventType, Recorder};

// Former names, kept for compatibility.
#[doc(hidden)]
pub use informer::{Notice, Seen};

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
    /// [`CacheEntry::at`] is the revision at which a cached copy was current.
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
        serde_json::from_slice(bytes).or_else(|_| {
            let mut value = serde_json::from_slice(bytes)?;
            zero_values::add_required_zero_values(
                &Gvk::new(Self::GROUP, Self::VERSION, Self::KIND),
                &mut value,
            );
            serde_json::from_slice(&serde_json::to_vec(&value)?)
        })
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

/// Namespace ("" for cluster-scoped objects) and name. Keys of one namespace sort next to each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ObjectKey {
    /// The object's namespace, or "" if it is cluster-scoped.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl ObjectKey {
    /// Creates a key from a namespace and a name.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of the object with this metadata.
    pub fn of(metadata: &ObjectMeta) -> Self {
        Self::new(
            metadata.namespace.as_deref().unwrap_or(""),
            metadata.name.as_deref().unwrap_or(""),
        )
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            out.write_str(&self.name)
        } else {
            write!(out, "{}/{}", self.namespace, self.name)
        }
    }
}
