//! Selector, template and status validation shared by the six workload kinds.

use super::validate_template as check_template;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::validate;
use crate::object::{Value, meta};

/// Applies PodSpec defaults to the template spec at `path`.
pub(in crate::api::resources) fn default_template(object: &mut Value, path: &[&str]) {
    if let Some(spec) = path.iter().try_fold(object, |value, step| value.get_mut(step)) {
        super::defaults::set_pod_spec_defaults(spec);
    }
}

/// Requires a workload to have a valid, non-empty label selector. `kind` names the workload kind in error
/// messages.
pub(in crate::api::resources) fn validate_selector(spec: &Field, kind: &str, out: &mut Errors) {
    let selector = spec.get("selector");
    if !selector.is_set() {
        out.push(selector.required(""));
        return;
    }
    validate::label_selector(&selector, out);
    if validate::selects_everything(&selector) {
        out.push(selector.invalid(format!("empty selector is invalid for {kind}")));
    }
}

/// Validates the pod template of a long-running workload, and that the selector matches it.
pub(in crate::api::resources) fn validate_template(spec: &Field, kind: &str, out: &mut Errors) {
    let selector = spec.get("selector");
    let template = spec.get("template");
    match validate::parse_selector(&selector) {
        Some(selector) => validate::template_matches_selector(&selector, &template, out),
        None => {
            out.push(selector.invalid("invalid label selector"));
            return;
        }
    }
    check_template(&template, out);
    validate_long_running(&template, kind, out);
}

/// Requires `restartPolicy: Always` and forbids `activeDeadlineSeconds`.
pub(in crate::api::resources) fn validate_long_running(
    template: &Field,
    kind: &str,
    out: &mut Errors,
) {
    let spec = template.get("spec");
    let policy = spec.get("restartPolicy");
    let deadline = spec.get("activeDeadlineSeconds");
    if policy.str_or_empty() != "Always" {
        out.push(policy.not_supported(&["Always"]));
    }
    if deadline.is_set() {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        out.push(deadline.forbidden(detail));
    }
}

/// Validates a workload's status counters: none may be negative, and those named in `parts`, such as
/// `readyReplicas`, may not exceed `replicas`.
pub(in crate::api::resources) fn validate_status_counters(
    status: &Field,
    parts: &[&str],
    others: &[&str],
    available_text: &str,
    out: &mut Errors,
) {
    validate::all_non_negative(status, &["replicas", "observedGeneration"], out);
    validate::all_non_negative(status, parts, out);
    validate::all_non_negative(status, others, out);

    let replicas = status.get("replicas").as_integer().unwrap_or(0);
    for name in parts {
        let part = status.get(name);
        if part.as_integer().unwrap_or(0) > replicas {
            out.push(part.invalid("cannot be greater than status.replicas"));
        }
    }

    let available = status.get("availableReplicas");
    let ready = status.get("readyReplicas");
    if available.as_integer().unwrap_or(0) > ready.as_integer().unwrap_or(0) {
        out.push(available.invalid(available_text));
    }
}

/// Rejects a decrease of `status.collisionCount`.
pub(in crate::api::resources) fn validate_collision_count(
    status: &Field,
    old: &Value,
    out: &mut Errors,
) {
    let current = status.get("collisionCount");
    let before = meta::at(old, &["status", "collisionCount"]).and_then(Value::as_i64);
    if before.is_some_and(|before| current.as_integer().is_none_or(|current| current < before)) {
        out.push(
            current.invalid_with_value(current.as_integer().unwrap_or(0), "cannot be decremented"),
        );
    }
}
