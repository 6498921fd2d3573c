//! Job defaulting, selector generation and table columns.
//!
//! The selector is generated from the Job's UID by default, so that two Jobs never select the same pod.

mod spec;
mod status;

use jiff::Timestamp;
use serde_json::json;

use crate::api::kind::{Column, Strategy, Write, age, human_duration};
use crate::api::resources::columns::{
    AGE, condition_status, container_and_image_cells, format_time_since, integer_at, selector_cell,
    string_column, wide_column,
};
use crate::api::resources::defaulting::{
    existing_map_mut, list_items_mut, set_default, set_default_if_zero,
};
use crate::api::resources::field::Errors;
use crate::api::resources::podspec::{warnings, workload};
use crate::client::Propagation;
use crate::object::status::FieldError;
use crate::object::well_known::label;
use crate::object::{Map, Value, meta};

pub(super) use spec::check_template_spec;

pub(in crate::api::resources) struct Job;

/// The generated pod labels for the Job's UID and name, each in its legacy and prefixed form.
const UID_LABELS: [&str; 2] = [label::LEGACY_JOB_CONTROLLER_UID, label::JOB_CONTROLLER_UID];
const NAME_LABELS: [&str; 2] = [label::LEGACY_JOB_NAME, label::JOB_NAME];
/// The default `backoffLimit` of a Job.
const BACKOFF_LIMIT: i64 = 6;

/// Applies the defaults of a JobSpec.
pub(super) fn default_spec(spec: &mut Map) {
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        set_default(spec, "completions", 1);
    }
    set_default(spec, "parallelism", 1);

    let per_index = spec.get("backoffLimitPerIndex").is_some_and(|limit| !limit.is_null());
    set_default(spec, "backoffLimit", if per_index { i64::from(i32::MAX) } else { BACKOFF_LIMIT });

    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);

    let policy = spec.get("podFailurePolicy").is_some_and(|policy| !policy.is_null());
    set_default(
        spec,
        "podReplacementPolicy",
        if policy { "Failed" } else { "TerminatingOrFailed" },
    );
    default_failure_policy(spec);
}

/// Defaults `podFailurePolicy`. This also applies to a CronJob's job template.
pub(super) fn default_failure_policy(spec: &mut Map) {
    let Some(policy) = spec.get_mut("podFailurePolicy").and_then(Value::as_object_mut) else {
        return;
    };
    for rule in list_items_mut(policy, "rules").filter_map(Value::as_object_mut) {
        for pattern in list_items_mut(rule, "onPodConditions").filter_map(Value::as_object_mut) {
            set_default_if_zero(pattern, "status", "True");
        }
    }
}

impl Strategy for Job {
    fn default(&self, object: &mut Value) {
        workload::default_template(object, &["spec", "template", "spec"]);

        let labels = meta::at(object, &["spec", "template", "metadata", "labels"]).cloned();
        let unlabelled = meta::labels(object).is_none_or(Map::is_empty);
        if let Some(labels) = labels.filter(|labels| unlabelled && labels.is_object()) {
            meta::set(object, &["metadata", "labels"], labels);
        }

        if let Some(spec) = existing_map_mut(object, &["spec"]) {
            default_spec(spec);
            set_default(spec, "manualSelector", false);
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({});
        if meta::at(object, &["spec", "manualSelector"]) == Some(&Value::Bool(true)) {
            return;
        }

        let name = meta::name(object).to_owned();
        let uid = meta::uid(object).to_owned();
        let labels = ["spec", "template", "metadata", "labels"];
        // A Job without labels inherits its template's labels, including the generated ones.
        let inherits = meta::labels(object).is_none();
        for (keys, value) in [(NAME_LABELS, &name), (UID_LABELS, &uid)] {
            for key in keys {
                insert_if_absent(object, &labels, key, value);
                if inherits {
                    insert_if_absent(object, &["metadata", "labels"], key, value);
                }
            }
        }
        insert_if_absent(object, &["spec", "selector", "matchLabels"], UID_LABELS[1], &uid);
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        spec::validate_job(object, true, &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        if write.subresource == "status" {
            status::validate_status_transition(new, old, &mut out);
        } else {
            let labels = ["spec", "template", "metadata", "labels"];
            let labels = meta::at(old, &labels).unwrap_or(&Value::Null);
            let prefixed = [UID_LABELS[1], NAME_LABELS[1]];
            spec::validate_job(new, prefixed.iter().all(|key| labels.get(key).is_some()), &mut out);
            spec::check_update(new, old, &mut out);
        }
        out
    }

    fn default_propagation(&self) -> Option<Propagation> {
        Some(Propagation::Orphan)
    }

    fn selectable_names(&self) -> &'static [&'static str] {
        &["status.successful"]
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        vec![("status.successful", integer_at(object, &["status", "succeeded"]).to_string())]
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::workload_warnings(new, old, &["spec", "template"])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Status"),
            string_column("Completions"),
            string_column("Duration"),
            AGE,
            wide_column("Containers"),
            wide_column("Images"),
            wide_column("Selector"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let [names, images] = container_and_image_cells(object, &["spec", "template", "spec"]);
        vec![
            status_cell(object).into(),
            completions_cell(object).into(),
            duration_cell(object, now).into(),
            age(object, now).into(),
            names,
            images,
            selector_cell(object, &["spec", "selector"]),
        ]
    }
}

fn insert_if_absent(object: &mut Value, path: &[&str], key: &str, value: &str) {
    if let Some(slot) = meta::at_mut(object, path) {
        if slot.is_null() {
            *slot = json!({});
        }
        if let Some(map) = slot.as_object_mut() {
            map.entry(key).or_insert_with(|| value.into());
        }
    }
}

fn status_cell(object: &Value) -> &'static str {
    let is = |kind: &str| condition_status(object, kind) == "True";
    match () {
        () if is("Complete") => "Complete",
        () if is("Failed") => "Failed",
        () if meta::is_deleting(object) => "Terminating",
        () if is("Suspended") => "Suspended",
        () if is("FailureTarget") => "FailureTarget",
        () if is("SuccessCriteriaMet") => "SuccessCriteriaMet",
        () => "Running",
    }
}

fn completions_cell(object: &Value) -> String {
    let succeeded = integer_at(object, &["status", "succeeded"]);
    let parallelism = integer_at(object, &["spec", "parallelism"]);
    match meta::at(object, &["spec", "completions"]).and_then(Value::as_i64) {
        Some(desired) => format!("{succeeded}/{desired}"),
        None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        None => format!("{succeeded}/1"),
    }
}

fn duration_cell(object: &Value, now: Timestamp) -> String {
    let time = |name: &str| crate::object::time::parse(meta::text(object, &["status", name]));
    match (time("startTime"), time("completionTime")) {
        (Some(start), Some(end)) => human_duration(end.as_second() - start.as_second()),
        (Some(_), None) => {
            format_time_since(object, &["status", "startTime"], now).unwrap_or_default()
        }
        (None, _) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, prepared_for_create, update_errors};

    fn job_with_spec(spec: Value) -> Value {
        let mut all = json!({"template": {"spec": {
            "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}});
        all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        prepared_for_create(&Job, json!({"metadata": {"name": "j", "uid": "u1"}, "spec": all}))
    }

    #[test]
    fn selector_and_pod_labels_are_generated() {
        let object = job_with_spec(json!({}));
        let spec = &object["spec"];
        assert_eq!(
            spec["selector"],
            json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u1"}})
        );
        assert_eq!(
            spec["template"]["metadata"]["labels"],
            json!({
                "batch.kubernetes.io/controller-uid": "u1", "controller-uid": "u1",
                "batch.kubernetes.io/job-name": "j", "job-name": "j",
            })
        );
        assert_eq!(spec["backoffLimit"], 6);
        assert_eq!(spec["completions"], 1);
        assert_eq!(create_errors(&Job, &object), Vec::<String>::new());
    }

    #[test]
    fn validation_errors_match_upstream() {
        for (spec, message) in [
            (
                json!({"template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}),
                "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \
                 \"Never\"",
            ),
            (
                json!({"completionMode": "Indexed", "parallelism": 1}),
                "spec.completions: Required value: when completion mode is Indexed",
            ),
            (
                json!({"backoffLimit": -1}),
                "spec.backoffLimit: Invalid value: -1: must be greater than or equal to 0",
            ),
            (json!({"manualSelector": true}), "spec.selector: Required value"),
        ] {
            let texts = create_errors(&Job, &job_with_spec(spec));
            assert!(texts.iter().any(|text| text == message), "{message}\nfound {texts:#?}");
        }
    }

    #[test]
    fn template_and_completions_are_immutable() {
        let old = job_with_spec(json!({}));
        let mut new = old.clone();
        new["spec"]["parallelism"] = 2.into();
        assert_eq!(update_errors(&Job, "", &new, &old), Vec::<String>::new());
        new["spec"]["completions"] = 3.into();
        new["spec"]["template"]["spec"]["containers"][0]["image"] = "x".into();
        let texts = update_errors(&Job, "", &new, &old);
        assert_eq!(texts[0], "spec.completions: Invalid value: 3: field is immutable");
        assert!(texts[1].ends_with(": field is immutable"), "{texts:?}");
        assert!(texts[1].starts_with("spec.template: Invalid value: {"), "{texts:?}");
    }

    #[test]
    fn terminal_status_cannot_be_reverted() {
        let mut old = job_with_spec(json!({}));
        old["status"] = json!({"startTime": "2026-01-01T00:00:00Z", "failed": 2, "conditions": [
            {"type": "FailureTarget", "status": "True"}, {"type": "Failed", "status": "True"}]});
        let mut new = old.clone();
        new["status"] = json!({"startTime": "2026-01-01T00:00:00Z", "failed": 1});
        let texts = update_errors(&Job, "status", &new, &old);
        for message in [
            "status.conditions: Invalid value: cannot disable the terminal Failed=True condition",
            "status.failed: Invalid value: 1: cannot decrease the failed counter",
        ] {
            assert!(texts.iter().any(|text| text == message), "{message}\nfound {texts:#?}");
        }
        assert_eq!(status_cell(&old), "Failed");
        assert_eq!(completions_cell(&old), "0/1");
    }

    #[test]
    fn a_suspended_job_may_change_its_placement_but_not_its_image() {
        let old = job_with_spec(json!({"suspend": true}));
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["nodeSelector"] = json!({"a": "b"});
        assert_eq!(update_errors(&Job, "", &new, &old), Vec::<String>::new());

        new["spec"]["template"]["spec"]["containers"][0]["image"] = "x".into();
        let texts = update_errors(&Job, "", &new, &old);
        assert!(texts[0].starts_with("spec.template.spec: Invalid value: {"), "{texts:?}");
    }
}
