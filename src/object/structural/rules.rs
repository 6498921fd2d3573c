//! Evaluates `x-kubernetes-validations`, the CEL rules of a schema.

use std::ops::ControlFlow;
use std::sync::OnceLock;

use super::Schema;
use super::path::{self, Path, ROOT_FIELD};
use super::validate::{ERRORS_MAX, OldItems, is_unchanged};
use crate::object::cel::{self, EvalError, Program, ValidationRuleField};
use crate::object::status::{ErrorType, FieldError};
use crate::object::{Value, meta};

/// Maximum length of a `messageExpression` result. The rule's static `message` replaces a longer one.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;

pub(super) struct Rule {
    expression: Box<str>,
    message: Box<str>,
    message_expression: Box<str>,
    reason: ErrorType,
    /// The rule's `fieldPath`: the field that a failure is reported on, relative to the rule's schema
    /// node.
    field_path: Box<str>,
    optional_old_self: bool,
    self_type: Option<cel::Type>,
    program: OnceLock<Result<Box<Program>, String>>,
    message_program: OnceLock<Option<Box<Program>>>,
}

impl Rule {
    pub(super) fn new(source: &Value, node: &Value, self_type: Option<cel::Type>) -> Self {
        let text = |name| meta::text(source, &[name]).trim();
        let field_path = path::resolve_in_schema(text("fieldPath"), node).map(|(shown, _)| shown);
        Self {
            expression: text("rule").into(),
            message: text("message").into(),
            message_expression: text("messageExpression").into(),
            reason: match text("reason") {
                "FieldValueForbidden" => ErrorType::Forbidden,
                "FieldValueRequired" => ErrorType::Required,
                "FieldValueDuplicate" => ErrorType::Duplicate,
                _ => ErrorType::Invalid,
            },
            field_path: field_path.unwrap_or_default().into(),
            optional_old_self: source["optionalOldSelf"] == true,
            self_type,
            program: OnceLock::new(),
            message_program: OnceLock::new(),
        }
    }

    fn compile(
        &self,
        expression: &str,
        expected: ValidationRuleField,
    ) -> Result<Box<Program>, String> {
        let self_type = self.self_type.as_ref().ok_or("the schema does not support rules")?;
        let mut charge = cel::administrator_budget();
        cel::compile_rule(expression, self_type, self.optional_old_self, expected, &mut charge)
            .map(Box::new)
    }

    /// Builds the validation error for a value that fails this CEL rule.
    fn violation_error(&self, at: NewAndOld<'_>, path: &Path<'_>, budget: &mut u64) -> FieldError {
        let compile = || self.compile(&self.message_expression, ValidationRuleField::String).ok();
        let program = self.message_program.get_or_init(compile).as_ref();
        let computed = program.and_then(|one| one.eval_message(at.new, at.old, budget).ok());

        let is_usable =
            |text: &&str| (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n');
        let detail = match computed.as_deref().map(str::trim).filter(is_usable) {
            _ if self.reason == ErrorType::Duplicate => String::new(),
            Some(message) => message.to_owned(),
            None if self.message.is_empty() => format!("failed rule: {}", self.expression),
            None => self.message.to_string(),
        };

        let field = match &*self.field_path {
            "" => path.to_field_path(),
            relative => Path::Field(path, relative).to_field_path(),
        };
        if self.reason == ErrorType::Invalid && (at.new.is_object() || at.new.is_array()) {
            return FieldError::invalid_omitting_value(field, detail);
        }
        FieldError { field, fault: self.reason, value: at.new.clone(), detail }
    }

    fn eval_error_message(&self, error: &EvalError) -> String {
        let rule = if self.message.is_empty() { &self.expression } else { &self.message };
        match error {
            EvalError::Budget => error.to_string(),
            EvalError::CostLimit => format!(
                "'{error}': no further validation rules will be run due to call cost exceeds \
                 limit for rule: {rule}"
            ),
            EvalError::Failed(text) if text.starts_with("no such overload") => format!(
                "'{error}': call arguments did not match a supported operator, function or macro \
                 signature for rule: {rule}"
            ),
            EvalError::Failed(_) => format!("{error} evaluating rule: {rule}"),
        }
    }
}

/// Evaluates all CEL rules and appends their failures to `errors`. Skips them if `errors` already has a
/// type, required, enum or size violation, because the rules assume that those constraints hold.
pub(super) fn validate(
    schema: &Schema,
    new: &Value,
    old: Option<&Value>,
    budget: &mut u64,
    errors: &mut Vec<FieldError>,
) {
    use ErrorType::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    let blocks = |kind| matches!(kind, NotSupported | Required | TooLong | TooMany | TypeInvalid);
    if errors.iter().any(|error| blocks(error.fault)) {
        let detail = "some validation rules were not checked because the object was invalid; \
                      correct the existing errors to complete validation";
        errors.push(FieldError::invalid(ROOT_FIELD, Value::Null, detail));
        return;
    }

    let values = NewAndOld { new, old, unchanged: is_unchanged(schema, new, old) };
    let _ = RuleEvaluator { budget, errors }.evaluate_subtree(schema, values, &Path::Root);
}

#[derive(Clone, Copy)]
struct NewAndOld<'a> {
    new: &'a Value,
    old: Option<&'a Value>,
    /// Whether the update left this value or an ancestor unchanged, so that validation ratcheting ignores
    /// its errors.
    unchanged: bool,
}

impl<'a> NewAndOld<'a> {
    fn child(self, schema: &Schema, new: &'a Value, old: Option<&'a Value>) -> Self {
        let old = old.filter(|old| !old.is_null());
        Self { new, old, unchanged: self.unchanged || is_unchanged(schema, new, old) }
    }
}

struct RuleEvaluator<'a> {
    budget: &'a mut u64,
    errors: &'a mut Vec<FieldError>,
}

impl RuleEvaluator<'_> {
    /// Evaluates the rules of this schema node and its descendants. Returns `Break` when a CEL cost limit
    /// is exceeded.
    fn evaluate_subtree(
        &mut self,
        schema: &Schema,
        at: NewAndOld<'_>,
        path: &Path<'_>,
    ) -> ControlFlow<()> {
        if at.new.is_null() || self.errors.len() >= ERRORS_MAX {
            return ControlFlow::Continue(());
        }

        for rule in &schema.rules {
            self.evaluate(rule, schema, at, path)?;
        }

        for (name, new) in at.new.as_object().into_iter().flatten() {
            let Some(member) = schema.property_schema(name).filter(|one| one.has_rules) else {
                continue;
            };
            let is_map = schema.properties.is_empty();
            let path = if is_map { Path::Key(path, name) } else { Path::Field(path, name) };
            self.evaluate_subtree(
                member,
                at.child(member, new, at.old.and_then(|old| old.get(name))),
                &path,
            )?;
        }

        if let Some(item) = schema.item_schema().filter(|item| item.has_rules) {
            let old_items = OldItems::new(schema, at.old);
            for (index, new) in at.new.as_array().into_iter().flatten().enumerate() {
                self.evaluate_subtree(
                    item,
                    at.child(item, new, old_items.find(new)),
                    &Path::Index(path, index),
                )?;
            }
        }
        ControlFlow::Continue(())
    }

    fn evaluate(
        &mut self,
        rule: &Rule,
        schema: &Schema,
        at: NewAndOld<'_>,
        path: &Path<'_>,
    ) -> ControlFlow<()> {
        let invalid = |detail| FieldError::invalid(path.to_field_path(), schema.type_name, detail);
        let compile = || rule.compile(&rule.expression, ValidationRuleField::Bool);
        let program = match rule.program.get_or_init(compile) {
            Ok(program) => program,
            Err(error) => {
                self.errors.push(invalid(format!("rule compile error: {error}")));
                return ControlFlow::Continue(());
            }
        };

        // Validation ratcheting never applies to transition rules, which use `oldSelf`.
        let applies = match program.uses_old_self() {
            true => at.old.is_some() || rule.optional_old_self,
            false => !at.unchanged,
        };
        match applies.then(|| program.eval_rule(at.new, at.old, self.budget)) {
            None | Some(Ok(true)) => {}
            Some(Ok(false)) => self.errors.push(rule.violation_error(at, path, self.budget)),
            Some(Err(error)) => {
                self.errors.push(invalid(rule.eval_error_message(&error)));
                if !matches!(error, EvalError::Failed(_)) {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }
}
