//! Deployment defaulting, validation and table columns.
//!
//! The selector is immutable, because changing it would orphan the existing ReplicaSets.

use jiff::Timestamp;
use serde_json::json;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{
    AGE, container_and_image_cells, integer_at, selector_cell, string_column, wide_column,
};
use crate::api::resources::defaulting::{existing_map_mut, get_or_create_map, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::{warnings, workload};
use crate::api::resources::validate;
use crate::object::status::FieldError;
use crate::object::{Value, federation, meta};

pub(in crate::api::resources) struct Deployment;

const COUNTERS: &[&str] = &["updatedReplicas", "readyReplicas", "availableReplicas"];
const OTHER_COUNTERS: &[&str] = &["unavailableReplicas", "terminatingReplicas", "collisionCount"];

impl Strategy for Deployment {
    fn default(&self, object: &mut Value) {
        workload::default_template(object, &["spec", "template", "spec"]);

        let Some(spec) = existing_map_mut(object, &["spec"]) else { return };
        set_default(spec, "replicas", 1);
        set_default(spec, "revisionHistoryLimit", 10);
        set_default(spec, "progressDeadlineSeconds", 600);

        let Some(strategy) = get_or_create_map(spec, "strategy") else { return };
        set_default(strategy, "type", "RollingUpdate");
        if strategy.get("type") == Some(&json!("RollingUpdate"))
            && let Some(rolling) = get_or_create_map(strategy, "rollingUpdate")
        {
            set_default(rolling, "maxUnavailable", "25%");
            set_default(rolling, "maxSurge", "25%");
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({});
    }

    /// Annotations are copied to the ReplicaSet, so changing one starts a new generation, as upstream. Those
    /// of the federation do not, because it writes them in response to a new generation.
    fn prepare_update(&self, _write: &Write<'_>, new: &mut Value, old: &Value) {
        let mut keys = meta::annotations(new)
            .into_iter()
            .chain(meta::annotations(old))
            .flatten()
            .map(|(key, _)| key);
        let has_changed = keys.any(|key| {
            let path = ["metadata", "annotations", key.as_str()];
            !key.starts_with(federation::GROUP) && meta::at(new, &path) != meta::at(old, &path)
        });

        if has_changed {
            meta::set(new, &["metadata", "generation"], meta::generation(old) + 1);
        }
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
            let status = root.get("status");
            let text = "cannot be greater than readyReplicas";
            workload::validate_status_counters(&status, COUNTERS, OTHER_COUNTERS, text, &mut out);
            workload::validate_collision_count(&status, old, &mut out);
            return out;
        }

        validate_spec(&root.get("spec"), &mut out);
        validate::immutable_at(new, old, &["spec", "selector"], &mut out);
        out
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut all = warnings::workload_warnings(new, old, &["spec", "template"]);
        all.extend(crate::object::rollout::warnings(new));
        all
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Ready"),
            string_column("Up-to-date"),
            string_column("Available"),
            AGE,
            wide_column("Containers"),
            wide_column("Images"),
            wide_column("Selector"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let count = |path: &[&str]| integer_at(object, path);
        let ready = count(&["status", "readyReplicas"]);
        let desired = count(&["spec", "replicas"]);
        let [names, images] = container_and_image_cells(object, &["spec", "template", "spec"]);

        vec![
            format!("{ready}/{desired}").into(),
            count(&["status", "updatedReplicas"]).into(),
            count(&["status", "availableReplicas"]).into(),
            age(object, now).into(),
            names,
            images,
            selector_cell(object, &["spec", "selector"]),
        ]
    }
}

fn validate_spec(spec: &Field, out: &mut Errors) {
    validate::non_negative(&spec.get("replicas"), out);
    workload::validate_selector(spec, "deployment", out);
    workload::validate_template(spec, "ReplicaSet", out);
    validate_strategy(&spec.get("strategy"), out);

    let numbers = ["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"];
    validate::all_non_negative(spec, &numbers, out);
    let deadline = spec.get("progressDeadlineSeconds");
    let ready = spec.get("minReadySeconds").as_integer().unwrap_or(0);
    if deadline.as_integer().is_some_and(|seconds| seconds <= ready) {
        out.push(deadline.invalid("must be greater than minReadySeconds"));
    }
}

fn validate_strategy(strategy: &Field, out: &mut Errors) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").str_or_empty() {
        "Recreate" => {
            if rolling.is_set() {
                let detail = "may not be specified when strategy `type` is 'Recreate'";
                out.push(rolling.forbidden(detail));
            }
        }
        "RollingUpdate" if !rolling.is_set() => {
            out.push(rolling.required("this should be defaulted and never be nil"));
        }
        "RollingUpdate" => {
            let unavailable = rolling.get("maxUnavailable");
            let surge = rolling.get("maxSurge");
            validate::int_or_percent(&unavailable, out);
            validate::int_or_percent(&surge, out);

            let zero = |field: &Field| validate::int_or_percent_number(field) == 0;
            if zero(&unavailable) && zero(&surge) {
                out.push(unavailable.invalid("may not be 0 when `maxSurge` is 0"));
            }
            validate::at_most_100_percent(&unavailable, out);
        }
        _ => out.push(strategy.not_supported(&["Recreate", "RollingUpdate"])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{
        create_errors, prepared_for_create, prepared_for_update, update_errors,
    };

    fn deployment_with_spec(spec: Value) -> Value {
        let mut all = json!({
            "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}},
                         "spec": {"containers": [{"name": "c", "image": "i"}]}},
        });
        all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        prepared_for_create(&Deployment, json!({"metadata": {"name": "d"}, "spec": all}))
    }

    #[test]
    fn defaults_match_upstream() {
        let object = deployment_with_spec(json!({}));
        assert_eq!(create_errors(&Deployment, &object), Vec::<String>::new());
        assert_eq!(object["spec"]["replicas"], 1);
        assert_eq!(
            object["spec"]["strategy"],
            json!({"type": "RollingUpdate",
                   "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}})
        );
        let template = &object["spec"]["template"]["spec"];
        assert_eq!(template["restartPolicy"], "Always");
        assert!(template.get("enableServiceLinks").is_none(), "only pods get it");
    }

    #[test]
    fn a_changed_annotation_starts_a_new_generation() {
        let mut old = deployment_with_spec(json!({}));
        old["metadata"] = json!({"name": "d", "generation": 4, "annotations": {"a": "b"}});

        for (annotations, generation) in [
            (json!({"a": "b"}), 4),
            (json!({"a": "c"}), 5),
            (json!({}), 5),
            (json!({"a": "b", "federation.clusterd.io/placement": "x"}), 4),
        ] {
            let mut new = old.clone();
            new["metadata"]["annotations"] = annotations;
            let new = prepared_for_update(&Deployment, "", new, &old);
            assert_eq!(meta::generation(&new), generation, "{new}");
        }
    }

    #[test]
    fn template_keeps_zero_probe_fields() {
        let probe = json!({"httpGet": {"port": 80}, "successThreshold": 0});
        let object = deployment_with_spec(json!({"template": {"metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "i", "livenessProbe": probe}]}}}));
        assert_eq!(create_errors(&Deployment, &object), Vec::<String>::new());
        let container = &object["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["livenessProbe"]["successThreshold"], 0);
    }

    #[test]
    fn validation_errors_match_upstream() {
        for (spec, message) in [
            (json!({"selector": null}), "spec.selector: Required value"),
            (
                json!({"selector": {"matchLabels": {"a": "c"}}}),
                "spec.template.metadata.labels: Invalid value: {\"a\":\"b\"}: `selector` does not \
                 match template `labels`",
            ),
            (
                json!({"replicas": -1}),
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": "0%"}}}),
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: \"0%\": may not be 0 \
                 when `maxSurge` is 0",
            ),
            (
                json!({"strategy": {"type": "Recreate", "rollingUpdate": {}}}),
                "spec.strategy.rollingUpdate: Forbidden: may not be specified when strategy \
                 `type` is 'Recreate'",
            ),
        ] {
            let texts = create_errors(&Deployment, &deployment_with_spec(spec));
            assert!(texts.iter().any(|text| text == message), "{message}\nfound {texts:#?}");
        }
    }

    #[test]
    fn selector_is_immutable() {
        let old = deployment_with_spec(json!({}));
        let mut new = old.clone();
        new["spec"]["selector"]["matchLabels"]["more"] = "x".into();
        new["spec"]["template"]["metadata"]["labels"]["more"] = "x".into();
        let texts = update_errors(&Deployment, "", &new, &old);
        assert_eq!(
            texts,
            ["spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\",\"more\":\"x\"}}: \
                 field is immutable"]
        );
    }
}
