//! Role and ClusterRole validation.

use crate::api::resources::columns::{CREATED_AT, CellSource};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::names;
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::validate;

pub(in crate::api::resources) const ROLE: DeclarativeStrategy = DeclarativeStrategy {
    name: names::validate_path_segment,
    rules: &[(
        "rules[]",
        FieldValidationRule::Check(|rule, out| validate_policy_rule(rule, true, out)),
    )],
    create_on_update: true,
    columns: &[CREATED_AT],
    cells: &[CellSource::CREATED_AT],
    ..DeclarativeStrategy::DEFAULT
};

pub(in crate::api::resources) const CLUSTER_ROLE: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("rules[]", FieldValidationRule::Check(|rule, out| validate_policy_rule(rule, false, out))),
        ("aggregationRule", FieldValidationRule::Check(validate_aggregation)),
    ],
    ..ROLE
};

fn validate_policy_rule(rule: &Field, namespaced: bool, out: &mut Errors) {
    let verbs = rule.get("verbs");
    let urls = rule.get("nonResourceURLs");
    let groups = rule.get("apiGroups");
    let resources = rule.get("resources");

    if verbs.is_empty() {
        out.push(verbs.required("verbs must contain at least one value"));
    }

    if !urls.is_empty() {
        if namespaced {
            out.push(urls.invalid("namespaced rules cannot apply to non-resource URLs"));
        }
        if !(groups.is_empty() && resources.is_empty() && rule.get("resourceNames").is_empty()) {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            out.push(urls.invalid(detail));
        }
        return;
    }

    if groups.is_empty() {
        out.push(groups.required("resource rules must supply at least one api group"));
    }
    if resources.is_empty() {
        out.push(resources.required("resource rules must supply at least one resource"));
    }
}

fn validate_aggregation(rule: &Field, out: &mut Errors) {
    let selectors = rule.get("clusterRoleSelectors");
    if rule.is_set() && selectors.is_empty() {
        let detail = "at least one clusterRoleSelector required if aggregationRule is non-nil";
        out.push(selectors.required(detail));
    }
    for selector in selectors.items() {
        validate::label_selector(&selector, out);
        if validate::parse_selector(&selector).is_none() {
            out.push(selector.invalid("invalid label selector"));
        }
    }
}
