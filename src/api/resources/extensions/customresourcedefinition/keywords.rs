//! Validates the keywords of each schema node: the supported part of OpenAPI, list and map types.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::rules;
use crate::api::resources::columns::{list_at, strings_at};
use crate::api::resources::field::{Errors, Field};
use crate::object::structural::{RESOURCE_FIELDS, TYPES, formats};
use crate::object::{Value, cel};

const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";

/// Keywords forbidden at the root of a CRD schema if the status subresource is enabled, because they
/// would make the validity of `status` depend on other fields.
const NOT_WITH_STATUS: [&str; 9] = [
    "allOf",
    "anyOf",
    "default",
    "enum",
    "maxProperties",
    "minProperties",
    "not",
    "oneOf",
    MAP_TYPE,
];

pub(super) fn validate_schema_keywords(root: &Field, has_status: bool, out: &mut Errors) {
    if has_status
        && let Some(word) = NOT_WITH_STATUS.iter().find(|word| is_keyword_set(&root.get(word)))
    {
        let detail =
            "is not allowed at the root of the schema if the status subresource is enabled";
        out.push(root.invalid_with_value(*word, detail));
    }
    if root.get("nullable").is_true() {
        out.push(root.get("nullable").forbidden("nullable cannot be true at the root"));
    }

    for name in RESOURCE_FIELDS {
        for_each_schema_node(&root.get("properties").map_entry(name), &mut |node| {
            let detail = format!("must not be set in top-level {name}");
            out.extend(node.get("default").is_set().then(|| node.get("default").forbidden(detail)));
        });
    }

    // Cache the checked `pattern` regexes, because generated schemas repeat a few of them hundreds of
    // times.
    let mut patterns = HashMap::new();
    for_each_schema_node(root, &mut |node| {
        node.entries().for_each(|(keyword, _)| check_keyword(node, keyword, out));
        let pattern = node.get("pattern");
        let text = pattern.str_or_empty();
        let check = || cel::compile_go_regex(text, &mut cel::administrator_budget()).err();
        if let Some(detail) = patterns.entry(text).or_insert_with(check) {
            let detail = format!("must be a valid regular expression, but isn't: {detail}");
            out.push(pattern.invalid(detail));
        }
    });
}

/// Returns the `format` values in a CRD's schemas that the server does not recognize and so does not
/// enforce.
pub(super) fn unrecognized_formats(definition: &Value) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for version in list_at(definition, &["spec", "versions"]) {
        for_each_schema_node(
            &Field::root(&version["schema"]["openAPIV3Schema"]),
            &mut |node| match (node.get("type").str_or_empty(), node.get("format").str_or_empty()) {
                (_, "") | ("integer", "int32" | "int64") | ("number", "float" | "double") => {}
                ("" | "string", name) if formats::validator_for_format(name).is_some() => {}
                (_, name) => found.extend([name]),
            },
        );
    }
    found
}

fn for_each_schema_node<'v>(node: &Field<'_, 'v>, visit: &mut dyn FnMut(&Field<'_, 'v>)) {
    if !node.value().is_object() {
        return;
    }
    visit(node);
    node.get("properties")
        .entries()
        .for_each(|(_, property)| for_each_schema_node(&property, visit));
    for_each_schema_node(&node.get("additionalProperties"), visit);
    for_each_schema_node(&node.get("items"), visit);
    for_each_logical_subschema(node, &mut |operand| for_each_schema_node(operand, visit));
}

/// Visits the schemas in a node's `allOf`, `anyOf`, `oneOf` and `not`.
pub(super) fn for_each_logical_subschema<'v>(
    node: &Field<'_, 'v>,
    visit: &mut dyn FnMut(&Field<'_, 'v>),
) {
    for operator in ["allOf", "anyOf", "oneOf"] {
        node.get(operator).items().for_each(|operand| visit(&operand));
    }
    if node.get("not").is_set() {
        visit(&node.get("not"));
    }
}

/// Returns whether a schema keyword is set to a value that is neither empty nor false.
pub(super) fn is_keyword_set(keyword: &Field) -> bool {
    !keyword.is_empty() && *keyword.value() != false
}

pub(super) fn require_value(field: &Field, expected: &str, condition: &str, out: &mut Errors) {
    if field.str_or_empty() != expected {
        let detail = format!("must be {expected} {condition}");
        out.push(if field.is_empty() { field.required(&detail) } else { field.invalid(detail) });
    }
}

fn check_keyword(node: &Field, keyword: &str, out: &mut Errors) {
    let field = node.get(keyword);
    let one_of = |allowed: &[&str]| {
        (!allowed.contains(&field.str_or_empty())).then(|| field.not_supported(allowed))
    };

    match keyword {
        "type" if !field.is_empty() => out.extend(one_of(&TYPES)),
        "id" | "$ref" | "$schema" | "additionalItems" | "patternProperties" | "definitions"
        | "dependencies"
            if !field.is_empty() =>
        {
            out.push(field.forbidden(format!("{keyword} is not supported")));
        }
        "uniqueItems" if field.is_true() => out.push(field.forbidden(
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        )),
        "items" if field.value().is_array() => {
            out.push(field.forbidden("items must be a schema object and not an array"));
        }
        "additionalProperties" if !field.is_true() && !node.get("properties").is_empty() => {
            out.push(field.forbidden("additionalProperties and properties are mutual exclusive"));
        }
        "x-kubernetes-preserve-unknown-fields" if !field.is_true() => {
            out.push(field.invalid("must be true or undefined"));
        }
        "x-kubernetes-validations" => {
            field.items().for_each(|rule| rules::check_rule_fields(&rule, node.value(), out));
        }
        MAP_TYPE => {
            require_value(&node.get("type"), "object", &format!("if {keyword} is specified"), out);
            out.extend(one_of(&["atomic", "granular"]));
        }
        LIST_TYPE => {
            require_value(&node.get("type"), "array", &format!("if {keyword} is specified"), out);
            out.extend(one_of(&["atomic", "set", "map"]));
            match field.str_or_empty() {
                "set" => check_set_items_atomic(&node.get("items"), out),
                "map" => check_map_list(node, out),
                _ => return,
            }

            if node.get("items").get("nullable").is_true() {
                let detail =
                    format!("cannot be nullable when {keyword} is {}", field.str_or_empty());
                out.push(node.get("items").get("nullable").forbidden(detail));
            }
        }
        MAP_KEYS if !field.is_empty() => {
            require_value(&node.get(LIST_TYPE), "map", &format!("if {keyword} is non-empty"), out);
        }
        _ => {}
    }
}

fn check_set_items_atomic(items: &Field, out: &mut Errors) {
    let topology = match items.get("type").str_or_empty() {
        "array" if items.get(LIST_TYPE).is_set() => items.get(LIST_TYPE),
        "object" => items.get(MAP_TYPE),
        _ => return,
    };
    if topology.str_or_empty() != "atomic" {
        let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
        out.push(topology.invalid(detail));
    }
}

fn check_map_list(node: &Field, out: &mut Errors) {
    let keys = node.get(MAP_KEYS);
    let items = node.get("items");
    let because = |what: &str| format!("{what} if {LIST_TYPE} is map");
    if keys.is_empty() {
        out.push(keys.required(&because("must not be empty")));
    }
    if !items.is_set() {
        return out.push(items.required(&because("must have a schema")));
    }
    if items.get("type").str_or_empty() != "object" {
        return out.push(items.get("type").invalid(because("must be object")));
    }

    let required: HashSet<&str> = strings_at(items.value(), &["required"]).into_iter().collect();
    let properties = items.get("properties");
    let mut seen = HashSet::new();
    for name in keys.items().map(|key| key.str_or_empty()) {
        let key = properties.map_entry(name);
        if !seen.insert(name) {
            out.push(keys.invalid_with_value(name, "must not contain duplicate entries"));
        }
        if !key.is_set() {
            out.push(keys.invalid_with_value(name, "entries must all be names of item properties"));
            continue;
        }

        let as_key = |what: &str| format!("this property is in {MAP_KEYS}, so it {what}");
        if matches!(key.get("type").str_or_empty(), "array" | "object") {
            out.push(key.get("type").invalid(as_key("must be a scalar type")));
        }
        if !required.contains(name) && !key.get("default").is_set() {
            let detail = as_key("must have a default or be a required property");
            out.push(key.get("default").required(&detail));
        }
        if key.get("nullable").is_true() {
            out.push(key.get("nullable").forbidden(as_key("cannot be nullable")));
        }
    }
}
