//! The API strategy for ResourceQuota.

use std::collections::HashSet;

use serde_json::json;

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::DeclarativeStrategy;
use super::super::field::{Errors, Field};
use super::super::podspec::resources::{is_standard, validate_resource_name};
use super::super::rules::Rule;
use super::super::validate;
use super::persistentvolumeclaim::amount;
use crate::object::{Value, meta};

pub(in super::super) const RESOURCE_QUOTA: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[("spec", Rule::Check(check))],
    status_rules: &[
        ("status.hard", Rule::Check(validate_amounts)),
        ("status.used", Rule::Check(validate_amounts)),
    ],
    warnings,
    immutable: &["spec.scopes"],
    new_status: || Some(json!({})),
    columns: &[col("Request"), col("Limit"), AGE],
    cells: &[
        Cell::Computed(|object| usage_cell(object, false)),
        Cell::Computed(|object| usage_cell(object, true)),
        Cell::Age,
    ],
    ..DeclarativeStrategy::DEFAULT
};

const SCOPES: &[&str] = &[
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];

/// Formats used and hard amounts for the Request column, or for the Limit column if `limits` is set.
fn usage_cell(object: &Value, limits: bool) -> Value {
    let hard = meta::at(object, &["status", "hard"]).and_then(Value::as_object);
    let displayed: Vec<String> = hard
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.starts_with("limits.") == limits)
        .map(|(name, _)| {
            let used = amount(object, &["status", "used", name]);
            format!("{name}: {used}/{}", amount(object, &["status", "hard", name]))
        })
        .collect();
    displayed.join(", ").into()
}

fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let hard =
        |name: String| validate::quantity(&new["spec"]["hard"][&name]).map(|amount| (name, amount));
    let above_limit = |resource: &str| {
        let (request, low) =
            hard(format!("requests.{resource}")).or_else(|| hard(resource.to_owned()))?;
        let (limit, high) = hard(format!("limits.{resource}"))?;
        (old.is_none() && low > high).then(|| {
            format!("ResourceQuota {request} ({low}) should be less than {limit} ({high})")
        })
    };
    ["cpu", "memory", "ephemeral-storage"].into_iter().filter_map(above_limit).collect()
}

fn validate_amounts(list: &Field, out: &mut Errors) {
    for (name, amount) in list.entries() {
        validate_resource_name(name, &amount, out);
        if name == "storage" {
            out.push(amount.invalid_as(name, "must be a standard resource for quota"));
        }
        validate::resource_amount(name, &amount, out);
    }
}

/// Rejects conflicting scopes, and scopes that do not apply to one of the quota's standard resources.
fn validate_scopes(field: &Field, scopes: &HashSet<&str>, hard: &Field, out: &mut Errors) {
    let applies = |scope: &str, resource: &str| match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => {
            matches!(resource, "persistentvolumeclaims" | "requests.storage")
        }
        _ => matches!(resource.rsplit('.').next(), Some("pods" | "cpu" | "memory")),
    };
    for scope in SCOPES.iter().filter(|scope| scopes.contains(**scope)) {
        if hard.entries().any(|(name, _)| is_standard(name) && !applies(scope, name)) {
            out.push(field.invalid("unsupported scope applied to resource"));
        }
    }
    for (item, other) in [("BestEffort", "NotBestEffort"), ("Terminating", "NotTerminating")] {
        if scopes.contains(item) && scopes.contains(other) {
            out.push(field.invalid("conflicting scopes"));
        }
    }
}

fn check(spec: &Field, out: &mut Errors) {
    let (hard, scopes) = (spec.get("hard"), spec.get("scopes"));
    validate_amounts(&hard, out);
    if scopes.items().any(|scope| !SCOPES.contains(&scope.text())) {
        out.push(scopes.invalid("unsupported scope"));
    }
    validate_scopes(&scopes, &scopes.items().map(|scope| scope.text()).collect(), &hard, out);
    let selector = spec.get("scopeSelector");
    let expressions = selector.get("matchExpressions");
    validate_scopes(&expressions, &validate::values_of(&expressions, "scopeName"), &hard, out);
    for requirement in expressions.items() {
        // Upstream's field paths omit the index.
        let scope = expressions.named("scopeName", requirement.get("scopeName").value());
        let operator = expressions.named("operator", requirement.get("operator").value());
        let values = expressions.named("values", requirement.get("values").value());
        if !SCOPES.contains(&scope.text()) {
            out.push(scope.invalid_as(scope.text(), "unsupported scope"));
        } else if !scope.text().ends_with("Class") && operator.text() != "Exists" {
            out.push(operator.invalid(format!("must be 'Exists' when scope is {}", scope.text())));
        }
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => out.push(values.required(
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            )),
            "Exists" | "DoesNotExist" if !values.is_empty() => out.push(values.invalid(
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            )),
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            other => out.push(operator.invalid_as(other, "not a valid selector operator")),
        }
    }
}
