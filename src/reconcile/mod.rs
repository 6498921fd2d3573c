//! Informers, work queue, controller driver, change executor and event recorder; knows no
//! controller.
//!
//! The shape of every loop built on it: informers keep a decoded copy of what the loop reads, their
//! notices become keys in a queue, a worker takes a key, plans from what the informers hold, and an
//! executor writes the changes through a `Client`. A key is put back only when the informers have
//! seen what was written for it, so the next pass never plans from before its own writes: that is
//! what upstream's "expectations" are for, without counting.

pub mod change;
pub mod driver;
pub mod informer;
pub mod local_path;
pub mod predicates;
pub mod queue;
pub mod recorder;
pub mod reflector;
pub(crate) mod storage;
mod zero_values;

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Target;
use crate::object::{Gvk, Gvr, Value};

pub use change::{Change, Executor};
pub use driver::{Action, Controller};
pub use informer::{Informer, Informers, Notice, Seen};
pub use queue::Queue;
pub use recorder::{EventType, Recorder};

/// A typed Kubernetes object. Everything of `k8s_openapi` that has metadata is one.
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
    /// The resource that serves this type.
    fn gvr() -> Gvr {
        Gvr::new(Self::GROUP, Self::VERSION, Self::URL_PATH_SEGMENT)
    }

    /// `metadata.name`, or "".
    fn name(&self) -> &str {
        self.metadata().name.as_deref().unwrap_or("")
    }

    /// `metadata.namespace`, "" for cluster-scoped objects.
    fn namespace(&self) -> &str {
        self.metadata().namespace.as_deref().unwrap_or("")
    }

    /// `metadata.uid`, or "".
    fn uid(&self) -> &str {
        self.metadata().uid.as_deref().unwrap_or("")
    }

    /// `metadata.resourceVersion` as a number, or 0: when it last changed. How new a copy is says
    /// [`Seen::at`].
    fn revision(&self) -> u64 {
        let version = self.metadata().resource_version.as_deref();
        version.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Namespace and name.
    fn key(&self) -> ObjectKey {
        ObjectKey::of(self.metadata())
    }

    /// Whether it is being deleted.
    fn is_deleting(&self) -> bool {
        self.metadata().deletion_timestamp.is_some()
    }

    /// A label's value.
    fn label(&self, key: &str) -> Option<&str> {
        self.metadata().labels.as_ref()?.get(key).map(String::as_str)
    }

    /// An annotation's value.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata().annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// The owner that manages it.
    fn controller(&self) -> Option<&OwnerReference> {
        let owners = self.metadata().owner_references.as_deref().unwrap_or_default();
        owners.iter().find(|owner| owner.controller == Some(true))
    }

    /// Where the API serves it.
    fn target(&self) -> Target {
        Target::object(&Self::gvr(), self.namespace(), self.name())
    }

    /// The untyped form. Types of the API always have one; null would be refused by any server.
    fn to_value(&self) -> Value {
        serde_json::to_value(self).unwrap_or_default()
    }

    /// Reads the untyped form.
    fn from_value(value: Value) -> serde_json::Result<Self> {
        Self::from_json(&serde_json::to_vec(&value)?)
    }

    /// Reads JSON as the API serves it.
    fn from_json(bytes: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(bytes).or_else(|_| {
            let mut value = serde_json::from_slice(bytes)?;
            zero_values::fill(&Gvk::new(Self::GROUP, Self::VERSION, Self::KIND), &mut value);
            serde_json::from_slice(&serde_json::to_vec(&value)?)
        })
    }

    /// A reference that makes this object the managing owner of another.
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

/// Namespace ("" for cluster-scoped objects) and name; ordered so that a namespace is a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ObjectKey {
    /// `metadata.namespace`, or "".
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
}

impl ObjectKey {
    /// From its parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Of an object.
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
