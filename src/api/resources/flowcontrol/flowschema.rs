//! The API strategy for FlowSchema.

use serde_json::json;

use crate::api::flow_control::defaults;
use crate::api::resources::columns::{
    AGE, CellSource, condition_status, integer_at, or_placeholder, string_column,
};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::{existing_map_mut, set_default_if_zero};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};

pub(in crate::api::resources) const FLOW_SCHEMA: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(spec) = existing_map_mut(object, &["spec"]) {
            set_default_if_zero(spec, "matchingPrecedence", 1000);
        }
    },
    rules: &[
        ("spec.matchingPrecedence", FieldValidationRule::Range(1, 10_000)),
        (
            "spec.priorityLevelConfiguration.name",
            FieldValidationRule::RequiredFormat(names::validate_dns_subdomain),
        ),
        (
            "spec.distinguisherMethod.type",
            FieldValidationRule::OptionalOneOf(&["ByNamespace", "ByUser"]),
        ),
        ("", FieldValidationRule::Check(validate_reserved_precedence)),
        ("", FieldValidationRule::Check(validate_mandatory)),
        ("spec.rules[]", FieldValidationRule::Check(validate_rule)),
    ],
    generation: true,
    new_status: || Some(json!({})),
    columns: &[
        string_column("PriorityLevel"),
        string_column("MatchingPrecedence"),
        string_column("DistinguisherMethod"),
        AGE,
        string_column("MissingPL"),
    ],
    cells: &[
        CellSource::Text(&["spec", "priorityLevelConfiguration", "name"]),
        CellSource::Computed(|object| integer_at(object, &["spec", "matchingPrecedence"]).into()),
        CellSource::Or(&["spec", "distinguisherMethod", "type"], "<none>"),
        CellSource::Age,
        CellSource::Computed(|object| {
            or_placeholder(condition_status(object, "Dangling"), "?").into()
        }),
    ],
    ..DeclarativeStrategy::DEFAULT
};

const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

fn validate_rule(rule: &Field, out: &mut Errors) {
    let subjects = rule.get("subjects");
    let resources = rule.get("resourceRules");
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
            && verbs.items().any(|verb| !VERBS.contains(&verb.str_or_empty()))
        {
            out.push(verbs.not_supported(VERBS));
        }
    }

    for item in resources.items() {
        validate_wildcard_list(&item.get("apiGroups"), "api groups", out);
        validate_wildcard_list(&item.get("resources"), "resources", out);
        let namespaces = item.get("namespaces");
        if namespaces.is_empty() {
            if !item.get("clusterScope").is_true() {
                out.push(namespaces.required(
                    "resource rules that are not cluster scoped must supply at least one namespace",
                ));
            }
        } else if validate_wildcard_list(&namespaces, "namespaces", out) {
            namespaces
                .items()
                .for_each(|name| validate::string_format(&name, names::validate_dns_label, out));
        }
    }

    for item in others.items() {
        let urls = item.get("nonResourceURLs");
        if validate_wildcard_list(&urls, "non-resource URLs", out) {
            urls.items().for_each(|url| validate::string_format(&url, url_path_errors, out));
        }
    }
}

fn validate_reserved_precedence(root: &Field, out: &mut Errors) {
    let spec = root.get("spec");
    let precedence = spec.get("matchingPrecedence");
    if precedence.as_integer() == Some(1)
        && root.get("metadata").get("name").str_or_empty() != "exempt"
    {
        out.push(
            precedence.invalid("only the schema named 'exempt' may have matchingPrecedence 1"),
        );
    }
}

/// Validates a required list, such as `verbs`, in which `*` may not be combined with other items. Returns
/// whether the list has no `*`.
fn validate_wildcard_list(list: &Field, what: &str, out: &mut Errors) -> bool {
    validate::require_non_empty(list, out);
    let wildcard = list.items().any(|item| item.str_or_empty() == "*");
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
    if !KINDS.contains(&given.str_or_empty()) {
        return out.push(given.not_supported(&KINDS));
    }

    for (kind, member) in KINDS.into_iter().zip(["group", "serviceAccount", "user"]) {
        let field = subject.get(member);
        let name = field.get("name");
        match (given.str_or_empty() == kind, field.is_set()) {
            (false, false) => {}
            (false, true) => out.push(
                field.forbidden(format!("{member} is forbidden when subject kind is not '{kind}'")),
            ),
            (true, false) => out.push(
                field.required(&format!("{member} is required when subject kind is '{kind}'")),
            ),
            (true, true) if kind == "ServiceAccount" => {
                if name.str_or_empty() != "*" {
                    validate::required_format(&name, names::validate_dns_subdomain, out);
                }
                validate::required_format(&field.get("namespace"), names::validate_dns_label, out);
            }
            (true, true) => validate::require_non_empty(&name, out),
        }
    }
}

fn validate_mandatory(root: &Field, out: &mut Errors) {
    super::validate_mandatory_spec(root, &defaults::mandatory_schemas(), out);
}
