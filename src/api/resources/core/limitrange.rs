//! LimitRange defaulting and validation.
//!
//! Container defaults cascade: `max` is the default limit, and the default limit is the default request.

use serde_json::json;

use crate::api::resources::columns::{CREATED_AT, CellSource};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::{existing_map_mut, get_or_create_map, list_items_mut};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::resources::{
    may_overcommit, validate_container_resource_name, validate_resource_name,
};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};
use crate::object::quantity::Quantity;
use crate::object::{Map, Value, meta};
use crate::stdx::ids;

pub(in crate::api::resources) const LIMIT_RANGE: DeclarativeStrategy = DeclarativeStrategy {
    defaults: set_defaults,
    rules: &[("spec", FieldValidationRule::Check(validate_limit_range))],
    prepare: |object, _| name_if_unnamed(object),
    create_on_update: true,
    columns: &[CREATED_AT],
    cells: &[CellSource::CREATED_AT],
    ..DeclarativeStrategy::DEFAULT
};

/// Pairs of LimitRange fields that must be ordered, such as `min` <= `max`, as (lower field, upper field,
/// field to report, message).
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

/// LimitRange is the only kind for which upstream needs neither `name` nor `generateName`.
fn name_if_unnamed(object: &mut Value) {
    if meta::name(object).is_empty() {
        meta::set(object, &["metadata", "name"], ids::uid());
    }
}

fn set_defaults(object: &mut Value) {
    let Some(spec) = existing_map_mut(object, &["spec"]) else { return };
    for limit in list_items_mut(spec, "limits").filter_map(Value::as_object_mut) {
        if limit.get("type") != Some(&json!("Container")) {
            continue;
        }
        copy_missing_limits(limit, "max", "default");
        copy_missing_limits(limit, "default", "defaultRequest");
        copy_missing_limits(limit, "min", "defaultRequest");
    }
}

fn copy_missing_limits(limit: &mut Map, from: &str, to: &str) {
    let source = limit.get(from).and_then(Value::as_object).cloned().unwrap_or_default();
    if !source.is_empty()
        && let Some(target) = get_or_create_map(limit, to)
    {
        for (name, amount) in source {
            target.entry(name).or_insert(amount);
        }
    }
}

fn validate_limit_range(spec: &Field, out: &mut Errors) {
    validate::unique_by_field(&spec.get("limits"), "type", out);
    for limit in spec.get("limits").items() {
        let kind = limit.get("type");
        let before = out.len();
        validate::string_format(&kind, names::validate_qualified_name, out);
        let known = matches!(kind.str_or_empty(), "Pod" | "Container" | "PersistentVolumeClaim");
        if out.len() == before && !kind.str_or_empty().contains('/') && !known {
            out.push(kind.invalid("must be a standard limit type or fully qualified"));
        }

        validate_limit_item(&limit, kind.str_or_empty(), out);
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

    let has = |side: &str| limit.get(side).map_entry("storage").is_set();
    if kind == "PersistentVolumeClaim" && !has("min") && !has("max") {
        out.push(limit.get("limits").required(
            "either minimum or maximum storage value is required, but neither was provided",
        ));
    }

    for (lower, upper, displayed, text) in ORDERING_RULES {
        let lower = limit.get(lower);
        let upper = limit.get(upper);
        let displayed = limit.get(displayed);
        for (name, low) in lower.entries() {
            let pair = (
                validate::parse_quantity(low.value()),
                validate::parse_quantity(upper.map_entry(name).value()),
            );
            if let (Some(low), Some(high)) = pair
                && low > high
            {
                let detail =
                    text.replacen("{}", &low.to_string(), 1).replacen("{}", &high.to_string(), 1);
                out.push(displayed.map_entry(name).invalid(detail));
            }
        }
    }
    validate_ratios(limit, out);
}

fn validate_ratios(limit: &Field, out: &mut Errors) {
    let amount =
        |side: &str, name: &str| validate::parse_quantity(limit.get(side).map_entry(name).value());

    for (name, field) in limit.get("maxLimitRequestRatio").entries() {
        let Some(ratio) = validate::parse_quantity(field.value()) else { continue };
        if ratio < Quantity::from_units(1) {
            out.push(field.invalid(format!("ratio {ratio} is less than 1")));
        }
        if let Some((min, max)) = amount("min", name).zip(amount("max", name)) {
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
        if let Some(default) = amount("default", name)
            && let Some(request) = validate::parse_quantity(field.value())
            && default != request
            && !may_overcommit(name)
        {
            out.push(field.invalid(format!(
                "default value {default} must equal to defaultRequest value {request} in {name}"
            )));
        }
    }
}
