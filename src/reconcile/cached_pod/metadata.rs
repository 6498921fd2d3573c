//! The metadata of a cached pod. An `ObjectMeta` with labels and an owner takes 1.4 KB, and only four of
//! its fields differ between replicas.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::{Result, from_slice};

use super::interned::{Interned, Table};
use super::shared::write_key;
use crate::object::raw_json::members;
use crate::reconcile::counters::{Counter, count};

static SHARED: Table<ObjectMeta> = Table::new();

/// Has the fields of an `ObjectMeta`, except `managedFields`. It dereferences to the part that replicas
/// share, in which the four fields below are unset.
#[derive(Clone, Debug)]
pub(crate) struct PodMetadata {
    pub(crate) name: Option<String>,
    pub(crate) uid: Option<String>,
    pub(crate) resource_version: Option<String>,
    pub(crate) creation_timestamp: Option<Time>,
    shared: Arc<Interned<ObjectMeta>>,
    whole: OnceLock<Box<ObjectMeta>>,
}

impl PodMetadata {
    pub(super) fn from_json(object: &[u8]) -> Result<Self> {
        let mut name = None;
        let mut uid = None;
        let mut resource_version = None;
        let mut creation_timestamp = None;

        // The other fields are collected as text, which is the key of the shared part.
        let mut json = Vec::with_capacity(512);
        json.push(b'{');
        for (key, value) in members(object) {
            match key {
                b"name" => name = from_slice(value)?,
                b"uid" => uid = from_slice(value)?,
                b"resourceVersion" => resource_version = from_slice(value)?,
                b"creationTimestamp" => creation_timestamp = from_slice(value)?,
                b"managedFields" => {}
                _ => {
                    write_key(key, &mut json);
                    json.extend_from_slice(value);
                }
            }
        }
        json.push(b'}');

        let shared = SHARED.get_or_decode(&json, |json| {
            let mut metadata: ObjectMeta = from_slice(json)?;
            metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
            Ok(metadata)
        })?;

        Ok(Self { name, uid, resource_version, creation_timestamp, shared, whole: OnceLock::new() })
    }

    pub(crate) fn to_object_meta(&self) -> ObjectMeta {
        if let Some(whole) = self.whole.get() {
            return ObjectMeta::clone(whole);
        }

        ObjectMeta {
            name: self.name.clone(),
            uid: self.uid.clone(),
            resource_version: self.resource_version.clone(),
            creation_timestamp: self.creation_timestamp.clone(),
            ..self.shared.value.clone()
        }
    }

    /// Returns a copy of all fields, which is kept from then on.
    pub(super) fn whole(&self) -> &ObjectMeta {
        self.whole.get_or_init(|| {
            count(Counter::PodMetadataCopied, 1);
            Box::new(self.to_object_meta())
        })
    }

    /// Changes show only in [`Self::whole`] and [`Self::to_object_meta`].
    pub(super) fn whole_mut(&mut self) -> &mut ObjectMeta {
        self.whole();
        self.whole.get_mut().expect("the copy was just made")
    }
}

impl Deref for PodMetadata {
    type Target = ObjectMeta;

    fn deref(&self) -> &ObjectMeta {
        &self.shared.value
    }
}

#[cfg(test)]
impl std::ops::DerefMut for PodMetadata {
    fn deref_mut(&mut self) -> &mut ObjectMeta {
        self.whole.take();
        &mut Arc::make_mut(&mut self.shared).value
    }
}

impl PartialEq for PodMetadata {
    fn eq(&self, other: &Self) -> bool {
        self.to_object_meta() == other.to_object_meta()
    }
}
