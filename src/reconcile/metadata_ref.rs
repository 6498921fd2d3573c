//! Reads the metadata of any object, including a cached pod, without copying it.

use std::any::Any;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::cached_pod::{CachedPod, PodMetadata};

/// The metadata of any object. Code that may handle a [`CachedPod`] reads it instead of `metadata()`,
/// which would make the pod keep a copy.
#[derive(Clone, Copy)]
pub(crate) struct MetadataRef<'a> {
    pub(crate) name: &'a Option<String>,
    pub(crate) uid: &'a Option<String>,
    pub(crate) resource_version: &'a Option<String>,
    pub(crate) creation_timestamp: &'a Option<Time>,
    /// All other fields.
    pub(crate) rest: &'a ObjectMeta,
}

impl<'a> MetadataRef<'a> {
    #[inline]
    pub(crate) fn of<T: Metadata<Ty = ObjectMeta> + Any>(object: &'a T) -> Self {
        if let Some(CachedPod { metadata, .. }) = (object as &dyn Any).downcast_ref::<CachedPod>() {
            let PodMetadata { name, uid, resource_version, creation_timestamp, .. } = metadata;
            let rest: &ObjectMeta = metadata;
            return Self { name, uid, resource_version, creation_timestamp, rest };
        }

        let rest = object.metadata();
        let ObjectMeta { name, uid, resource_version, creation_timestamp, .. } = rest;
        Self { name, uid, resource_version, creation_timestamp, rest }
    }

    /// Returns the namespace and name, or "" for each that is unset.
    pub(crate) fn key(self) -> (&'a str, &'a str) {
        (self.rest.namespace.as_deref().unwrap_or(""), self.name.as_deref().unwrap_or(""))
    }
}
