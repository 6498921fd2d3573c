//! Builds Secrets whose names change with their content.
//!
//! A change then replaces the pods, and a rollback gets the previous content.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::{Inputs, object_name, short_hash};
use crate::reconcile::Object;

/// The key of a Secret that holds one file.
pub(super) const CONTENT: &str = "content";

/// Builds Secrets. One that the cluster already has keeps its name.
pub(super) struct Secrets<'a> {
    inputs: &'a Inputs,
    live_names: BTreeMap<Identity, String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    /// The name without its hash.
    base: String,
    data: Option<BTreeMap<String, ByteString>>,
}

impl<'a> Secrets<'a> {
    pub(super) fn new(inputs: &'a Inputs) -> Self {
        let mut live_names = BTreeMap::new();
        // A Secret that cannot be decoded does not have the wanted content.
        for secret in inputs.secrets.iter().cloned().flat_map(Secret::from_value) {
            let name = secret.metadata.name.unwrap_or_default();
            let Some((base, _)) = name.rsplit_once('-') else { continue };
            live_names.entry(Identity { base: base.to_owned(), data: secret.data }).or_insert(name);
        }
        Self { inputs, live_names }
    }

    pub(super) fn build<'b>(
        &self,
        name: &str,
        content: impl IntoIterator<Item = (String, &'b [u8])>,
    ) -> Secret {
        let data = content.into_iter().map(|(key, bytes)| (key, ByteString(bytes.to_vec())));
        let data = Some(BTreeMap::from_iter(data)).filter(|data| !data.is_empty());
        let identity = Identity { base: object_name(name), data };
        let live_name = self.live_names.get(&identity).cloned();

        let metadata = self.inputs.metadata("");
        let mut secret = Secret { metadata, data: identity.data, ..Secret::default() };
        let name = live_name.unwrap_or_else(|| hashed_name(name, &self.inputs.salt, &secret));
        secret.metadata.name = Some(name);
        secret
    }
}

/// The hash covers the object's JSON with sorted keys and an empty name. Any other text would rename the
/// objects of deployed stacks, and so restart their pods.
fn hashed_name(name: &str, salt: &str, object: &impl Object) -> String {
    let hash = short_hash(format!("{salt}{}", object.to_value()).as_bytes());
    format!("{}-{hash}", object_name(name))
}
