//! PersistentVolumeClaim defaulting, validation and table columns.
//!
//! The spec is immutable, because quota and binding depend on it. A bound claim may only be expanded or
//! change its VolumeAttributesClass.

use jiff::Timestamp;
use serde_json::json;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{AGE, string_column, strings_at, wide_column};
use crate::api::resources::defaulting::get_or_create_map;
use crate::api::resources::diff::unified_diff;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::warnings;
use crate::api::resources::{names, validate};
use crate::object::quantity::Quantity;
use crate::object::status::FieldError;
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

pub(in crate::api::resources) struct PersistentVolumeClaim;

/// The supported access modes.
pub(super) const ACCESS_MODES: &[&str] =
    &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// The supported volume modes.
pub(super) const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];
/// The deprecated annotation that `spec.storageClassName` replaced.
pub(super) const CLASS_ANNOTATION: &str = annotation::BETA_STORAGE_CLASS;

/// Applies the defaults of a claim or a StatefulSet's claim template.
pub(in crate::api::resources) fn default_claim(claim: &mut Value) {
    if let Some(spec) = claim.as_object_mut().and_then(|it| get_or_create_map(it, "spec")) {
        spec.entry("volumeMode").or_insert("Filesystem".into());
    }
    if meta::text(claim, &["status", "phase"]).is_empty() {
        meta::set(claim, &["status", "phase"], "Pending");
    }
}

impl Strategy for PersistentVolumeClaim {
    fn default(&self, object: &mut Value) {
        default_claim(object);
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({ "phase": "Pending" });
        prepare_data_sources(object, &Value::Null);
    }

    fn prepare_update(&self, _write: &Write<'_>, new: &mut Value, old: &Value) {
        prepare_data_sources(new, old);
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate_spec(&Field::root(object).get("spec"), &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        let root = Field::root(new);
        if write.subresource == "status" {
            validate_status(&root.get("status"), &mut out);
            return out;
        }

        validate_spec(&root.get("spec"), &mut out);
        let mut old = old.clone();
        mirror_data_sources(&mut old);
        validate_spec_update(new, &old, &mut out);
        validate_class_update(new, &old, &mut out);
        out
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let mut out = Vec::from_iter(class_annotation_warning(new));
        warnings::warn_fractional_storage(&Field::root(new).get("spec"), &mut out);
        out
    }

    fn returns_deleted(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Status"),
            string_column("Volume"),
            string_column("Capacity"),
            string_column("Access Modes"),
            string_column("StorageClass"),
            string_column("VolumeAttributesClass"),
            AGE,
            wide_column("VolumeMode"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let volume = meta::text(object, &["spec", "volumeName"]);
        let (capacity, modes) = match volume {
            "" => (String::new(), String::new()),
            _ => (
                canonical_quantity_at(object, &["status", "capacity", "storage"]),
                abbreviate_access_modes(&strings_at(object, &["status", "accessModes"])),
            ),
        };

        vec![
            displayed_phase(object).into(),
            volume.into(),
            capacity.into(),
            modes.into(),
            storage_class_name(object).into(),
            spec_field_or_placeholder(object, "volumeAttributesClassName").into(),
            age(object, now).into(),
            spec_field_or_placeholder(object, "volumeMode").into(),
        ]
    }
}

/// Returns a warning if the deprecated storage class annotation is set.
pub(super) fn class_annotation_warning(object: &Value) -> Option<String> {
    meta::annotations(object)?.get(CLASS_ANNOTATION)?;
    Some(format!(
        "metadata.annotations[{CLASS_ANNOTATION}]: deprecated since v1.8; use \
         \"storageClassName\" attribute instead"
    ))
}

/// Drops unsupported data sources as upstream does, unless the stored claim already has one:
/// cross-namespace references (an alpha feature) and a `dataSource` of an unknown kind.
fn prepare_data_sources(claim: &mut Value, old: &Value) {
    if old["spec"]["dataSource"].is_null() && old["spec"]["dataSourceRef"].is_null() {
        if !meta::text(claim, &["spec", "dataSourceRef", "namespace"]).is_empty() {
            meta::remove(claim, &["spec", "dataSourceRef"]);
        }
        let text = |name| meta::text(claim, &["spec", "dataSource", name]);
        let known = matches!(
            (text("apiGroup"), text("kind")),
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        );
        if !known && claim["spec"]["dataSourceRef"].is_null() {
            meta::remove(claim, &["spec", "dataSource"]);
        }
    }
    mirror_data_sources(claim);
}

/// Copies `dataSource` to `dataSourceRef` or the reverse, if only one is set.
fn mirror_data_sources(claim: &mut Value) {
    let given = |name| meta::at(claim, &["spec", name]).cloned();
    match (given("dataSource"), given("dataSourceRef")) {
        (Some(source), None) => meta::set(claim, &["spec", "dataSourceRef"], source),
        (None, Some(mut reference)) if meta::text(&reference, &["namespace"]).is_empty() => {
            meta::remove(&mut reference, &["namespace"]);
            meta::set(claim, &["spec", "dataSource"], reference);
        }
        _ => {}
    }
}

fn validate_status(status: &Field, out: &mut Errors) {
    const RESIZE_STATES: &[&str] = &[
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];

    let states = status.get("allocatedResourceStatuses");
    let allocated = status.get("allocatedResources");
    status
        .get("capacity")
        .entries()
        .chain(allocated.entries())
        .for_each(|(_, amount)| validate_non_negative_quantity(&amount, out));

    for (name, _) in
        states.entries().filter(|(_, state)| !RESIZE_STATES.contains(&state.str_or_empty()))
    {
        out.push(FieldError::not_supported(states.path(), name, RESIZE_STATES));
    }

    for map in [states, allocated] {
        for (name, _) in map.entries() {
            let messages = names::validate_qualified_name(name);
            if messages.is_empty() && name != "storage" && validate::is_native_resource(name) {
                out.push(FieldError::not_supported(map.path(), name, &["storage"]));
            }
            out.extend(messages.into_iter().map(|message| map.invalid_with_value(name, message)));
        }
    }
}

/// Rejects changes to the beta storage class annotation, except moving its value to
/// `spec.storageClassName`. Also rejects unsetting a VolumeAttributesClass that has been applied.
fn validate_class_update(new: &Value, old: &Value, out: &mut Errors) {
    let path = ["metadata", "annotations", CLASS_ANNOTATION];
    let now = meta::text(new, &path);
    let before = meta::text(old, &path);
    let moved = now.is_empty()
        && old["spec"]["storageClassName"].is_null()
        && new["spec"]["storageClassName"] == before;
    if now != before && !moved {
        out.push(FieldError::invalid(path.join("."), now, validate::IMMUTABLE));
    }

    let path = ["spec", "volumeAttributesClassName"];
    let applied = old["status"]["currentVolumeAttributesClassName"].is_string();
    if applied && meta::text(new, &path).is_empty() && meta::at(new, &path) != meta::at(old, &path)
    {
        let to = if meta::at(new, &path).is_some() { "empty string" } else { "nil" };
        let detail = format!(
            "update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil"
        );
        out.push(FieldError::forbidden(path.join("."), detail));
    }
}

/// Returns the phase for the Status column, or "Terminating" during deletion.
pub(super) fn displayed_phase(object: &Value) -> &str {
    if meta::is_deleting(object) {
        return "Terminating";
    }
    meta::text(object, &["status", "phase"])
}

/// Returns the storage class name. The deprecated annotation takes precedence.
pub(super) fn storage_class_name(object: &Value) -> &str {
    let old = meta::text(object, &["metadata", "annotations", CLASS_ANNOTATION]);
    if old.is_empty() { meta::text(object, &["spec", "storageClassName"]) } else { old }
}

/// Returns a string field of the spec for a table cell, or `<unset>` if it has no value.
pub(super) fn spec_field_or_placeholder<'a>(object: &'a Value, name: &str) -> &'a str {
    meta::at(object, &["spec", name]).and_then(Value::as_str).unwrap_or("<unset>")
}

/// Returns the canonical form of the quantity at `path`, or "0" if missing.
pub(super) fn canonical_quantity_at(object: &Value, path: &[&str]) -> String {
    let amount = meta::at(object, path).and_then(validate::parse_quantity);
    amount.unwrap_or(Quantity::ZERO).to_string()
}

/// Abbreviates access modes, such as "RWO,ROX", in upstream's order.
pub(super) fn abbreviate_access_modes(modes: &[&str]) -> String {
    let pairs = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let short = pairs.iter().filter(|(long, _)| modes.contains(long)).map(|(_, short)| *short);
    short.collect::<Vec<_>>().join(",")
}

/// Rejects a negative quantity.
pub(super) fn validate_non_negative_quantity(field: &Field, out: &mut Errors) {
    if let Some(amount) = validate::parse_quantity(field.value()).filter(Quantity::is_negative) {
        out.push(field.invalid_with_value(amount.units(), "must be a valid resource quantity"));
    }
}

/// Validates the access modes of a claim or a volume.
pub(super) fn validate_access_modes(modes: &Field, out: &mut Errors) {
    for mode in modes.items() {
        if !ACCESS_MODES.contains(&mode.str_or_empty()) {
            let path = modes.path();
            out.push(FieldError::not_supported(path, mode.str_or_empty(), ACCESS_MODES));
        }
    }

    let single_pod = modes.items().any(|mode| mode.str_or_empty() == "ReadWriteOncePod");
    let others = modes.items().any(|mode| {
        mode.str_or_empty() != "ReadWriteOncePod" && ACCESS_MODES.contains(&mode.str_or_empty())
    });
    if single_pod && others {
        out.push(modes.forbidden("may not use ReadWriteOncePod with other access modes"));
    }
}

/// Validates the spec of a claim or a claim template.
pub(in crate::api::resources) fn validate_spec(spec: &Field, out: &mut Errors) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        out.push(modes.required("at least 1 access mode is required"));
    }
    validate::label_selector(&spec.get("selector"), out);
    validate_access_modes(&modes, out);

    let resources = spec.get("resources");
    let requests = resources.get("requests");
    // Upstream's field path for `resources.requests[storage]` errors omits "requests".
    let storage = resources.map_entry("storage");
    match validate::parse_quantity(requests.map_entry("storage").value()) {
        None => out.push(storage.required("")),
        Some(amount) if amount <= Quantity::ZERO => {
            out.push(storage.invalid_with_value(amount.to_string(), validate::NOT_POSITIVE));
        }
        Some(_) => {}
    }

    validate::optional_format(&spec.get("storageClassName"), names::validate_dns_subdomain, out);
    validate::optional_format(
        &spec.get("volumeAttributesClassName"),
        names::validate_dns_subdomain,
        out,
    );
    validate::optional_one_of(&spec.get("volumeMode"), VOLUME_MODES, out);

    validate_data_source(&spec.get("dataSource"), out);
    validate_data_source(&spec.get("dataSourceRef"), out);
    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    validate::optional_format(&reference.get("namespace"), names::validate_dns_label, out);
    if source.is_set() && reference.is_set() {
        let displayed = "dataSource";
        if !reference.get("namespace").str_or_empty().is_empty() {
            let detail = "may not be specified when dataSourceRef.namespace is specified";
            out.push(spec.invalid_with_value(displayed, detail));
        } else if ["apiGroup", "kind", "name"]
            .iter()
            .any(|name| source.get(name).str_or_empty() != reference.get(name).str_or_empty())
        {
            out.push(spec.invalid_with_value(displayed, "must match dataSourceRef"));
        }
    }
}

fn validate_data_source(source: &Field, out: &mut Errors) {
    if !source.is_set() {
        return;
    }
    validate::require_non_empty(&source.get("name"), out);
    validate::require_non_empty(&source.get("kind"), out);
    let group = source.get("apiGroup");
    let kind = source.get("kind").str_or_empty();
    if group.str_or_empty().is_empty() && kind != "PersistentVolumeClaim" {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        out.push(source.invalid_with_value(kind, detail));
    }
    validate::optional_format(&group, names::validate_dns_subdomain, out);
}

fn validate_spec_update(new: &Value, old: &Value, out: &mut Errors) {
    let root = Field::root(new);
    let spec = root.get("spec");
    let size = ["spec", "resources", "requests", "storage"];

    // Undo the allowed changes in a copy, so that any remaining difference is forbidden.
    let mut comparable = new.clone();
    let mut restore = |path: &[&str]| match meta::at(old, path) {
        Some(value) => meta::set(&mut comparable, path, value.clone()),
        None => drop(meta::remove(&mut comparable, path)),
    };
    if meta::text(old, &["spec", "volumeName"]).is_empty() {
        restore(&["spec", "volumeName"]);
    }
    let annotation = meta::text(old, &["metadata", "annotations", CLASS_ANNOTATION]);
    let class = meta::text(new, &["spec", "storageClassName"]);
    let had_none = meta::at(old, &["spec", "storageClassName"]).is_none();
    if had_none && (annotation.is_empty() || annotation == class) {
        restore(&["spec", "storageClassName"]);
    }
    if meta::text(new, &["status", "phase"]) == "Bound" {
        restore(&size);
        restore(&["spec", "volumeAttributesClassName"]);
    }

    let comparable = comparable.get("spec").unwrap_or(&Value::Null);
    let before = old.get("spec").unwrap_or(&Value::Null);
    if !validate::semantic_eq(comparable, before) {
        let diff = unified_diff(before, comparable);
        out.push(spec.forbidden(format!(
            "spec is immutable after creation except resources.requests and \
             volumeAttributesClassName for bound claims\n{diff}"
        )));
    }

    let amount = |object: &Value, path: &[&str]| {
        meta::at(object, path).and_then(validate::parse_quantity).unwrap_or(Quantity::ZERO)
    };
    let now = amount(new, &size);
    if now < amount(old, &size) && now <= amount(old, &["status", "capacity", "storage"]) {
        let detail = "field can not be less than status.capacity";
        out.push(FieldError::forbidden(size.join("."), detail));
    }

    let mode = |object: &Value| meta::text(object, &["spec", "volumeMode"]).to_owned();
    if mode(new) != mode(old) {
        out.push(FieldError::invalid("volumeMode", mode(new), validate::IMMUTABLE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, prepared_for_create, update_errors};

    #[test]
    fn storage_request_is_required_and_only_bound_claims_expand() {
        let claim = |size: &str| {
            prepared_for_create(
                &PersistentVolumeClaim,
                json!({"spec": {"accessModes": ["ReadWriteOnce"],
                                "resources": {"requests": {"storage": size}}}}),
            )
        };
        let old = claim("1Gi");
        assert_eq!(create_errors(&PersistentVolumeClaim, &old), Vec::<String>::new());
        let empty = prepared_for_create(&PersistentVolumeClaim, json!({"spec": {}}));
        assert_eq!(
            create_errors(&PersistentVolumeClaim, &empty),
            [
                "spec.accessModes: Required value: at least 1 access mode is required",
                "spec.resources[storage]: Required value",
            ]
        );
        let texts = update_errors(&PersistentVolumeClaim, "", &claim("2Gi"), &old);
        assert!(texts[0].starts_with("spec: Forbidden: spec is immutable after creation except"));
        let mut bound = claim("2Gi");
        bound["status"]["phase"] = "Bound".into();
        assert_eq!(update_errors(&PersistentVolumeClaim, "", &bound, &old), Vec::<String>::new());
    }
}
