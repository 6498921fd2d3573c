//! LimitRange defaulting and validation.
//!
//! Container defaults cascade: `max` is the default limit, and the default limit is the default request.

use serde_json::json;

use super::super::columns::{CREATED_AT, Cell};
use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::{child_mut, list_mut, map_mut};
use super::super::field::{Errors, Field};
use super::super::podspec::resources::{
    may_overcommit, validate_container_resource_name, validate_resource_name,
};
use super::super::rules::Rule;
use super::super::{names, validate};
use crate::object::quantity::Quantity;
use crate::object::{Map, Value};

pub(in super::super) const LIMIT_RANGE: DeclarativeStrategy = DeclarativeStrategy {
    defaults,
    rules: &[("spec", Rule::Check(check))],
    create_on_update: true,
    columns: &[CREATED_AT],
    cells: &[Cell::CREATED_AT],
    ..DeclarativeStrategy::DEFAULT
};

/// Ordering constraints, as (lower field, upper field, field to report, message).
const ORDERING_RULES: &[(&str, &str, &str, &str)] = &[
    ("min", "max", "min", "min value {} is greater than max value {}"),
    (
        "min",
        "defaultRequest",
        "defaultRequest",
        "min value {} is greater than default request value {}",
    ),
    (
        "defaultRequest",
        "max",
        "defaultRequest",
        "default request value {} is greater than max value {}",
    ),
    (
        "defaultRequest",
        "default",
        "defaultRequest",
        "default request value {} is greater than default limit value {}",
    ),
    ("min", "default", "default", "min value {} is greater than default value {}"),
    ("default", "max", "default", "default value {} is greater than max value {}"),
];

fn defaults(object: &mut Value) {
    let Some(spec) = child_mut(object, &["spec"]) else { return };
    for limit in list_mut(spec, "limits").filter_map(Value::as_object_mut) {
        if limit.get("type") != Some(&json!("Container")) {
            continue;
        }
        copy_missing(limit, "max", "default");
        copy_missing(limit, "default", "defaultRequest");
        copy_missing(limit, "min", "defaultRequest");
    }
}

fn copy_missing(limit: &mut Map, from: &str, to: &str) {
    let source = limit.get(from).and_then(Value::as_object).cloned().unwrap_or_default();
    if !source.is_empty()
        && let Some(target) = map_mut(limit, to)
    {
        for (name, amount) in source {
            target.entry(name).or_insert(amount);
        }
    }
}

fn check(spec: &Field, out: &mut Errors) {
    validate::unique(&spec.get("limits"), "type", out);
    for limit in spec.get("limits").items() {
        let kind = limit.get("type");
        let before = out.len();
        validate::format(&kind, names::qualified_name, out);
        let known = matches!(kind.text(), "Pod" | "Container" | "PersistentVolumeClaim");
        if out.len() == before && !kind.text().contains('/') && !known {
            out.push(kind.invalid("must be a standard limit type or fully qualified"));
        }

        validate_limit_item(&limit, kind.text(), out);
    }
}

fn validate_limit_item(limit: &Field, kind: &str, out: &mut Errors) {
    for side in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
        let amounts = limit.get(side);
        if kind == "Pod" && side.starts_with("default") {
            if !amounts.is_empty() {
                out.push(amounts.forbidden("may not be specified when `type` is 'Pod'"));
            }
            continue;
        }
        for (name, amount) in amounts.entries() {
            if matches!(kind, "Pod" | "Container") {
                validate_container_resource_name(name, &amount, out);
            } else {
                validate_resource_name(name, &amount, out);
            }
        }
    }
    let has = |side: &str| limit.get(side).key("storage").is_set();
    if kind == "PersistentVolumeClaim" && !has("min") && !has("max") {
        out.push(limit.get("limits").required(
            "either minimum or maximum storage value is required, but neither was provided",
        ));
    }
    for (lower, upper, displayed, text) in ORDERING_RULES {
        let (lower, upper, displayed) = (limit.get(lower), limit.get(upper), limit.get(displayed));
        for (name, low) in lower.entries() {
            let pair =
                (validate::quantity(low.value()), validate::quantity(upper.key(name).value()));
            if let (Some(low), Some(high)) = pair
                && low > high
            {
                let detail =
                    text.replacen("{}", &low.to_string(), 1).replacen("{}", &high.to_string(), 1);
                out.push(displayed.key(name).invalid(detail));
            }
        }
    }
    validate_ratios(limit, out);
}

fn validate_ratios(limit: &Field, out: &mut Errors) {
    let amount = |side: &str, name: &str| validate::quantity(limit.get(side).key(name).value());
    for (name, field) in limit.get("maxLimitRequestRatio").entries() {
        let Some(ratio) = validate::quantity(field.value()) else { continue };
        if ratio < Quantity::from_units(1) {
            out.push(field.invalid(format!("ratio {ratio} is less than 1")));
        }
        if let (Some(min), Some(max)) = (amount("min", name), amount("max", name)) {
            let max_ratio = max.millis() as f64 / min.millis() as f64;
            if ratio.millis() as f64 / 1000.0 > max_ratio {
                out.push(
                    field
                        .invalid(format!("ratio {ratio} is greater than max/min = {max_ratio:.6}")),
                );
            }
        }
    }
    for (name, field) in limit.get("defaultRequest").entries() {
        if let (Some(default), Some(request)) =
            (amount("default", name), validate::quantity(field.value()))
            && default != request
            && !may_overcommit(name)
        {
            out.push(field.invalid(format!(
                "default value {default} must equal to defaultRequest value {request} in {name}"
            )));
        }
    }
}
