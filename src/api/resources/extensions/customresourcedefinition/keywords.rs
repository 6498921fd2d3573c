//! Validates the keywords of each schema node: the supported part of OpenAPI, list and map types.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::rules;
use crate::api::resources::columns::{list, texts};
use crate::api::resources::field::{Errors, Field};
use crate::object::structural::{RESOURCE_FIELDS, TYPES, formats};
use crate::object::{Value, cel};

const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";

/// Root keywords forbidden with the status subresource, because they would couple status to other fields.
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

pub(super) fn check(root: &Field, has_status: bool, out: &mut Errors) {
    if has_status && let Some(word) = NOT_WITH_STATUS.iter().find(|word| is_used(&root.get(word))) {
        let detail =
            "is not allowed at the root of the schema if the status subresource is enabled";
        out.push(root.invalid_as(*word, detail));
    }
    if root.get("nullable").flag() {
        out.push(root.get("nullable").forbidden("nullable cannot be true at the root"));
    }
    for name in RESOURCE_FIELDS {
        each_node(&root.get("properties").key(name), &mut |node| {
            let detail = format!("must not be set in top-level {name}");
            out.extend(node.get("default").is_set().then(|| node.get("default").forbidden(detail)));
        });
    }
    // Cache the checked `pattern` regexes, because generated schemas repeat a few of them hundreds of
    // times.
    let mut patterns = HashMap::new();
    each_node(root, &mut |node| {
        node.entries().for_each(|(keyword, _)| check_keyword(node, keyword, out));
        let pattern = node.get("pattern");
        let text = pattern.text();
        if let Some(detail) = patterns.entry(text).or_insert_with(|| cel::go_regex(text).err()) {
            let detail = format!("must be a valid regular expression, but isn't: {detail}");
            out.push(pattern.invalid(detail));
        }
    });
}

/// Returns the `format` values in a CRD that are not validated.
pub(super) fn unrecognized_formats(definition: &Value) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for version in list(definition, &["spec", "versions"]) {
        each_node(&Field::root(&version["schema"]["openAPIV3Schema"]), &mut |node| match (
            node.get("type").text(),
            node.get("format").text(),
        ) {
            (_, "") | ("integer", "int32" | "int64") | ("number", "float" | "double") => {}
            ("" | "string", name) if formats::find(name).is_some() => {}
            (_, name) => found.extend([name]),
        });
    }
    found
}

fn each_node<'v>(node: &Field<'_, 'v>, visit: &mut dyn FnMut(&Field<'_, 'v>)) {
    if !node.value().is_object() {
        return;
    }
    visit(node);
    node.get("properties").entries().for_each(|(_, property)| each_node(&property, visit));
    each_node(&node.get("additionalProperties"), visit);
    each_node(&node.get("items"), visit);
    each_operand(node, &mut |operand| each_node(operand, visit));
}

/// Visits the schemas in a node's `allOf`, `anyOf`, `oneOf` and `not`.
pub(super) fn each_operand<'v>(node: &Field<'_, 'v>, visit: &mut dyn FnMut(&Field<'_, 'v>)) {
    for operator in ["allOf", "anyOf", "oneOf"] {
        node.get(operator).items().for_each(|operand| visit(&operand));
    }
    if node.get("not").is_set() {
        visit(&node.get("not"));
    }
}

/// Returns whether a schema keyword is set to a value that is neither empty nor false.
pub(super) fn is_used(keyword: &Field) -> bool {
    !keyword.is_empty() && *keyword.value() != false
}

pub(super) fn require_value(field: &Field, expected: &str, condition: &str, out: &mut Errors) {
    if field.text() != expected {
        let detail = format!("must be {expected} {condition}");
        out.push(if field.is_empty() { field.required(&detail) } else { field.invalid(detail) });
    }
}

fn check_keyword(node: &Field, keyword: &str, out: &mut Errors) {
    let field = node.get(keyword);
    let one_of =
        |allowed: &[&str]| (!allowed.contains(&field.text())).then(|| field.not_supported(allowed));
    match keyword {
        "type" if !field.is_empty() => out.extend(one_of(&TYPES)),
        "id" | "$ref" | "$schema" | "additionalItems" | "patternProperties" | "definitions"
        | "dependencies"
            if !field.is_empty() =>
        {
            out.push(field.forbidden(format!("{keyword} is not supported")));
        }
        "uniqueItems" if field.flag() => out.push(field.forbidden(
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        )),
        "items" if field.value().is_array() => {
            out.push(field.forbidden("items must be a schema object and not an array"));
        }
        "additionalProperties" if !field.flag() && !node.get("properties").is_empty() => {
            out.push(field.forbidden("additionalProperties and properties are mutual exclusive"));
        }
        "x-kubernetes-preserve-unknown-fields" if !field.flag() => {
            out.push(field.invalid("must be true or undefined"));
        }
        "x-kubernetes-validations" => {
            field.items().for_each(|rule| rules::check_fields(&rule, node.value(), out));
        }
        MAP_TYPE => {
            require_value(&node.get("type"), "object", &format!("if {keyword} is specified"), out);
            out.extend(one_of(&["atomic", "granular"]));
        }
        LIST_TYPE => {
            require_value(&node.get("type"), "array", &format!("if {keyword} is specified"), out);
            out.extend(one_of(&["atomic", "set", "map"]));
            match field.text() {
                "set" => check_set(&node.get("items"), out),
                "map" => check_map_list(node, out),
                _ => return,
            }
            if node.get("items").get("nullable").flag() {
                let detail = format!("cannot be nullable when {keyword} is {}", field.text());
                out.push(node.get("items").get("nullable").forbidden(detail));
            }
        }
        MAP_KEYS if !field.is_empty() => {
            require_value(&node.get(LIST_TYPE), "map", &format!("if {keyword} is non-empty"), out);
        }
        _ => {}
    }
}

fn check_set(items: &Field, out: &mut Errors) {
    let topology = match items.get("type").text() {
        "array" if items.get(LIST_TYPE).is_set() => items.get(LIST_TYPE),
        "object" => items.get(MAP_TYPE),
        _ => return,
    };
    if topology.text() != "atomic" {
        let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
        out.push(topology.invalid(detail));
    }
}

fn check_map_list(node: &Field, out: &mut Errors) {
    let (keys, items) = (node.get(MAP_KEYS), node.get("items"));
    let because = |what: &str| format!("{what} if {LIST_TYPE} is map");
    if keys.is_empty() {
        out.push(keys.required(&because("must not be empty")));
    }
    if !items.is_set() {
        return out.push(items.required(&because("must have a schema")));
    }
    if items.get("type").text() != "object" {
        return out.push(items.get("type").invalid(because("must be object")));
    }
    let required: HashSet<&str> = texts(items.value(), &["required"]).into_iter().collect();
    let (properties, mut seen) = (items.get("properties"), HashSet::new());
    for name in keys.items().map(|key| key.text()) {
        let key = properties.key(name);
        if !seen.insert(name) {
            out.push(keys.invalid_as(name, "must not contain duplicate entries"));
        }
        if !key.is_set() {
            out.push(keys.invalid_as(name, "entries must all be names of item properties"));
            continue;
        }
        let as_key = |what: &str| format!("this property is in {MAP_KEYS}, so it {what}");
        if matches!(key.get("type").text(), "array" | "object") {
            out.push(key.get("type").invalid(as_key("must be a scalar type")));
        }
        if !required.contains(name) && !key.get("default").is_set() {
            let detail = as_key("must have a default or be a required property");
            out.push(key.get("default").required(&detail));
        }
        if key.get("nullable").flag() {
            out.push(key.get("nullable").forbidden(as_key("cannot be nullable")));
        }
    }
}
