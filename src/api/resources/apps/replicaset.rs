//! ReplicaSet defaulting, validation and table columns. Parts are shared with ReplicationController,
//! which differs mainly in its equality-based selector.

use jiff::Timestamp;
use serde_json::json;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{
    AGE, container_and_image_cells, integer_at, integer_column, selector_cell, wide_column,
};
use crate::api::resources::defaulting::{existing_map_mut, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::{warnings, workload};
use crate::api::resources::validate;
use crate::object::Value;
use crate::object::status::FieldError;

pub(in crate::api::resources) struct ReplicaSet;

/// The replica counts in `status` that must not exceed `status.replicas`.
pub(in crate::api::resources) const COUNTERS: &[&str] =
    &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
/// Columns of a ReplicaSet and of a ReplicationController.
pub(in crate::api::resources) const COLUMNS: &[Column] = &[
    integer_column("Desired"),
    integer_column("Current"),
    integer_column("Ready"),
    AGE,
    wide_column("Containers"),
    wide_column("Images"),
    wide_column("Selector"),
];

impl Strategy for ReplicaSet {
    fn default(&self, object: &mut Value) {
        workload::default_template(object, &["spec", "template", "spec"]);
        if let Some(spec) = existing_map_mut(object, &["spec"]) {
            set_default(spec, "replicas", 1);
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({ "replicas": 0 });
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
            let text = "cannot be greater than readyReplicas";
            let others = ["terminatingReplicas"];
            workload::validate_status_counters(
                &root.get("status"),
                COUNTERS,
                &others,
                text,
                &mut out,
            );
            return out;
        }
        validate_spec(&root.get("spec"), &mut out);
        validate::immutable_at(new, old, &["spec", "selector"], &mut out);
        out
    }

    fn selectable_names(&self) -> &'static [&'static str] {
        &["status.replicas"]
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        vec![("status.replicas", integer_at(object, &["status", "replicas"]).to_string())]
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::workload_warnings(new, old, &["spec", "template"])
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        table_cells(object, now, selector_cell(object, &["spec", "selector"]))
    }
}

/// Returns the table cells for [`COLUMNS`].
pub(in crate::api::resources) fn table_cells(
    object: &Value,
    now: Timestamp,
    selector: Value,
) -> Vec<Value> {
    let [names, images] = container_and_image_cells(object, &["spec", "template", "spec"]);
    vec![
        integer_at(object, &["spec", "replicas"]).into(),
        integer_at(object, &["status", "replicas"]).into(),
        integer_at(object, &["status", "readyReplicas"]).into(),
        age(object, now).into(),
        names,
        images,
        selector,
    ]
}

fn validate_spec(spec: &Field, out: &mut Errors) {
    validate::all_non_negative(spec, &["replicas", "minReadySeconds"], out);
    // Upstream's message says "deployment" for a ReplicaSet too.
    workload::validate_selector(spec, "deployment", out);
    workload::validate_template(spec, "ReplicaSet", out);
}
