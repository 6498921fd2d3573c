//! Validates a CRD's names, versions, subresources, printer columns and conversion.

use std::collections::HashSet;

use super::{keywords, rules, structure};
use crate::api::resources::admissionregistration::webhook;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::Value;
use crate::object::structural::path;

const SELECTABLE_FIELDS_MAX: usize = 8;

pub(super) fn validate_crd_spec(object: &Value, out: &mut Errors) {
    let root = Field::root(object);
    let spec = root.get("spec");
    let group = spec.get("group");
    if group.is_empty() {
        out.push(group.required(""));
    } else if let Some(detail) =
        names::first_validation_error(names::validate_dns_subdomain, group.str_or_empty())
    {
        out.push(group.invalid(detail));
    } else if !group.str_or_empty().contains('.') {
        out.push(group.invalid("should be a domain with at least one dot"));
    }

    validate::require_one_of(&spec.get("scope"), &["Cluster", "Namespaced"], out);
    for name in ["plural", "singular", "kind", "listKind"] {
        validate::require_non_empty(&spec.get("names").get(name), out);
    }
    check_names(&spec.get("names"), out);

    check_versions(&spec, out);
    check_stored_versions(&root.get("status").get("storedVersions"), &spec.get("versions"), out);
    check_conversion(&spec.get("conversion"), out);
    if spec.get("preserveUnknownFields").is_true() {
        out.push(spec.get("preserveUnknownFields").invalid(
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
             spec.versions[*].schema instead",
        ));
    }

    check_per_version(&spec, "schema", "validation", |schema, version| {
        let has_status = version["subresources"]["status"].is_object();
        check_schema(&schema.get("openAPIV3Schema"), has_status, out);
    });
    check_per_version(&spec, "subresources", "subresources", |of, _| {
        check_scale(&of.get("scale"), out)
    });
    check_per_version(
        &spec,
        "additionalPrinterColumns",
        "additionalPrinterColumns",
        |columns, _| {
            columns.items().for_each(|column| check_printer_column(&column, out));
        },
    );
    check_per_version(&spec, "selectableFields", "selectableFields", |fields, version| {
        check_selectable_fields(fields, &version["schema"]["openAPIV3Schema"], out);
    });
}

/// Validates a per-version CRD field, such as the schema. If all versions have the same value, it is
/// validated once and errors are reported under `spec.{shared_name}`, as upstream.
fn check_per_version(
    spec: &Field,
    name: &str,
    shared_name: &str,
    mut check: impl FnMut(&Field, &Value),
) {
    let versions = spec.get("versions");
    let first = &versions.value()[0];
    if versions.items().all(|version| version.value()[name] == first[name]) {
        check(&spec.named_child(shared_name, &first[name]), first);
    } else {
        versions.items().for_each(|version| check(&version.get(name), version.value()));
    }
}

fn check_schema(schema: &Field, has_status: bool, out: &mut Errors) {
    if !schema.is_set() {
        return;
    }
    let before = out.len();
    structure::validate_structural_schema(schema, out);
    keywords::validate_schema_keywords(schema, has_status, out);

    // Defaults and rules can only be evaluated against a valid schema.
    if out.len() == before {
        rules::check_defaults(schema, out);
    }
    if out.len() == before {
        rules::check_expressions(schema, out);
    }
}

fn check_dns_label(field: &Field, out: &mut Errors) {
    let errors = names::dns_1035_label(field.str_or_empty());
    if !errors.is_empty() {
        out.push(field.invalid_with_value(field.str_or_empty(), errors.join(",")));
    }
}

pub(super) fn check_names(of: &Field, out: &mut Errors) {
    for field in [of.get("plural"), of.get("singular")].iter().filter(|item| !item.is_empty()) {
        check_dns_label(field, out);
    }

    let kind = of.get("kind");
    let list_kind = of.get("listKind");
    for field in [kind, list_kind].iter().filter(|item| !item.is_empty()) {
        if let Some(detail) = names::first_validation_error(
            names::dns_1035_label,
            &field.str_or_empty().to_lowercase(),
        ) {
            let detail = format!("may have mixed case, but should otherwise match: {detail}");
            out.push(field.invalid(detail));
        }
    }
    if !kind.is_empty() && kind.str_or_empty() == list_kind.str_or_empty() {
        out.push(list_kind.invalid("kind and listKind may not be the same"));
    }

    for list in ["shortNames", "categories"] {
        of.get(list).items().for_each(|name| check_dns_label(&name, out));
    }
}

fn check_versions(spec: &Field, out: &mut Errors) {
    let versions = spec.get("versions");
    for version in versions.items() {
        check_dns_label(&version.get("name"), out);
        if !version.get("schema").get("openAPIV3Schema").is_set() {
            out.push(version.get("schema").get("openAPIV3Schema").required(""));
        }

        let warning = version.get("deprecationWarning");
        let is_valid =
            |text: &str| (1..=256).contains(&text.len()) && !text.contains(char::is_control);
        if warning.is_set() && !version.get("deprecated").is_true() {
            out.push(warning.invalid("can only be set for deprecated versions"));
        } else if warning.is_set() && !is_valid(warning.str_or_empty()) {
            out.push(warning.invalid("must be 1 to 256 printable characters"));
        }
    }

    let all: Vec<&str> =
        versions.items().map(|version| version.get("name").str_or_empty()).collect();
    if all.iter().collect::<HashSet<_>>().len() < all.len() {
        out.push(versions.invalid_with_value(all.clone(), "must contain unique version names"));
    }
    if versions.items().filter(|version| version.get("storage").is_true()).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        out.push(versions.invalid_with_value(all, detail));
    }

    let first = spec.named_child("version", &versions.value()[0]["name"]);
    if !first.is_empty() {
        check_dns_label(&first, out);
    }
}

fn check_stored_versions(stored: &Field, versions: &Field, out: &mut Errors) {
    if stored.is_empty() {
        return out.push(stored.invalid("must have at least one stored version"));
    }

    let names: HashSet<&str> = stored.items().map(|item| item.str_or_empty()).collect();
    let storage = versions.items().filter(|item| item.get("storage").is_true());
    if let Some(name) =
        storage.map(|item| item.get("name").str_or_empty()).find(|item| !names.contains(item))
    {
        out.push(stored.invalid(format!("must have the storage version {name}")));
    }

    let defined: HashSet<&str> =
        versions.items().map(|item| item.get("name").str_or_empty()).collect();
    for version in stored.items().filter(|item| !defined.contains(item.str_or_empty())) {
        out.push(version.invalid(
            "missing from spec.versions; it was a storage version, and must remain until its \
             objects are migrated and it is removed from status.storedVersions",
        ));
    }
}

fn check_conversion(conversion: &Field, out: &mut Errors) {
    let strategy = conversion.get("strategy");
    validate::require_one_of(&strategy, &["None", "Webhook"], out);

    let hook = &conversion.value()["webhook"];
    let client = conversion.named_child("webhookClientConfig", &hook["clientConfig"]);
    let versions =
        conversion.named_child("conversionReviewVersions", &hook["conversionReviewVersions"]);

    if strategy.str_or_empty() != "Webhook" {
        let detail = "should not be set when strategy is not set to Webhook";
        out.extend(client.is_set().then(|| client.forbidden(detail)));
        out.extend((!versions.is_empty()).then(|| versions.forbidden(detail)));
        return;
    }

    if client.is_set() {
        webhook::validate_client_config(&client, out);
    } else {
        out.push(client.required("required when strategy is set to Webhook"));
    }
    webhook::validate_review_versions(&versions, out);
}

fn check_scale(scale: &Field, out: &mut Errors) {
    if !scale.is_set() {
        return;
    }

    for (name, parents) in [
        ("specReplicasPath", &[".spec"][..]),
        ("statusReplicasPath", &[".status"]),
        ("labelSelectorPath", &[".spec", ".status"]),
    ] {
        let path = scale.get(name);
        if path.is_empty() {
            out.extend((name != "labelSelectorPath").then(|| path.required("")));
        } else if !parents
            .iter()
            .any(|parent| path.str_or_empty().starts_with(&format!("{parent}.")))
        {
            out.push(path.invalid(format!("should be a json path under {}", parents.join(" or "))));
        }
    }
}

fn check_printer_column(column: &Field, out: &mut Errors) {
    let path = column.named_child("JSONPath", &column.value()["jsonPath"]);
    for field in [column.get("name"), column.get("type"), path] {
        validate::require_non_empty(&field, out);
    }
    for (field, allowed) in [
        (column.get("type"), "boolean,date,integer,number,string"),
        (column.get("format"), "byte,date,date-time,double,float,int32,int64,password"),
    ] {
        if !field.is_empty() && !allowed.split(',').any(|name| name == field.str_or_empty()) {
            out.push(field.invalid(format!("must be one of {allowed}")));
        }
    }
    if !path.is_empty() && !path.str_or_empty().starts_with('.') {
        out.push(path.invalid("must be a simple json path starting with ."));
    }
}

fn check_selectable_fields(fields: &Field, schema: &Value, out: &mut Errors) {
    let mut seen = HashSet::new();
    for item in fields.items() {
        let field = item.get("jsonPath");
        let is_scalar =
            |of: &Value| matches!(of["type"].as_str(), Some("string" | "boolean" | "integer"));
        out.push(match path::resolve_in_schema(field.str_or_empty(), schema) {
            _ if field.is_empty() => field.required(""),
            _ if field.str_or_empty().contains('[') => {
                field.invalid("array notation is not allowed")
            }
            Err(detail) => field.invalid(format!("is an invalid path: {detail}")),
            Ok(_) if field.str_or_empty().starts_with(".metadata.") => {
                field.invalid("must not point to fields in metadata")
            }
            Ok((_, target)) if !is_scalar(target) => {
                field.invalid("must point to a field of type string, boolean or integer")
            }
            Ok(_) if !seen.insert(field.str_or_empty()) => field.duplicate(),
            Ok(_) => continue,
        });
    }

    if seen.len() > SELECTABLE_FIELDS_MAX {
        out.push(fields.too_many(SELECTABLE_FIELDS_MAX));
    }
}
