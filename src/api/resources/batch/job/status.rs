//! Validation of Job status updates: terminal conditions are final, and counters must agree with
//! conditions.
//!
//! Only changed fields are checked, so that a Job with an invalid stored status can still be updated.

use super::spec::{count_completion_indexes, invalid_without_value};
use crate::api::resources::columns::{condition_status, integer_at, length_at};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::validate;
use crate::object::queue::QUEUE_LABEL;
use crate::object::{Value, meta};

fn has_condition(job: &Value, kind: &str) -> bool {
    condition_status(job, kind) == "True"
}

fn is_finished(job: &Value) -> bool {
    has_condition(job, "Complete") || has_condition(job, "Failed")
}

/// Validates an update of a Job's status against its previous status.
pub(super) fn validate_status_transition(new: &Value, old: &Value, out: &mut Errors) {
    let root = Field::root(new);
    let status = root.get("status");
    let counters = ["active", "succeeded", "failed", "ready", "terminating"];
    validate::all_non_negative(&status, &counters, out);

    let conditions = status.get("conditions");
    let differs = |name: &str| {
        let at = |job: &Value| meta::at(job, &["status", name]).cloned().unwrap_or_default();
        !validate::semantic_eq(&at(new), &at(old))
    };
    let changed = |kind: &str| has_condition(new, kind) != has_condition(old, kind);
    for (violated, detail) in [
        (
            changed("Complete") && has_condition(new, "Complete") && has_condition(new, "Failed"),
            "cannot set Complete=True and Failed=true conditions",
        ),
        (
            changed("Complete")
                && has_condition(new, "Complete")
                && has_condition(new, "FailureTarget"),
            "cannot set Complete=True and FailureTarget=true conditions",
        ),
        (
            (changed("Failed") || differs("failedIndexes"))
                && has_condition(new, "Failed")
                && !has_condition(new, "FailureTarget"),
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            (changed("Complete") || changed("SuccessCriteriaMet"))
                && has_condition(new, "Complete")
                && !has_condition(new, "SuccessCriteriaMet"),
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            has_condition(new, "SuccessCriteriaMet") && has_condition(new, "Failed"),
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            has_condition(new, "SuccessCriteriaMet") && has_condition(new, "FailureTarget"),
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
        (
            has_condition(old, "SuccessCriteriaMet") && !has_condition(new, "SuccessCriteriaMet"),
            "cannot disable the SuccessCriteriaMet=True condition",
        ),
    ] {
        if violated {
            out.push(invalid_without_value(&conditions, detail));
        }
    }

    for kind in ["Failed", "Complete", "FailureTarget"] {
        if has_condition(old, kind) && !has_condition(new, kind) {
            let detail = format!("cannot disable the terminal {kind}=True condition");
            out.push(invalid_without_value(&conditions, &detail));
        }
    }

    validate_timestamps(new, old, &status, out);
    validate_counters(new, old, &status, out);
    validate_indexes(new, &status, &differs, out);
}

fn validate_timestamps(new: &Value, old: &Value, status: &Field, out: &mut Errors) {
    let start = status.get("startTime");
    let end = status.get("completionTime");
    let before = |name: &str| meta::text(old, &["status", name]).to_owned();
    let changed = end.str_or_empty() != before("completionTime");

    if changed && !end.str_or_empty().is_empty() && !has_condition(new, "Complete") {
        let detail = "cannot set completionTime when there is no Complete=True condition";
        out.push(end.invalid(detail));
    }
    if has_condition(new, "Complete")
        && end.str_or_empty().is_empty()
        && (changed || !has_condition(old, "Complete"))
    {
        out.push(end.required("completionTime is required for Complete jobs"));
    }
    if changed && !end.str_or_empty().is_empty() && !before("completionTime").is_empty() {
        out.push(end.invalid(validate::IMMUTABLE));
    }
    // Times in UTC and RFC 3339 format sort as strings.
    if changed && !end.str_or_empty().is_empty() && end.str_or_empty() < start.str_or_empty() {
        out.push(end.invalid("must be equal to or after `startTime`"));
    }

    let waits_in_queue = meta::at(new, &["metadata", "labels", QUEUE_LABEL]).is_some()
        && has_condition(new, "Suspended");
    let suspended =
        waits_in_queue || meta::at(new, &["spec", "suspend"]) == Some(&Value::Bool(true));
    let resuming = has_condition(old, "Suspended") && condition_status(new, "Suspended") == "False";
    let moved = !before("startTime").is_empty() && start.str_or_empty() != before("startTime");
    if moved && !suspended && !resuming {
        out.push(start.invalid_with_value(
            start.str_or_empty(),
            "field is immutable for unsuspended job once set",
        ));
    }

    let nothing_to_do = suspended && integer_at(new, &["spec", "completions"]) == 0;
    let just_finished = is_finished(new) && !is_finished(old);
    if start.str_or_empty().is_empty() && just_finished && !nothing_to_do {
        out.push(start.required("startTime is required for finished job"));
    }
}

fn validate_counters(new: &Value, old: &Value, status: &Field, out: &mut Errors) {
    let before = |name: &str| integer_at(old, &["status", name]);
    let current = |name: &str| integer_at(new, &["status", name]);
    let report = |name: &str, detail: &str, out: &mut Errors| {
        out.push(status.get(name).invalid_with_value(current(name), detail));
    };

    if current("failed") < before("failed") {
        report("failed", "cannot decrease the failed counter", out);
    }

    // Scaling an indexed Job down removes indexes that have succeeded.
    let scaled = meta::text(new, &["spec", "completionMode"]) == "Indexed"
        && integer_at(new, &["spec", "completions"]) == integer_at(new, &["spec", "parallelism"]);
    if current("succeeded") < before("succeeded") && !scaled {
        report("succeeded", "cannot decrease the succeeded counter", out);
    }

    if is_finished(new) {
        let just_finished = !is_finished(old);
        if current("active") > 0 && (just_finished || current("active") != before("active")) {
            report("active", "active>0 is invalid for finished job", out);
        }
        if current("terminating") > 0
            && (just_finished || current("terminating") != before("terminating"))
        {
            report("terminating", "terminating>0 is invalid for finished job", out);
        }

        let uncounted = status.get("uncountedTerminatedPods");
        let pods = length_at(uncounted.value(), &["failed"])
            + length_at(uncounted.value(), &["succeeded"]);
        if pods > 0 && just_finished {
            out.push(uncounted.invalid("must be empty for finished job"));
        }
    }

    if current("ready") > current("active") && current("ready") != before("ready") {
        report("ready", "cannot set more ready pods than active", out);
    }
}

fn validate_indexes(new: &Value, status: &Field, differs: &dyn Fn(&str) -> bool, out: &mut Errors) {
    let indexed = meta::text(new, &["spec", "completionMode"]) == "Indexed";
    let total = integer_at(new, &["spec", "completions"]);
    let done = status.get("completedIndexes");
    let failed = status.get("failedIndexes");

    if differs("completedIndexes") && !done.str_or_empty().is_empty() {
        if !indexed {
            let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
            out.push(done.invalid(detail));
        } else if let Err(detail) = count_completion_indexes(done.str_or_empty(), total) {
            out.push(done.invalid(format!("error parsing completedIndexes: {detail}")));
        }
    }

    if differs("failedIndexes") && failed.is_set() {
        if meta::at(new, &["spec", "backoffLimitPerIndex"]).is_none() {
            let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
            out.push(failed.invalid(detail));
        } else if let Err(detail) = count_completion_indexes(failed.str_or_empty(), total) {
            out.push(failed.invalid(format!("error parsing failedIndexes: {detail}")));
        }
    }
}
