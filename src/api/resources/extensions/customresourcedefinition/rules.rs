//! Validates the parts of a schema that are evaluated: CEL rules and default values.

use crate::api::resources::field::{Errors, Field};
use crate::object::Value;
use crate::object::cel::{self, ValidationRuleField};
use crate::object::structural::{Schema, path};

/// Limits of the estimated CEL cost, per rule and per schema, for the largest possible object.
const RULE_COST_MAX: u64 = 10_000_000;
const SCHEMA_COST_MAX: u64 = 100_000_000;

const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates the fields of an `x-kubernetes-validations` rule without compiling its CEL.
pub(super) fn check_rule_fields(rule: &Field, node: &Value, out: &mut Errors) {
    let expression = rule.get("rule");
    let message = rule.get("message");
    let is_blank = |field: &Field| field.str_or_empty().trim().is_empty();
    let has_lines = |field: &Field| field.str_or_empty().trim().contains(['\n', '\r']);

    if is_blank(&expression) {
        out.push(expression.required("rule is not specified"));
    } else if !message.is_empty() && is_blank(&message) {
        out.push(message.invalid("must be non-empty if specified"));
    } else if has_lines(&message) {
        out.push(message.invalid("must not contain line breaks"));
    } else if has_lines(&expression) && message.is_empty() {
        out.push(message.required("message must be specified if rule contains line breaks"));
    }

    let reason = rule.get("reason");
    if reason.is_set() && !REASONS.contains(&reason.str_or_empty()) {
        out.push(reason.not_supported(&REASONS));
    }

    if let Err(detail) = path::resolve_in_schema(rule.get("fieldPath").str_or_empty(), node) {
        out.push(rule.get("fieldPath").invalid(format!("must be a valid path: {detail}")));
    }
}

pub(super) fn check_defaults(root: &Field, out: &mut Errors) {
    check_nested_defaults(
        root,
        &Schema::compile(root.value()),
        true,
        &mut { cel::COST_BUDGET },
        out,
    );
}

/// Validates the `default` values in a schema node and its children. `prunes` says whether unknown fields
/// are pruned; it is false in embedded object metadata, whose fields the schema need not declare.
fn check_nested_defaults(
    node: &Field,
    schema: &Schema,
    prunes: bool,
    budget: &mut u64,
    out: &mut Errors,
) {
    let default = node.get("default");
    if default.is_set() {
        if prunes && !schema.prune(&mut default.value().clone()).is_empty() {
            out.push(default.invalid("must not have unknown fields"));
        }
        for mut error in schema.validate_default(default.value(), budget) {
            error.field = match error.field.as_str() {
                path::ROOT_FIELD => default.path(),
                below => default.get(below).path(),
            };
            out.push(error);
        }
    }

    if !schema.has_defaults() {
        return;
    }
    if let Some(items) = schema.item_schema() {
        check_nested_defaults(&node.get("items"), items, prunes, budget, out);
    }

    for (name, property) in node.get("properties").entries() {
        let is_metadata =
            name == "metadata" && node.get("x-kubernetes-embedded-resource").is_true();
        if let Some(member) = schema.property_schema(name) {
            check_nested_defaults(&property, member, prunes && !is_metadata, budget, out);
        }
    }
}

/// Compiles every CEL validation rule and checks its estimated cost.
pub(super) fn check_expressions(root: &Field, out: &mut Errors) {
    let mut compiler = CelRuleCompiler { total_cost: 0, out };
    compiler.compile_schema_rules(
        root,
        None,
        SchemaNodeContext { is_root: true, count: Some(1), has_old_value: true },
    );
    let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    compiler.check_cost(root, what, compiler.total_cost, SCHEMA_COST_MAX);
}

#[derive(Clone, Copy)]
struct SchemaNodeContext {
    is_root: bool,
    /// The maximum number of times that this schema node can occur in one custom resource, if the schema
    /// bounds it.
    count: Option<u64>,
    /// Whether CEL rules on this schema node may use `oldSelf`. False inside a list without map keys,
    /// whose old and new items cannot be correlated.
    has_old_value: bool,
}

struct CelRuleCompiler<'a> {
    total_cost: u64,
    out: &'a mut Errors,
}

impl CelRuleCompiler<'_> {
    fn compile_schema_rules(
        &mut self,
        node: &Field,
        mut self_type: Option<cel::Type>,
        at: SchemaNodeContext,
    ) {
        if !node.value().is_object() {
            return;
        }

        for rule in node.get("x-kubernetes-validations").items() {
            self_type = self_type.or_else(|| cel::Type::from_schema(node.value(), at.is_root));
            match &self_type {
                Some(self_type) => self.compile(&rule, self_type, at),
                None => self.out.push(rule.forbidden("a schema without a type cannot have rules")),
            }
        }

        let at = SchemaNodeContext { is_root: false, ..at };
        for (name, property) in node.get("properties").entries() {
            self.compile_schema_rules(
                &property,
                self_type.as_ref().and_then(|of| of.property_type(name)),
                at,
            );
        }

        let is_keyed = node.get("x-kubernetes-list-type").str_or_empty() == "map";
        for (child, bound, is_keyed) in
            [("items", "maxItems", is_keyed), ("additionalProperties", "maxProperties", true)]
        {
            let bound = node.get(bound).as_integer().map(|bound| bound.max(0).unsigned_abs());
            let count = at.count.zip(bound).map(|(count, bound)| count.saturating_mul(bound));
            let at = SchemaNodeContext { count, has_old_value: at.has_old_value && is_keyed, ..at };
            self.compile_schema_rules(
                &node.get(child),
                self_type.as_ref().and_then(cel::Type::element_type),
                at,
            );
        }
    }

    fn compile(&mut self, rule: &Field, self_type: &cel::Type, at: SchemaNodeContext) {
        let optional = rule.get("optionalOldSelf");
        let count = at.count.unwrap_or_else(|| self_type.max_cardinality());

        for (name, expected, count) in [
            ("rule", ValidationRuleField::Bool, count),
            ("messageExpression", ValidationRuleField::String, 1),
        ] {
            let field = rule.get(name);
            if field.is_empty() {
                continue;
            }

            let program = match cel::compile_rule(
                field.str_or_empty(),
                self_type,
                optional.is_true(),
                expected,
                &mut cel::administrator_budget(),
            ) {
                Ok(program) => program,
                Err(detail) => return self.out.push(field.invalid(detail)),
            };

            let cost = program.estimated_cost().saturating_mul(count);
            self.total_cost = self.total_cost.saturating_add(cost);
            self.check_cost(&field, &format!("estimated {name} cost"), cost, RULE_COST_MAX);

            if name == "rule" && program.uses_old_self() && !at.has_old_value {
                let detail = "oldSelf cannot be used on the uncorrelatable portion of the schema";
                self.out.push(field.invalid(detail));
            } else if name == "rule" && !program.uses_old_self() && optional.is_set() {
                self.out.push(optional.invalid("may not be set if oldSelf is not used in rule"));
            }
        }
    }

    fn check_cost(&mut self, field: &Field, what: &str, cost: u64, limit: u64) {
        let factor = match cost as f64 / limit as f64 {
            ..=1.0 => return,
            factor @ ..1.5 => format!("{factor:.6}x"),
            factor @ ..=100.0 => format!("{factor:.1}x"),
            _ => "more than 100x".to_owned(),
        };
        self.out.push(field.forbidden(format!(
            "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding \
             maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
        )));
    }
}
