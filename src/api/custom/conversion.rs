//! Converts custom objects between the stored and the requested version.
//!
//! Each write is conditional on the revision of the CRD whose schema pruned and defaulted the object. An
//! object that is newer than its CRD can therefore be served as stored; only older objects are decoded.

use bytes::Bytes;

use super::Version;
use super::definition::EstablishedSpec;
use crate::api::backend::Backends;
use crate::api::body::to_bytes;
use crate::api::object_store;
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::store::Entry;

/// The size of a conversion batch, in bytes of stored objects.
const BATCH_BYTES: usize = 2 * 1024 * 1024;

/// An object's stored bytes and the revision that wrote them.
pub(crate) type Stored = (Bytes, u64);

/// Returns whether a stored object is already in the requested version and needs no pruning or
/// defaulting.
fn needs_no_conversion(
    spec: &EstablishedSpec,
    bytes: &[u8],
    revision: u64,
    api_version: &str,
) -> bool {
    let rest = bytes.strip_prefix(b"{\"apiVersion\":\"");
    let rest = rest.and_then(|rest| rest.strip_prefix(api_version.as_bytes()));
    revision > spec.since && rest.is_some_and(|rest| rest.starts_with(b"\""))
}

fn decode_prune_and_default(spec: &EstablishedSpec, bytes: &[u8]) -> Result<Value> {
    let mut object = object_store::decode(bytes)?;
    spec.prune(&mut object);
    spec.apply_defaults(&mut object);
    Ok(object)
}

/// Converts custom objects to the target version, with at most one conversion webhook call.
pub(super) async fn convert(
    backends: &Backends,
    spec: &EstablishedSpec,
    objects: &mut [Value],
    to: &str,
) -> Result<()> {
    let mut others: Vec<&mut Value> =
        objects.iter_mut().filter(|object| object["apiVersion"] != to).collect();
    if let Some(webhook) = spec.webhook.as_ref().filter(|_| !others.is_empty()) {
        webhook.convert(backends, &mut others, to).await?;
    }
    for object in others {
        meta::set(object, &["apiVersion"], to);
        spec.prune(object);
    }
    Ok(())
}

impl Version {
    /// Converts stored objects to this version, keeping their order. Fails if any object cannot be
    /// converted.
    pub(crate) async fn convert_stored_objects(
        &self,
        backends: &Backends,
        stored: Vec<Stored>,
    ) -> Result<Vec<Bytes>> {
        let count = stored.len();
        let mut out = Vec::with_capacity(count);
        // The objects that await conversion, their positions in `out`, and their stored size.
        let mut batch = Vec::new();
        let mut indices = Vec::new();
        let mut size = 0;

        for (bytes, revision) in stored {
            if !needs_no_conversion(&self.spec, &bytes, revision, &self.api_version) {
                indices.push(out.len());
                batch.push(decode_prune_and_default(&self.spec, &bytes)?);
                size += bytes.len();
                tokio::task::coop::consume_budget().await;
            }
            out.push(bytes);

            if size >= BATCH_BYTES || (size > 0 && out.len() == count) {
                Box::pin(convert(backends, &self.spec, &mut batch, &self.api_version)).await?;
                for (index, object) in indices.drain(..).zip(batch.drain(..)) {
                    out[index] = to_bytes(&object).into();
                }
                size = 0;
            }
        }

        Ok(out)
    }

    /// Converts a custom object from any version of its CRD to this version.
    pub(crate) async fn convert_from(
        &self,
        backends: &Backends,
        mut object: Value,
    ) -> Result<Value> {
        let objects = std::slice::from_mut(&mut object);
        Box::pin(convert(backends, &self.spec, objects, &self.api_version)).await?;
        Ok(object)
    }

    /// Returns whether a no-op update must still be stored, which is how clients migrate objects to a new
    /// storage version.
    pub(crate) fn needs_migration(&self, entry: &Entry) -> Result<bool> {
        let spec = &self.spec;
        if needs_no_conversion(spec, &entry.value, entry.mod_revision, &spec.storage) {
            return Ok(false);
        }
        let stored = object_store::decode(&entry.value)?;
        Ok(stored["apiVersion"] != spec.storage
            || stored != decode_prune_and_default(spec, &entry.value)?)
    }
}
