//! The API strategy for FlowSchema.

use serde_json::json;

use super::super::columns::{AGE, Cell, col, condition, number, or};
use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::{child_mut, set_default_if_zero};
use super::super::field::{Errors, Field};
use super::super::rules::Rule;
use super::super::{names, validate};

pub(in super::super) const FLOW_SCHEMA: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(spec) = child_mut(object, &["spec"]) {
            set_default_if_zero(spec, "matchingPrecedence", 1000);
        }
    },
    rules: &[
        ("spec.matchingPrecedence", Rule::Range(1, 10_000)),
        ("spec.priorityLevelConfiguration.name", Rule::RequiredFormat(names::dns_subdomain)),
        ("spec.distinguisherMethod.type", Rule::OptionalOneOf(&["ByNamespace", "ByUser"])),
        ("", Rule::Check(validate_reserved_precedence)),
        ("spec.rules[]", Rule::Check(validate_rule)),
    ],
    generation: true,
    new_status: || Some(json!({})),
    columns: &[
        col("PriorityLevel"),
        col("MatchingPrecedence"),
        col("DistinguisherMethod"),
        AGE,
        col("MissingPL"),
    ],
    cells: &[
        Cell::Text(&["spec", "priorityLevelConfiguration", "name"]),
        Cell::Computed(|object| number(object, &["spec", "matchingPrecedence"]).into()),
        Cell::Or(&["spec", "distinguisherMethod", "type"], "<none>"),
        Cell::Age,
        Cell::Computed(|object| or(condition(object, "Dangling"), "?").into()),
    ],
    ..DeclarativeStrategy::DEFAULT
};

const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

fn validate_rule(rule: &Field, out: &mut Errors) {
    let (subjects, resources) = (rule.get("subjects"), rule.get("resourceRules"));
    let others = rule.get("nonResourceRules");
    if subjects.is_empty() {
        out.push(subjects.required("subjects must contain at least one value"));
    }
    subjects.items().for_each(|item| validate_subject(&item, out));
    if resources.is_empty() && others.is_empty() {
        out.push(
            rule.required("at least one of resourceRules and nonResourceRules has to be non-empty"),
        );
    }
    for item in resources.items().chain(others.items()) {
        let verbs = item.get("verbs");
        if validate_wildcard_list(&verbs, "verbs", out)
            && verbs.items().any(|verb| !VERBS.contains(&verb.text()))
        {
            out.push(verbs.not_supported(VERBS));
        }
    }
    for item in resources.items() {
        validate_wildcard_list(&item.get("apiGroups"), "api groups", out);
        validate_wildcard_list(&item.get("resources"), "resources", out);
        let namespaces = item.get("namespaces");
        if namespaces.is_empty() {
            if !item.get("clusterScope").flag() {
                out.push(namespaces.required(
                    "resource rules that are not cluster scoped must supply at least one namespace",
                ));
            }
        } else if validate_wildcard_list(&namespaces, "namespaces", out) {
            namespaces.items().for_each(|name| validate::format(&name, names::dns_label, out));
        }
    }
    for item in others.items() {
        let urls = item.get("nonResourceURLs");
        if validate_wildcard_list(&urls, "non-resource URLs", out) {
            urls.items().for_each(|url| validate::format(&url, url_path_errors, out));
        }
    }
}

fn validate_reserved_precedence(root: &Field, out: &mut Errors) {
    let spec = root.get("spec");
    let precedence = spec.get("matchingPrecedence");
    if precedence.int() == Some(1) && root.get("metadata").get("name").text() != "exempt" {
        out.push(
            precedence.invalid("only the schema named 'exempt' may have matchingPrecedence 1"),
        );
    }
}

/// Validates a required list in which `*` must be the only item. Returns whether it has no `*`.
fn validate_wildcard_list(list: &Field, what: &str, out: &mut Errors) -> bool {
    validate::required(list, out);
    let wildcard = list.items().any(|item| item.text() == "*");
    if wildcard && list.len() > 1 {
        out.push(list.invalid(format!("if '*' is present, must not specify other {what}")));
    }
    !wildcard
}

fn url_path_errors(path: &str) -> Vec<String> {
    let rules = [
        (!path.starts_with('/'), "must start with slash"),
        (path.contains(' '), "must not contain white-space"),
        (path.contains("//"), "must not contain double slash"),
        (
            path.strip_suffix("/*").unwrap_or(path).contains('*'),
            "wildcard can only do suffix matching",
        ),
    ];
    Vec::from_iter(
        rules.into_iter().find(|(broken, _)| *broken).map(|(_, detail)| detail.to_owned()),
    )
}

fn validate_subject(subject: &Field, out: &mut Errors) {
    const KINDS: [&str; 3] = ["Group", "ServiceAccount", "User"];
    let given = subject.get("kind");
    if !KINDS.contains(&given.text()) {
        return out.push(given.not_supported(&KINDS));
    }
    for (kind, member) in KINDS.into_iter().zip(["group", "serviceAccount", "user"]) {
        let field = subject.get(member);
        let name = field.get("name");
        match (given.text() == kind, field.is_set()) {
            (false, false) => {}
            (false, true) => out.push(
                field.forbidden(format!("{member} is forbidden when subject kind is not '{kind}'")),
            ),
            (true, false) => out.push(
                field.required(&format!("{member} is required when subject kind is '{kind}'")),
            ),
            (true, true) if kind == "ServiceAccount" => {
                if name.text() != "*" {
                    validate::required_format(&name, names::dns_subdomain, out);
                }
                validate::required_format(&field.get("namespace"), names::dns_label, out);
            }
            (true, true) => validate::required(&name, out),
        }
    }
}
