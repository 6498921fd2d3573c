//! The strategy of one version of a custom resource.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::columns::Columns;
use super::definition::{DeclaredSpec, DeclaredVersion, DefinitionSummary, EstablishedSpec};
use super::stack;
use crate::api::kind::{Kind, Strategy, Subresource, Write, version_rank};
use crate::api::metadata::{FOREGROUND, ORPHAN};
use crate::object::drain::is_drain;
use crate::object::schema::{self, Root, Schemas};
use crate::object::stack::is_stack;
use crate::object::status::FieldError;
use crate::object::well_known::MANAGED_FIELDS;
use crate::object::{Gvk, Gvr, Value, jsonpath, meta};

/// The verbs of a custom resource, in the order that upstream's discovery lists them.
const VERBS: [&str; 8] =
    ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

/// One version of a custom resource.
pub(crate) struct Version {
    pub(super) spec: Arc<EstablishedSpec>,
    pub(super) gvk: Gvk,
    pub(super) api_version: String,
    pub(crate) list_kind: String,
    /// The warning for each request to a deprecated version.
    pub(crate) deprecation: Option<String>,
    pub(crate) columns: Columns,
    /// The CRD's `selectableFields` for field selectors, such as `spec.color`.
    pub(crate) selectable: Vec<String>,
    /// The JSON paths of desired replicas, observed replicas and the selector; "" where unset.
    scale: [String; 3],
    has_status: bool,
    is_stack: bool,
    /// Whether a controller acts as the user who has last changed the spec.
    has_author: bool,
    merge_types: OnceLock<Schemas>,
}

/// Builds a kind for each version of a CRD.
pub(super) fn kinds_for_versions(
    summary: &DefinitionSummary,
    spec: &Arc<EstablishedSpec>,
) -> Vec<Arc<Kind>> {
    let DeclaredSpec { group, names, versions, scope, .. } = &summary.spec;
    let accepted = &summary.status.accepted_names;
    let storage = spec.storage.rsplit('/').next().unwrap_or("");

    let kind = |declared: &DeclaredVersion| {
        let version = Version::new(summary, declared, spec.clone());
        let mut subresources = Vec::new();
        if version.has_status {
            subresources.push(Subresource::Status);
        }
        if !version.scale[0].is_empty() {
            // The replica paths stay empty here: the scale handler reads them from
            // `Version::scale_paths`.
            subresources.push(Subresource::Scale { spec: &[], status: &[], selector: &[] });
        }

        Arc::new(Kind {
            gvk: version.gvk.clone(),
            resource: names.plural.clone(),
            singular: accepted.singular.clone(),
            short_names: accepted.short_names.clone(),
            categories: accepted.categories.clone(),
            namespaced: scope == "Namespaced",
            verbs: VERBS.map(str::to_owned).to_vec(),
            subresources,
            storage: (names.plural.clone(), group.clone()),
            storage_version: Gvk::new(group, storage, &names.kind),
            strategy: Arc::new(version),
        })
    };
    versions.iter().map(kind).collect()
}

fn deprecation_message(spec: &DeclaredSpec, version: &DeclaredVersion) -> String {
    if let Some(text) = &version.deprecation_warning {
        return text.clone();
    }
    let name = |one: &DeclaredVersion| format!("{}/{} {}", spec.group, one.name, spec.names.kind);
    let usable = spec.versions.iter().filter(|one| one.served && !one.deprecated);
    let best = usable.max_by_key(|one| version_rank(&one.name));
    match best.filter(|best| version_rank(&best.name) > version_rank(&version.name)) {
        Some(best) => format!("{} is deprecated; use {}", name(version), name(best)),
        None => format!("{} is deprecated", name(version)),
    }
}

fn path_segments(path: &str) -> Vec<&str> {
    path.trim_start_matches('.').split('.').collect()
}

impl Version {
    fn new(
        summary: &DefinitionSummary,
        declared: &DeclaredVersion,
        spec: Arc<EstablishedSpec>,
    ) -> Self {
        let gvk = Gvk::new(&summary.spec.group, &declared.name, &summary.spec.names.kind);
        let selectable = declared.selectable_fields.iter().map(|it| meta::text(it, &["jsonPath"]));
        let list_kind = match summary.status.accepted_names.list_kind.as_str() {
            "" => &summary.spec.names.list_kind,
            accepted => accepted,
        };

        let gvr = Gvr::new(&gvk.group, &gvk.version, &summary.spec.names.plural);
        Self {
            is_stack: is_stack(&gvr),
            has_author: is_stack(&gvr) || is_drain(&gvr),
            spec,
            api_version: gvk.api_version(),
            gvk,
            list_kind: list_kind.to_owned(),
            deprecation: declared.deprecated.then(|| deprecation_message(&summary.spec, declared)),
            columns: Columns::new(&declared.additional_printer_columns),
            selectable: selectable.map(|path| path.trim_start_matches('.').to_owned()).collect(),
            scale: ["specReplicasPath", "statusReplicasPath", "labelSelectorPath"]
                .map(|name| meta::text(&declared.subresources, &["scale", name]).to_owned()),
            has_status: declared.subresources["status"].is_object(),
            merge_types: OnceLock::new(),
        }
    }

    /// Returns the schema that server-side apply merges by, compiled on first use.
    pub(crate) fn apply_schema_root(&self) -> Option<Root<'_>> {
        let compile = || {
            let open_api = self.spec.decode_openapi_schema(&self.api_version);
            schema::custom::build_crd_merge_schemas(
                &self.gvk,
                &open_api,
                self.spec.preserves_unknown_fields,
            )
        };
        self.merge_types.get_or_init(compile).root(&self.gvk)
    }

    /// Returns a cache key that changes whenever the published OpenAPI schema may have changed.
    pub(crate) fn openapi_cache_key(&self) -> &str {
        &self.spec.identity
    }

    /// Returns a token that is cancelled when the CRD changes or is removed.
    pub(crate) fn definition_changed_token(&self) -> CancellationToken {
        self.spec.replaced.clone()
    }

    /// Returns `specReplicasPath`, `statusReplicasPath` and `labelSelectorPath`, split into field names.
    pub(crate) fn scale_paths(&self) -> [Vec<&str>; 3] {
        self.scale.each_ref().map(|path| path_segments(path))
    }

    /// Returns whether a webhook converts the objects, which may change their labels.
    pub(crate) fn has_conversion_webhook(&self) -> bool {
        self.spec.webhook.is_some()
    }

    /// The value of a selectable field; "" if it is absent.
    pub(crate) fn selectable_field_value(object: &Value, field: &str) -> String {
        let value = meta::at(object, &path_segments(field)).filter(|value| !value.is_null());
        value.map(jsonpath::to_text).unwrap_or_default()
    }

    fn validate(&self, write: &Write<'_>, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for (field, expected) in [("kind", &self.gvk.kind), ("apiVersion", &self.api_version)] {
            let given = meta::text(new, &[field]);
            if given != expected {
                errors.push(FieldError::invalid(field, given, format!("must be {expected}")));
            }
        }
        if let Some(schema) = self.spec.schema(&self.api_version).filter(|_| errors.is_empty()) {
            errors = match old {
                Some(old) if write.subresource == "status" => schema.validate_status(new, old),
                _ => schema.validate(new, old),
            };
            self.validate_scale(new, old, &mut errors);
            errors.extend(self.is_stack.then(|| stack::check_against_git(new, old)).flatten());
        }
        errors
    }

    fn validate_scale(&self, new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        for (path, is_count) in self.scale.iter().zip([true, true, false]) {
            let path_segments = path_segments(path);
            let Some(value) = meta::at(new, &path_segments).filter(|_| !path.is_empty()) else {
                continue;
            };
            if old.and_then(|old| meta::at(old, &path_segments)) == Some(value) {
                continue;
            }
            let reason = match (is_count, value.as_i64()) {
                (true, None | Some(..0)) => "should be a non-negative integer",
                (true, Some(2_147_483_648..)) => "should be less than or equal to 2147483647",
                (false, _) if !value.is_string() => "should be a string",
                _ => continue,
            };
            errors.push(FieldError::invalid(path, value.clone(), reason));
        }
    }
}

impl Strategy for Version {
    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn default(&self, object: &mut Value) {
        self.spec.apply_defaults(object);
    }

    fn prepare_create(&self, write: &Write<'_>, object: &mut Value) {
        if self.has_status {
            meta::remove(object, &["status"]);
        }
        if self.has_author {
            stack::record_submission(write, object, 1);
        }

        // The plugin `VolumeCloneAccess` judges this request. A master of release 0.4.0 lacks that plugin,
        // and stores no status at a creation, so nobody can forge the mark there.
        let is_operation =
            self.gvk.group == "storage.clusterd.io" && self.gvk.kind == "VolumeOperation";
        if is_operation && object["spec"]["sourceNamespace"].is_string() {
            meta::set(object, &["status", "sourceChecked"], true);
        }
    }

    fn prepare_update(&self, write: &Write<'_>, new: &mut Value, old: &Value) {
        if self.has_author && new.get("spec") != old.get("spec") {
            if self.is_stack {
                stack::drop_earlier_request(new, old);
            }
            stack::record_submission(write, new, meta::generation(old) + 1);
        }

        // Without a status subresource, a change of `status` increments the generation too.
        if !self.has_status && new.get("status") != old.get("status") {
            meta::set(new, &["metadata", "generation"], meta::generation(old) + 1);
        }
    }

    fn prepare_status(&self, _write: &Write<'_>, new: &mut Value, old: &Value) {
        let managed = meta::remove(new, &MANAGED_FIELDS);
        meta::set(new, &["metadata"], old["metadata"].clone());
        match managed {
            Some(managed) => meta::set(new, &MANAGED_FIELDS, managed),
            None => drop(meta::remove(new, &MANAGED_FIELDS)),
        }
    }

    fn prepare_delete(&self, write: &Write<'_>, object: &mut Value) {
        if self.is_stack {
            stack::prepare_removal(write, object);
        }
    }

    fn may_vanish(&self, object: &Value) -> bool {
        !self.is_stack || meta::is_deleting(object)
    }

    fn allows_unconditional_update(&self) -> bool {
        false
    }

    fn validate_create(&self, write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        self.validate(write, object, None)
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        self.validate(write, new, Some(old))
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        const WARNINGS_MAX: usize = 10;
        let mut known: std::collections::HashSet<&str> = ["kubernetes", ORPHAN, FOREGROUND].into();
        known.extend(old.into_iter().flat_map(meta::finalizers));
        let added = meta::finalizers(new).into_iter().filter(|name| !known.contains(name));
        let warning = |name: &str| {
            let path = if name.contains('.') { " including a path (/)" } else { "" };
            format!(
                "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to \
                 avoid accidental conflicts with other finalizer writers"
            )
        };
        added.filter(|name| !name.contains('/')).take(WARNINGS_MAX).map(warning).collect()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        self.columns.cells(object, now)
    }
}

impl Kind {
    /// Returns the CRD version that defines this kind, or `None` for a built-in kind.
    pub(crate) fn crd_version(&self) -> Option<&Version> {
        self.strategy.as_any()?.downcast_ref()
    }

    /// Returns the schema that server-side apply merges by.
    pub(crate) fn merge_schema(&self) -> Option<Root<'_>> {
        match self.crd_version() {
            Some(version) => version.apply_schema_root(),
            None => schema::builtin().root(&self.gvk),
        }
    }

    /// Returns the name of the list kind, such as "PodList".
    pub(crate) fn list_kind(&self) -> String {
        self.crd_version()
            .map_or_else(|| format!("{}List", self.gvk.kind), |it| it.list_kind.clone())
    }
}
