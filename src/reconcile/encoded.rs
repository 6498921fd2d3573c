//! Objects that are cached as their metadata and their JSON, which the store holds anyway.
//!
//! Decoded, the Endpoints and the EndpointSlice of a Service take 900 bytes for each pod.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::counters::{Counter, count};
use super::decode::{replace_by_null, without_managed_fields};
use super::{Object, reflector};
use crate::object::Value;
use crate::object::raw_json::member;

/// An object of the type `T` that is decoded on demand.
#[derive(Clone, Debug)]
pub(crate) struct Encoded<T> {
    /// The metadata, without `managedFields`.
    pub(crate) metadata: ObjectMeta,
    json: Bytes,
    kind: PhantomData<T>,
}

fn read_metadata(object: &[u8]) -> serde_json::Result<ObjectMeta> {
    let json = member(object, "metadata").unwrap_or_default();
    let json = replace_by_null(json, member(json, "managedFields"));

    let mut metadata: ObjectMeta = serde_json::from_slice(&json)?;
    metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
    Ok(metadata)
}

impl<T: Object> Encoded<T> {
    /// Reads an object as the API serves it, and keeps a reference to `json`.
    pub(super) fn from_stored(json: Bytes) -> serde_json::Result<Self> {
        Ok(Self { metadata: read_metadata(&json)?, json, kind: PhantomData })
    }

    /// Decodes the object, without `managedFields`. A failure is logged.
    pub(crate) fn decode(&self) -> Option<T> {
        count(Counter::EncodedObjectsDecoded, 1);
        let log = |error| reflector::Error::Decode(error).log(&T::gvr(), 1);
        T::from_json(&without_managed_fields(&self.json)).map_err(log).ok()
    }

    pub(crate) fn decode_all(objects: Vec<Arc<Self>>) -> Vec<Arc<T>> {
        objects.iter().filter_map(|object| object.decode()).map(Arc::new).collect()
    }
}

impl<T: Object> k8s_openapi::Resource for Encoded<T> {
    const API_VERSION: &'static str = T::API_VERSION;
    const GROUP: &'static str = T::GROUP;
    const KIND: &'static str = T::KIND;
    const VERSION: &'static str = T::VERSION;
    const URL_PATH_SEGMENT: &'static str = T::URL_PATH_SEGMENT;
    type Scope = <T as k8s_openapi::Resource>::Scope;
}

impl<T: Object> k8s_openapi::Metadata for Encoded<T> {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl<T: Object> Serialize for Encoded<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = T::from_json(&self.json).map_err(serde::ser::Error::custom)?;
        object.metadata_mut().clone_from(&self.metadata);
        object.serialize(serializer)
    }
}

/// Informers do not use this, but [`Encoded::from_stored`].
impl<'de, T: Object> Deserialize<'de> for Encoded<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?.to_string();
        Self::from_stored(json.into()).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Endpoints;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_managed_fields_are_lost() {
        let value = json!({"metadata": {"name": "a", "annotations": {"managedFields": "kept"},
            "managedFields": [{"manager": "m", "fieldsV1": {"f:subsets": {}}}], "uid": "u"},
            "subsets": [{"addresses": [{"ip": "10.0.0.1"}]}]});
        let encoded = Encoded::<Endpoints>::from_stored(value.to_string().into()).unwrap();
        let mut whole = Endpoints::from_value(value).unwrap();
        whole.metadata.managed_fields = None;
        assert_eq!((&encoded.metadata, encoded.to_value()), (&whole.metadata, whole.to_value()));
        assert_eq!(encoded.decode(), Some(whole));
    }
}
