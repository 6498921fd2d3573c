//! Checks that a CRD schema is structural: every field has a type outside `allOf`, `anyOf`, `oneOf` and
//! `not`.

use serde_json::json;

use super::keywords::{each_operand, is_used, require_value};
use crate::api::resources::field::{Errors, Field};

const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

pub(super) fn check(root: &Field, out: &mut Errors) {
    check_node(root, "at the root", out);
    if !matches!(root.get("type").text(), "" | "object") {
        out.push(root.get("type").invalid("must be object at the root"));
    }
    check_resource(root, "at the root", out);
    let properties = root.get("properties");
    let metadata = properties.key("metadata");
    let restricts = metadata.entries().any(|(keyword, value)| match keyword {
        "type" | "default" | "example" | "externalDocs" => false,
        "properties" => value.entries().any(|(name, _)| name != "name" && name != "generateName"),
        _ => is_used(&value),
    });
    if restricts {
        out.push(metadata.forbidden(
            "must not specify anything other than name and generateName, but metadata is \
             implicitly specified",
        ));
    }
    each_operand(root, &mut |operand| check_declared(operand, root, out));
}

fn check_node(node: &Field, position: &str, out: &mut Errors) {
    let (kind, items) = (node.get("type"), node.get("items"));
    if items.value().is_object() {
        check_node(&items, "for specified array items", out);
    } else if kind.text() == "array" && !items.is_set() {
        out.push(items.required("must be specified"));
    }
    let (properties, additional) = (node.get("properties"), node.get("additionalProperties"));
    let members = properties.entries().map(|(_, member)| member);
    for member in members.chain(additional.value().is_object().then_some(additional)) {
        check_node(&member, "for specified object fields", out);
    }
    if node.get(INT_OR_STRING).flag() {
        for flag in [node.get(PRESERVE), node.get(EMBEDDED)].iter().filter(|item| item.flag()) {
            out.push(flag.invalid(format!("must be false if {INT_OR_STRING} is true")));
        }
    }
    if node.get(EMBEDDED).flag() {
        let condition = format!("if {EMBEDDED} is true");
        require_value(&kind, "object", &condition, out);
        check_resource(node, &condition, out);
        if properties.is_empty() && !node.get(PRESERVE).flag() {
            let detail = format!("must not be empty {condition} without {PRESERVE}");
            out.push(properties.required(&detail));
        }
    } else if kind.is_empty() && !node.get(INT_OR_STRING).flag() && !node.get(PRESERVE).flag() {
        out.push(kind.required(&format!("must not be empty {position}")));
    }
    check_operands(node, out);
}

fn check_resource(node: &Field, condition: &str, out: &mut Errors) {
    let (properties, additional) = (node.get("properties"), node.get("additionalProperties"));
    if additional.is_set() {
        out.push(additional.forbidden(format!("must not be used {condition}")));
    }
    for (name, expected) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
        let property = properties.key(name);
        let kind = property.get("type");
        if property.is_set() && kind.text() != expected {
            out.push(kind.invalid_as(kind.text(), format!("must be {expected}")));
        }
    }
}

fn check_operands(node: &Field, out: &mut Errors) {
    // A subschema of `anyOf` or `allOf` may have a type only in the int-or-string pattern.
    let any_of = node.get("anyOf");
    let is_int_or_string =
        any_of.len() == 2 && *any_of.value() == json!([{"type": "integer"}, {"type": "string"}]);
    each_operand(node, &mut |operand| {
        if !(is_int_or_string && any_of.items().any(|item| item.value() == operand.value())) {
            check_only_constraints(operand, out);
        }
    });
}

fn check_only_constraints(node: &Field, out: &mut Errors) {
    for (keyword, value) in node.entries() {
        let allowed = match keyword {
            "default" | "additionalProperties" => !value.is_set(),
            "type" | "title" | "description" | "nullable" => !is_used(&value),
            _ => !keyword.starts_with("x-kubernetes-") || !is_used(&value),
        };
        if !allowed {
            out.push(node.get(keyword).forbidden("must be empty to be structural"));
        }
    }
    for (name, property) in node.get("properties").entries() {
        if name == "metadata" {
            out.push(property.forbidden("must not be specified in a nested context"));
        }
        check_only_constraints(&property, out);
    }
    if node.get("items").is_set() {
        check_only_constraints(&node.get("items"), out);
    }
    check_operands(node, out);
}

/// Every field named inside `allOf`, `anyOf`, `oneOf` or `not` must also be declared outside of it.
fn check_declared(operand: &Field, declared: &Field, out: &mut Errors) {
    if !declared.is_set() {
        return out
            .push(declared.required(&format!("because it is defined in {}", operand.path())));
    }
    each_operand(operand, &mut |inner| check_declared(inner, declared, out));
    for (name, property) in operand.get("properties").entries() {
        check_declared(&property, &declared.get("properties").key(name), out);
    }
    if operand.get("items").is_set() {
        check_declared(&operand.get("items"), &declared.get("items"), out);
    }
}
