//! ReplicationController defaulting, validation and table columns.
//!
//! Deletion orphans the pods by default, for compatibility with old clients that deleted them explicitly.

use jiff::Timestamp;
use serde_json::json;

use crate::api::kind::{Column, Strategy, Write};
use crate::api::resources::apps::replicaset::{COLUMNS, COUNTERS, table_cells};
use crate::api::resources::columns::{format_labels, integer_at};
use crate::api::resources::defaulting::{existing_map_mut, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::{self, warnings, workload};
use crate::api::resources::validate;
use crate::client::Propagation;
use crate::object::selector::Selector;
use crate::object::status::FieldError;
use crate::object::{Map, Value, meta};

pub(in crate::api::resources) struct ReplicationController;

fn selector_labels(object: &Value) -> Option<&Map> {
    meta::at(object, &["spec", "selector"])?.as_object()
}

impl Strategy for ReplicationController {
    fn default(&self, object: &mut Value) {
        workload::default_template(object, &["spec", "template", "spec"]);
        let labels = meta::at(object, &["spec", "template", "metadata", "labels"]).cloned();
        if let Some(labels) = labels.filter(|labels| !labels.is_null()) {
            if selector_labels(object).is_none_or(Map::is_empty) {
                meta::set(object, &["spec", "selector"], labels.clone());
            }
            if meta::labels(object).is_none_or(Map::is_empty) {
                meta::set(object, &["metadata", "labels"], labels);
            }
        }
        if let Some(spec) = existing_map_mut(object, &["spec"]) {
            set_default(spec, "replicas", 1);
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({ "replicas": 0 });
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        validate_spec(object)
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, _old: &Value) -> Vec<FieldError> {
        if write.subresource != "status" {
            return validate_spec(new);
        }
        let mut out = Errors::new();
        let text = "cannot be greater than readyReplicas";
        workload::validate_status_counters(
            &Field::root(new).get("status"),
            COUNTERS,
            &[],
            text,
            &mut out,
        );
        out
    }

    fn default_propagation(&self) -> Option<Propagation> {
        Some(Propagation::Orphan)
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
        table_cells(object, now, format_labels(selector_labels(object)).into())
    }
}

fn validate_spec(object: &Value) -> Errors {
    let mut out = Errors::new();
    let root = Field::root(object);
    let spec = root.get("spec");
    validate::all_non_negative(&spec, &["minReadySeconds", "replicas"], &mut out);
    let selector = spec.get("selector");
    let template = spec.get("template");
    validate::require_non_empty(&selector, &mut out);
    if !template.is_set() {
        out.push(template.required(""));
        return out;
    }
    let pairs = selector.entries().map(|(key, value)| (key, value.str_or_empty()));
    validate::template_matches_selector(&Selector::from_pairs(pairs), &template, &mut out);
    podspec::validate_template(&template, &mut out);
    workload::validate_long_running(&template, "ReplicationController", &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, prepared_for_create};

    #[test]
    fn the_selector_defaults_to_the_templates_labels() {
        let rc = prepared_for_create(
            &ReplicationController,
            json!({"metadata": {"name": "r"}, "spec": {"template": {
                "metadata": {"labels": {"a": "b"}},
                "spec": {"containers": [{"name": "c", "image": "i"}]}}}}),
        );
        assert_eq!(rc["spec"]["selector"], json!({"a": "b"}));
        assert_eq!(rc["metadata"]["labels"], json!({"a": "b"}));
        assert_eq!(create_errors(&ReplicationController, &rc), Vec::<String>::new());
    }
}
