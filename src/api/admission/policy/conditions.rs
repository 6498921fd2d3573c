//! The `matchConditions` of policies and webhooks.

use super::compile::{CompiledExpression, Compiler, ExpressionPurpose};
use super::evaluate::{CelDeclarations, CelInput};
use crate::api::admission::chain::AdmissionContext;
use crate::api::admission::matching::MatchedResource;
use crate::api::admission::review::VersionedObjects;
use crate::api::admission::{Request, list_at_path};
use crate::object::cel::{EvalError, Evaluator, Val};
use crate::object::{Value, meta};

/// The CEL cost budget of one list of match conditions.
const BUDGET: u64 = 2_500_000;

/// Compiled `matchConditions`. A condition that does not compile causes an error when it is evaluated.
pub(crate) struct MatchConditions {
    programs: Vec<CompiledExpression>,
    uses_request: bool,
}

/// Why it is unknown whether the conditions match.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConditionError {
    /// Evaluation stopped before the last condition.
    #[error(transparent)]
    Aborted(EvalError),
    /// No condition is false, and these could not be evaluated.
    #[error("{}", join_causes(.0))]
    Failed(Vec<String>),
}

/// Formats several errors as Go's aggregate error does.
fn join_causes(causes: &[String]) -> String {
    match causes {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

impl MatchConditions {
    /// Compiles a webhook's `matchConditions`, which may be null.
    pub(crate) fn compile(conditions: &Value) -> Self {
        Self::compile_with(&mut Compiler::new(false), conditions)
    }

    pub(super) fn compile_with(compiler: &mut Compiler, conditions: &Value) -> Self {
        let programs = (list_at_path(conditions, &[]).iter())
            .map(|it| {
                compiler.compile_or_keep_error(
                    meta::text(it, &["expression"]),
                    ExpressionPurpose::Condition,
                )
            })
            .collect();
        Self { programs, uses_request: compiler.uses_request }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.programs.is_empty()
    }

    /// Returns false if any condition is false. Otherwise, returns an error if any condition could not be
    /// evaluated.
    pub(crate) async fn evaluate(
        &self,
        cx: &AdmissionContext<'_>,
        request: &Request,
        at: &MatchedResource,
        objects: &VersionedObjects<'_>,
    ) -> Result<bool, ConditionError> {
        let input = CelInput { cx, request, at, objects, param: None, namespace: None };
        self.all_match(&input, CelDeclarations { variables: None, uses_request: self.uses_request })
            .await
    }

    pub(super) async fn all_match(
        &self,
        input: &CelInput<'_>,
        scope: CelDeclarations<'_>,
    ) -> Result<bool, ConditionError> {
        if self.is_empty() {
            return Ok(true);
        }
        input.evaluate(scope, BUDGET, self, Self::run).await
    }

    fn run<'e>(&'e self, evaluator: &mut Evaluator<'e>) -> Result<bool, ConditionError> {
        let mut errors = Vec::new();
        for program in &self.programs {
            match program.run(evaluator) {
                Ok(Val::Bool(false)) => return Ok(false),
                Ok(_) => {}
                Err(EvalError::Failed(cause)) => errors.push(cause),
                Err(error) => return Err(ConditionError::Aborted(error)),
            }
        }

        if errors.is_empty() { Ok(true) } else { Err(ConditionError::Failed(errors)) }
    }
}
