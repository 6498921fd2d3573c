//! CronJob defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::json;

use super::job::{check_template_spec, default_failure_policy};
use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{
    AGE, boolean_column, container_and_image_cells, format_time_since, integer_column, length_at,
    selector_cell, string_column, wide_column,
};
use crate::api::resources::defaulting::{existing_map_mut, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::{warnings, workload};
use crate::api::resources::validate;
use crate::object::schedule::Schedule;
use crate::object::status::FieldError;
use crate::object::time_zone;
use crate::object::{Value, meta};

pub(in crate::api::resources) struct CronJob;

/// Maximum length of a CronJob's name. Job names are limited to 63 bytes, and the controller appends "-"
/// and a ten-digit timestamp.
const NAME_BYTES_MAX: usize = 52;

impl Strategy for CronJob {
    fn default(&self, object: &mut Value) {
        workload::default_template(object, &["spec", "jobTemplate", "spec", "template", "spec"]);
        if let Some(spec) = existing_map_mut(object, &["spec", "jobTemplate", "spec"]) {
            default_failure_policy(spec);
        }

        let Some(spec) = existing_map_mut(object, &["spec"]) else { return };
        set_default(spec, "concurrencyPolicy", "Allow");
        set_default(spec, "suspend", false);
        set_default(spec, "successfulJobsHistoryLimit", 3);
        set_default(spec, "failedJobsHistoryLimit", 1);
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({});
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate_cron_job(object, None, &mut out);
        let name = meta::name(object);
        if name.len() > NAME_BYTES_MAX {
            let detail = format!("must be no more than {NAME_BYTES_MAX} characters");
            out.push(FieldError::invalid("metadata.name", name, detail));
        }
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        if write.subresource != "status" {
            validate_cron_job(new, Some(old), &mut out);
        }
        out
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::workload_warnings(new, old, &["spec", "jobTemplate", "spec", "template"])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Schedule"),
            string_column("Timezone"),
            boolean_column("Suspend"),
            integer_column("Active"),
            string_column("Last Schedule"),
            AGE,
            wide_column("Containers"),
            wide_column("Images"),
            wide_column("Selector"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let none = || "<none>".to_owned();
        let zone = meta::at(object, &["spec", "timeZone"]).and_then(Value::as_str);
        let suspended = match meta::at(object, &["spec", "suspend"]).and_then(Value::as_bool) {
            Some(true) => "True",
            Some(false) => "False",
            None => "<unset>",
        };
        let [names, images] =
            container_and_image_cells(object, &["spec", "jobTemplate", "spec", "template", "spec"]);

        vec![
            meta::text(object, &["spec", "schedule"]).into(),
            zone.unwrap_or("<none>").into(),
            suspended.into(),
            length_at(object, &["status", "active"]).into(),
            format_time_since(object, &["status", "lastScheduleTime"], now)
                .unwrap_or_else(none)
                .into(),
            age(object, now).into(),
            names,
            images,
            selector_cell(object, &["spec", "jobTemplate", "spec", "selector"]),
        ]
    }
}

fn validate_cron_job(object: &Value, old: Option<&Value>, out: &mut Errors) {
    let root = Field::root(object);
    let spec = root.get("spec");
    let expression = spec.get("schedule");
    validate::require_non_empty(&expression, out);
    if !expression.str_or_empty().is_empty()
        && let Err(detail) = Schedule::parse(expression.str_or_empty())
    {
        out.push(expression.invalid(detail));
    }

    // A stored schedule that names a time zone stays valid, but an update may not add one.
    let has_zone = expression.str_or_empty().contains("TZ");
    let had_zone = old.is_some_and(|old| meta::text(old, &["spec", "schedule"]).contains("TZ"));
    let zone = spec.get("timeZone");
    if has_zone && had_zone && zone.is_set() {
        let detail = "cannot use both timeZone field and TZ or CRON_TZ in schedule";
        out.push(expression.invalid(detail));
    } else if has_zone && !had_zone {
        let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        out.push(expression.invalid(detail));
    }

    let numbers =
        ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"];
    validate::all_non_negative(&spec, &numbers, out);

    let before = old.and_then(|old| meta::at(old, &["spec", "timeZone"]));
    if zone.is_set() && before != Some(zone.value()) {
        validate_time_zone(&zone, out);
    }

    validate::require_one_of(&spec.get("concurrencyPolicy"), &["Allow", "Forbid", "Replace"], out);
    let template = spec.get("jobTemplate");
    let job = template.get("spec");
    check_template_spec(&job, out);

    let selector = job.get("selector");
    if selector.is_set() {
        out.push(selector.invalid("`selector` will be auto-generated"));
    }
    let manual = job.get("manualSelector");
    if manual.is_true() {
        out.push(manual.not_supported(&["nil", "false"]));
    }
}

fn validate_time_zone(zone: &Field, out: &mut Errors) {
    let text = zone.str_or_empty();
    if text.is_empty() {
        out.push(zone.invalid("timeZone must be nil or non-empty string"));
    } else if text.eq_ignore_ascii_case("local") {
        out.push(zone.invalid(
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones",
        ));
    } else if !time_zone::lookup(text).is_ok_and(|found| found.iana_name() == Some(text)) {
        // The lookup ignores the case of letters, and upstream's does not.
        out.push(zone.invalid(format!("unknown time zone {text}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, prepared_for_create, update_errors};

    #[test]
    fn schedules_and_zones_are_checked() {
        let job = |spec: Value| {
            let pod = json!({"restartPolicy": "Never",
                             "containers": [{"name": "c", "image": "i"}]});
            let mut all = json!({"schedule": "* * * * *",
                                 "jobTemplate": {"spec": {"template": {"spec": pod}}}});
            all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
            prepared_for_create(&CronJob, json!({"metadata": {"name": "c"}, "spec": all}))
        };
        let good = job(json!({"timeZone": "Etc/UTC"}));
        assert_eq!(create_errors(&CronJob, &good), Vec::<String>::new());
        assert!(good["spec"]["jobTemplate"]["spec"].get("backoffLimit").is_none());
        assert_eq!(
            create_errors(&CronJob, &job(json!({"schedule": "* *", "timeZone": "Mars"}))),
            [
                "spec.schedule: Invalid value: \"* *\": expected exactly 5 fields, found 2: [* *]",
                "spec.timeZone: Invalid value: \"Mars\": unknown time zone Mars",
            ]
        );
    }

    #[test]
    fn an_update_validates_the_time_zone_if_it_changes() {
        let with_zone = |zone: Option<&str>| {
            let pod =
                json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
            let spec = json!({"schedule": "@daily", "timeZone": zone,
                "jobTemplate": {"spec": {"template": {"spec": pod}}}});
            prepared_for_create(&CronJob, json!({"metadata": {"name": "c"}, "spec": spec}))
        };

        for (old, new, is_valid) in [
            (None, Some(""), false),
            (Some("UTC"), Some(""), false),
            (None, Some("europe/berlin"), false),
            (None, Some("Europe/Berlin"), true),
            (None, Some("UTC"), true),
            (Some(""), Some(""), true),
            (Some("Mars"), Some("Mars"), true),
            (Some("Mars"), None, true),
        ] {
            let errors = update_errors(&CronJob, "", &with_zone(new), &with_zone(old));
            assert_eq!(errors.is_empty(), is_valid, "{old:?} to {new:?}: {errors:?}");
        }
    }
}
