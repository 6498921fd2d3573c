//! The CEL expressions of an issuer, which read either a token's `claims` or the resulting `user`.

use crate::object::Value;
use crate::object::cel::{self, COST_BUDGET, Env, EvalError, Evaluator, Expression, Type, Val};

/// The one variable that an expression can read.
#[derive(Clone, Copy)]
pub(crate) enum Variable {
    Claims,
    User,
}

#[derive(Debug)]
pub(crate) struct TokenExpression {
    source: String,
    compiled: Expression,
    selected_fields: Vec<String>,
}

/// The compiler's list of problems.
#[derive(Debug, thiserror::Error)]
#[error("compilation failed: {0}")]
pub(crate) struct CompileError(String);

/// Why an expression refuses a token.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExpressionError {
    #[error("expression '{expression}' resulted in error: {cause}")]
    Evaluation { expression: String, cause: EvalError },
    #[error("expression '{expression}' must return {wanted}")]
    WrongType { expression: String, wanted: &'static str },
    #[error("validation expression '{expression}' failed: {message}")]
    NotSatisfied { expression: String, message: String },
}

fn user_type() -> Type {
    let fields = vec![
        ("username", Type::STRING),
        ("uid", Type::STRING),
        ("groups", Type::STRING.list()),
        ("extra", Type::map(Type::STRING, Type::STRING.list())),
    ];
    Type::object("kubernetes.UserInfo", fields)
}

impl TokenExpression {
    pub(crate) fn compile(source: &str, variable: Variable) -> Result<Self, CompileError> {
        let globals = match variable {
            Variable::Claims => [("claims", Some(Type::map(Type::STRING, Type::DYN)))],
            Variable::User => [("user", Some(user_type()))],
        };

        let env = Env { globals: &globals, ..Env::default() };
        let mut compiled = Expression::compile(source, env, &mut cel::administrator_budget())
            .map_err(|error| CompileError(error.to_string()))?;
        let selected_fields = compiled.unescape_selected_fields();
        Ok(Self { source: source.to_owned(), compiled, selected_fields })
    }

    pub(crate) fn is_condition(&self) -> bool {
        matches!(self.compiled.result_type(), Type::Bool)
    }

    /// Returns whether the expression selects this field of its variable, as in `claims.email`.
    pub(crate) fn selects(&self, field: &str) -> bool {
        self.selected_fields.iter().any(|selected| selected == field)
    }

    /// Fails with `message` unless the expression is true.
    pub(super) fn require(&self, input: &Value, message: &str) -> Result<(), ExpressionError> {
        match self.evaluate(input)? {
            Val::Bool(true) => Ok(()),
            _ => Err(ExpressionError::NotSatisfied {
                expression: self.source.clone(),
                message: message.to_owned(),
            }),
        }
    }

    pub(super) fn string(&self, input: &Value) -> Result<String, ExpressionError> {
        let value = self.evaluate(input)?;
        value.try_as_str().map(str::to_owned).map_err(|_| self.wrong_type("a string"))
    }

    /// Accepts null, a string or a list of strings. Empty strings are left out.
    pub(super) fn strings(&self, input: &Value) -> Result<Vec<String>, ExpressionError> {
        let strings = to_strings(&self.evaluate(input)?);
        let mut strings = strings.map_err(|_| self.wrong_type("a string or a list of strings"))?;
        strings.retain(|text| !text.is_empty());
        Ok(strings)
    }

    fn evaluate<'a>(&'a self, input: &'a Value) -> Result<Val<'a>, ExpressionError> {
        let mut evaluator = Evaluator::new(vec![Val::from_untyped_json(input)], COST_BUDGET);
        evaluator
            .run(&self.compiled)
            .map_err(|cause| ExpressionError::Evaluation { expression: self.source.clone(), cause })
    }

    fn wrong_type(&self, wanted: &'static str) -> ExpressionError {
        ExpressionError::WrongType { expression: self.source.clone(), wanted }
    }
}

fn to_strings(value: &Val<'_>) -> Result<Vec<String>, EvalError> {
    match value {
        Val::Null => Ok(Vec::new()),
        Val::Str(text) => Ok(vec![text.to_string()]),
        list => list.items()?.map(|item| item?.try_as_str().map(str::to_owned)).collect(),
    }
}
