//! The admissionregistration.k8s.io group.

pub(super) mod policy;
pub(super) mod policybinding;
pub(super) mod webhook;

use std::collections::HashSet;

use serde_json::json;

use super::field::{Errors, Field};
use super::defaulting::{fill, list_mut};
use super::validate;
use crate::object::{Map, Value};

/// Defaults of what an object matches, in a webhook or a policy.
fn default_match(map: &mut Map) {
    fill(map, "matchPolicy", "Equivalent");
    fill(map, "namespaceSelector", json!({}));
    fill(map, "objectSelector", json!({}));
    for list in ["rules", "resourceRules", "excludeResourceRules"] {
        for rule in list_mut(map, list).filter_map(Value::as_object_mut) {
            fill(rule, "scope", "*");
        }
    }
}

/// What an object matches: policy, selectors.
fn check_match(of: &Field, out: &mut Errors) {
    validate::optional_one_of(&of.get("matchPolicy"), &["Equivalent", "Exact"], out);
    validate::label_selector(&of.get("namespaceSelector"), out);
    validate::label_selector(&of.get("objectSelector"), out);
}

/// Resources and operations.
fn check_rule(rule: &Field, out: &mut Errors) {
    const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
    let starred = |list: &Field| list.items().any(|item| item.text() == "*");
    let operations = rule.get("operations");
    validate::required(&operations, out);
    if operations.len() > 1 && starred(&operations) {
        out.push(operations.invalid("if '*' is present, must not specify other operations"));
    }
    operations.items().for_each(|operation| {
        validate::optional_one_of(&operation, OPERATIONS, out);
    });
    for (name, what) in [("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let list = rule.get(name);
        validate::required(&list, out);
        if list.len() > 1 && starred(&list) {
            out.push(list.invalid(format!("if '*' is present, must not specify other {what}")));
        }
    }
    rule.get("apiVersions").items().for_each(|version| validate::required(&version, out));
    check_resources(&rule.get("resources"), out);
    validate::optional_one_of(&rule.get("scope"), &["*", "Cluster", "Namespaced"], out);
}

/// A wildcard may not be followed by what it covers.
fn check_resources(resources: &Field, out: &mut Errors) {
    validate::required(resources, out);
    let mut seen = HashSet::new();
    let mut has_named_resource = false;
    for item in resources.items() {
        let text = item.text();
        validate::required(&item, out);
        if let Some((resource, subresource)) = text.split_once('/') {
            for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                if seen.contains(wildcard.as_str()) {
                    let why = format!("if '{wildcard}' is present, must not specify {text}");
                    out.push(item.invalid(why));
                }
            }
        } else if !text.is_empty() {
            has_named_resource = text != "*";
        }
        seen.insert(text);
    }
    if resources.len() > 1 && seen.contains("*/*") {
        out.push(resources.invalid("if '*/*' is present, must not specify other resources"));
    }
    if has_named_resource && seen.contains("*") {
        let why = "if '*' is present, must not specify other resources without subresources";
        out.push(resources.invalid(why));
    }
}
