//! The in-memory form of a CustomResourceDefinition. Its schemas are decoded on demand.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::columns::PrinterColumn;
use super::version;
use super::webhook::Webhook;
use crate::api::kind::Kind;
use crate::api::{object_store, storage};
use crate::object::structural::Schema;
use crate::object::{Value, meta, numbers};
use crate::store::{Entry, KeyRange};

pub(crate) const GROUP: &str = "apiextensions.k8s.io";
pub(crate) const RESOURCE: &str = "customresourcedefinitions";

/// The stored CRDs by store key.
pub(crate) type Definitions = BTreeMap<Bytes, Arc<Definition>>;

pub(crate) fn definition_key_range() -> KeyRange {
    KeyRange::prefix(storage::prefix(RESOURCE, GROUP))
}

/// `spec.names` or `status.acceptedNames`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Names {
    pub plural: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub singular: String,
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub list_kind: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub short_names: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub categories: Vec<String>,
}

/// The fields of a CRD that the server reads, without its schemas.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct DefinitionSummary {
    pub metadata: Metadata,
    pub spec: DeclaredSpec,
    pub status: DefinitionStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub uid: String,
    pub generation: i64,
    pub deletion_timestamp: Option<String>,
    pub finalizers: Vec<String>,
    pub annotations: Annotations,
}

#[derive(Default, Deserialize)]
pub(crate) struct Annotations {
    #[serde(rename = "api-approved.kubernetes.io")]
    pub approval: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DeclaredSpec {
    pub group: String,
    pub scope: String,
    pub names: Names,
    pub versions: Vec<DeclaredVersion>,
    pub conversion: Value,
    preserve_unknown_fields: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DeclaredVersion {
    pub name: String,
    pub served: bool,
    pub storage: bool,
    pub deprecated: bool,
    pub deprecation_warning: Option<String>,
    pub subresources: Value,
    pub(super) additional_printer_columns: Vec<PrinterColumn>,
    pub selectable_fields: Vec<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DefinitionStatus {
    pub accepted_names: Names,
    pub conditions: Option<Vec<Value>>,
}

impl DefinitionStatus {
    pub(crate) fn is_established(&self) -> bool {
        let mut conditions = self.conditions.iter().flatten();
        conditions.any(|one| one["type"] == "Established" && one["status"] == "True")
    }
}

/// One revision of a CRD.
pub(crate) struct Definition {
    pub(crate) revision: u64,
    pub(crate) created: u64,
    pub(crate) summary: DefinitionSummary,
    /// Whether a built-in resource has the same name or kind. Such a CRD is never served and owns no
    /// objects.
    pub(crate) shadowed: bool,
    /// The state needed to serve the CRD. `None` until the CRD is Established.
    pub(crate) spec: Option<Arc<EstablishedSpec>>,
    /// A kind for each entry of `spec.versions`, served or not. Empty until the CRD is Established.
    pub(crate) kinds: Vec<Arc<Kind>>,
}

impl Definition {
    /// Parses a stored CRD. Reuses the previous revision's compiled state if only metadata or conditions
    /// changed.
    pub(crate) fn from_entry(
        entry: &Entry,
        before: Option<&Self>,
        is_shadowed: impl FnOnce(&DeclaredSpec) -> bool,
    ) -> Self {
        let decoded = serde_json::from_slice(&entry.value);
        let summary = decoded.unwrap_or_else(|error| {
            tracing::error!(key = ?entry.key, %error, "failed to decode a CustomResourceDefinition");
            DefinitionSummary::default()
        });

        let shadowed = is_shadowed(&summary.spec);
        let mut this = Self {
            revision: entry.mod_revision,
            created: entry.create_revision,
            summary,
            shadowed,
            spec: None,
            kinds: Vec::new(),
        };
        if shadowed || !this.summary.status.is_established() {
            return this;
        }

        let identity = this.spec_cache_key();
        if let Some(before) = before
            && let Some(spec) = before.spec.as_ref().filter(|spec| spec.identity == identity)
        {
            spec.source.lock().clone_from(&entry.value);
            this.spec = Some(spec.clone());
            this.kinds.clone_from(&before.kinds);
        } else if let Some(spec) = EstablishedSpec::new(&this.summary, entry, identity) {
            let spec = Arc::new(spec);
            this.kinds = version::kinds_for_versions(&this.summary, &spec);
            this.spec = Some(spec);
        }

        this
    }

    fn spec_cache_key(&self) -> String {
        let DefinitionSummary { metadata, status, .. } = &self.summary;
        // Deleting a CRD increments `metadata.generation` without changing the spec.
        let generation = metadata.generation - i64::from(self.is_terminating());
        format!("{} {generation} {}", metadata.uid, json!(status.accepted_names))
    }

    /// Returns the kind of each version that the CRD serves.
    pub(crate) fn served_kinds(&self) -> impl Iterator<Item = &Arc<Kind>> {
        let versions = self.kinds.iter().zip(&self.summary.spec.versions);
        versions.filter(|(_, version)| version.served).map(|(kind, _)| kind)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.summary.metadata.deletion_timestamp.is_some()
    }
}

/// One generation of an Established CRD, shared by all its versions.
pub(crate) struct EstablishedSpec {
    /// The CRD's key in the store.
    pub key: Bytes,
    pub uid: String,
    /// The CRD's UID, generation and accepted names: everything that affects how its objects are served.
    pub identity: String,
    /// Custom objects written after this store revision were pruned and defaulted with this generation's
    /// schemas.
    pub since: u64,
    /// The `apiVersion` in which objects are stored.
    pub storage: String,
    pub(super) webhook: Option<Webhook>,
    /// Cancelled when the CRD changes or is removed.
    pub replaced: CancellationToken,
    /// `spec.preserveUnknownFields`, which only CRDs stored by older releases have.
    pub preserves_unknown_fields: bool,
    /// The CRD's stored JSON. The buffer is shared with the store.
    source: Mutex<Bytes>,
    /// The lazily compiled schemas, by `apiVersion`.
    schemas: BTreeMap<String, OnceLock<Schema>>,
}

impl EstablishedSpec {
    fn new(summary: &DefinitionSummary, entry: &Entry, identity: String) -> Option<Self> {
        let spec = &summary.spec;
        let api_version = |version: &DeclaredVersion| format!("{}/{}", spec.group, version.name);
        Some(Self {
            key: Bytes::copy_from_slice(&entry.key),
            uid: summary.metadata.uid.clone(),
            identity,
            since: entry.mod_revision,
            storage: api_version(spec.versions.iter().find(|version| version.storage)?),
            webhook: Webhook::from_conversion_spec(&spec.conversion),
            replaced: CancellationToken::new(),
            preserves_unknown_fields: spec.preserve_unknown_fields,
            source: Mutex::new(entry.value.clone()),
            schemas: spec.versions.iter().map(|one| (api_version(one), OnceLock::new())).collect(),
        })
    }

    /// Decodes the `openAPIV3Schema` of a version.
    pub(crate) fn decode_openapi_schema(&self, api_version: &str) -> Value {
        let name = api_version.rsplit('/').next().unwrap_or("");
        let source = self.source.lock().clone();
        let mut definition = object_store::decode(&source).unwrap_or_default();
        let versions = definition.pointer_mut("/spec/versions").and_then(Value::as_array_mut);
        let version = versions.into_iter().flatten().find(|version| version["name"] == name);
        let schema = version.and_then(|it| meta::remove(it, &["schema", "openAPIV3Schema"]));
        schema.unwrap_or_else(|| json!({"x-kubernetes-preserve-unknown-fields": true}))
    }

    /// The schema of a version, compiled on first use; `None` if there is no such version.
    pub(crate) fn schema(&self, api_version: &str) -> Option<&Schema> {
        let compiled = self.schemas.get(api_version)?;
        Some(compiled.get_or_init(|| Schema::compile(&self.decode_openapi_schema(api_version))))
    }

    /// Drops the fields that the object's own version does not declare, and returns their paths.
    pub(crate) fn prune(&self, object: &mut Value) -> Vec<String> {
        match self.schema(meta::text(object, &["apiVersion"])) {
            Some(schema) if !self.preserves_unknown_fields => schema.prune(object),
            _ => {
                numbers::canonicalize(object);
                Vec::new()
            }
        }
    }

    /// Applies the schema defaults of the object's `apiVersion`.
    pub(crate) fn apply_defaults(&self, object: &mut Value) {
        let schema = self.schema(meta::text(object, &["apiVersion"]));
        if let Some(schema) = schema.filter(|schema| schema.has_defaults()) {
            // An older release accepted schema defaults for `metadata`. Do not apply them, because they
            // would not be validated.
            let metadata = meta::remove(object, &["metadata"]);
            schema.apply_defaults(object);
            meta::set(object, &["metadata"], metadata.unwrap_or_else(|| json!({})));
        }
    }
}
