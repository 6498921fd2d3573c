//! The API strategy for ValidatingAdmissionPolicyBinding and MutatingAdmissionPolicyBinding.

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::child_mut;
use super::super::field::{Errors, Field};
use super::super::rules::Rule;
use super::super::{names, validate};
use super::default_match;
use super::policy::{check_match_resources, check_mutable_operations};
use crate::object::{Value, meta};

pub(in super::super) const VALIDATING: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(resources) = child_mut(object, &["spec", "matchResources"]) {
            default_match(resources);
        }
    },
    rules: &[
        ("spec.policyName", Rule::RequiredFormat(names::dns_subdomain)),
        ("spec.paramRef", Rule::Check(validate_param_ref)),
        ("spec.matchResources", Rule::Check(check_match_resources)),
        ("spec", Rule::Check(validate_actions)),
    ],
    generation: true,
    unconditional: false,
    columns: &[col("PolicyName"), col("ParamRef"), AGE],
    cells: &[Cell::Text(&["spec", "policyName"]), Cell::Computed(param_ref), Cell::Age],
    ..DeclarativeStrategy::DEFAULT
};

pub(in super::super) const MUTATING: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("spec.policyName", Rule::RequiredFormat(names::dns_subdomain)),
        ("spec.paramRef", Rule::Check(validate_param_ref)),
        ("spec.matchResources", Rule::Check(check_match_resources)),
        ("spec.matchResources", Rule::Check(check_mutable_operations)),
    ],
    ..VALIDATING
};

fn param_ref(object: &Value) -> Value {
    let Some(reference) = meta::at(object, &["spec", "paramRef"]) else { return "<unset>".into() };
    let text = |name: &str| meta::text(reference, &[name]);
    match (text("namespace"), text("name")) {
        ("", "") => super::super::columns::selector(reference, &["selector"]),
        ("", name) => format!("*/{name}").into(),
        (namespace, name) => format!("{namespace}/{name}").into(),
    }
}

fn validate_param_ref(reference: &Field, out: &mut Errors) {
    if !reference.is_set() {
        return;
    }
    let (name, selector) = (reference.get("name"), reference.get("selector"));
    validate::optional_format(&name, names::path_segment, out);
    if !name.text().is_empty() && selector.is_set() {
        out.extend(
            [&name, &selector].map(|it| it.forbidden("name and selector are mutually exclusive")),
        );
    } else if name.text().is_empty() && !selector.is_set() {
        out.push(reference.required("one of name or selector must be specified"));
    }
    validate::label_selector(&selector, out);
    let action = reference.get("parameterNotFoundAction");
    validate::one_of(&action, &["Deny", "Allow"], out);
}

fn validate_actions(spec: &Field, out: &mut Errors) {
    const ACTIONS: &[&str] = &["Audit", "Deny", "Warn"];
    let list = spec.get("validationActions");
    if list.is_empty() {
        out.push(list.required("at least one validation action is required"));
    }
    let mut seen = std::collections::HashSet::new();
    for action in list.items() {
        if !ACTIONS.contains(&action.text()) {
            out.push(action.not_supported(ACTIONS));
        }
        if !seen.insert(action.text()) {
            out.push(action.duplicate());
        }
    }
    let has = |name: &str| list.items().any(|action| action.text() == name);
    if has("Deny") && has("Warn") {
        out.push(list.invalid(
            "must not contain both Deny and Warn (repeating the same validation failure \
             information in the API response and headers serves no purpose)",
        ));
    }
}
