//! Runs ValidatingAdmissionPolicies and applies the `validationActions` of their bindings.

use std::collections::BTreeMap;

use serde_json::json;

use super::compile::CompiledExpression;
use super::evaluate::CelInput;
use super::{Denial, GROUP, Invocation, Policy, VALIDATING, access, forbidden};
use crate::api::admission::chain::AdmissionContext;
use crate::api::admission::{Request, list_at_path, review};
use crate::api::audit;
use crate::object::cel::{COST_BUDGET, EvalError, Evaluator, Val};
use crate::object::status::Result;
use crate::object::{Value, meta};

const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const AUDIT_VALUE_MAX: usize = 10 * 1024;

/// The result of evaluating a policy with one binding and parameter object.
#[derive(Default)]
struct ValidationOutcome {
    /// The failed validations. The binding's `validationActions` apply to them.
    violations: Vec<Violation>,
    /// Audit annotations, as keys and values.
    annotations: Vec<(String, String)>,
    /// An error that denies the request regardless of `validationActions`, unless `failurePolicy` is
    /// `Ignore`.
    failure: Option<String>,
}

/// A validation that is false or could not be evaluated.
struct Violation {
    message: String,
    /// The `reason` of the Status, if the request is denied.
    reason: String,
    /// The position in `spec.validations`.
    index: usize,
}

/// The audit annotations that all policies produce for one request.
#[derive(Default)]
struct AuditAnnotations {
    /// The failed validations of bindings with the action Audit.
    failures: Vec<Value>,
    /// The distinct values of each `POLICY/KEY`.
    values: BTreeMap<String, Vec<String>>,
}

impl AuditAnnotations {
    fn publish(self) {
        if !self.failures.is_empty() {
            let key = "validation.policy.admission.k8s.io/validation_failure";
            audit::annotate(key, || Value::from(self.failures).to_string());
        }
        for (key, values) in self.values {
            audit::annotate(&key, || values.join(", "));
        }
    }
}

/// Runs the matching validating policies. All of them run, so that a denied request gets its warnings
/// too.
pub(crate) async fn validate(cx: &AdmissionContext<'_>, request: &mut Request) -> Result<()> {
    if request.gvk.group == GROUP {
        Box::pin(access::check_param_access(cx, request)).await?;
    }

    let (invocations, mut denial) =
        cx.policies.validating.select_invocations(VALIDATING, cx, request).await;

    let mut annotations = AuditAnnotations::default();
    for invocation in &invocations {
        let outcome = Box::pin(invoke_policy(cx, request, invocation)).await?;
        denial = denial.or(apply_actions(request, invocation, outcome, &mut annotations));
        tokio::task::coop::consume_budget().await;
    }
    annotations.publish();

    let Some(denial) = denial else { return Ok(()) };
    let mut status = forbidden(request, denial.format_message("ValidatingAdmissionPolicy"));
    (status.code, status.reason) = match denial.reason.as_str() {
        "Forbidden" => (403, denial.reason),
        "RequestEntityTooLarge" => (413, denial.reason),
        _ => (422, "Invalid".to_owned()),
    };
    Err(status)
}

async fn invoke_policy(
    cx: &AdmissionContext<'_>,
    request: &Request,
    invocation: &Invocation,
) -> Result<ValidationOutcome> {
    let Invocation { policy, at, param, .. } = invocation;
    let programs = policy.compiled_expressions();
    let objects = match review::convert_request_objects(cx, request, at).await {
        Ok(objects) => objects,
        Err(status) => {
            let cause = format!(
                "failed to configure binding: failed to convert object version: {}",
                status.message
            );
            return Ok(ValidationOutcome { failure: Some(cause), ..ValidationOutcome::default() });
        }
    };

    let namespace = programs.load_namespace_object(cx, request).await?;
    let input = CelInput {
        cx,
        request,
        at,
        objects: &objects,
        param: Some(param),
        namespace: namespace.as_deref(),
    };

    let scope = programs.compiler.cel_declarations();
    let mut outcome = ValidationOutcome::default();
    match programs.conditions.all_match(&input, scope).await {
        Ok(true) => outcome = input.evaluate(scope, COST_BUDGET, &**policy, run).await,
        Ok(false) => {}
        Err(cause) => outcome.record_error(policy, cause.to_string(), 0),
    }
    Ok(outcome)
}

impl ValidationOutcome {
    fn record_error(&mut self, policy: &Policy, cause: String, index: usize) {
        if let Some(Denial { message, reason, .. }) = policy.apply_failure_policy(None, cause, "") {
            self.violations.push(Violation { message, reason, index });
        }
    }
}

fn run<'e>(policy: &'e Policy, evaluator: &mut Evaluator<'e>) -> ValidationOutcome {
    let programs = policy.compiled_expressions();
    let mut outcome = ValidationOutcome::default();

    for (index, ((test, text), spec)) in
        programs.validations.iter().zip(list_at_path(&policy.spec, &["validations"])).enumerate()
    {
        match test.run(evaluator) {
            Ok(Val::Bool(true)) => {}
            Ok(_) => {
                let reason = meta::text(spec, &["reason"]).to_owned();
                let message = violation_message(spec, text.as_ref(), evaluator);
                outcome.violations.push(Violation { message, reason, index });
            }
            Err(EvalError::Failed(cause)) => outcome.record_error(policy, cause, index),
            Err(error) => {
                outcome.record_error(policy, error.to_string(), index);
                return outcome;
            }
        }
    }

    // Audit annotations have a cost budget of their own.
    evaluator.budget = COST_BUDGET;
    for (program, spec) in
        programs.audit_annotations.iter().zip(list_at_path(&policy.spec, &["auditAnnotations"]))
    {
        match program.run(evaluator) {
            Ok(Val::Str(value)) if !value.trim().is_empty() => {
                let value = value.trim().chars().take(AUDIT_VALUE_MAX).collect();
                outcome.annotations.push((meta::text(spec, &["key"]).to_owned(), value));
            }
            Ok(_) => {}
            Err(EvalError::Failed(cause)) => outcome.failure = outcome.failure.or(Some(cause)),
            Err(error) => {
                outcome.record_error(policy, error.to_string(), 0);
                break;
            }
        }
    }

    outcome
}

/// Returns the message of a failed validation: the result of `messageExpression` if it is one short line,
/// else `message`, else the expression.
fn violation_message<'e>(
    validation: &Value,
    program: Option<&'e CompiledExpression>,
    evaluator: &mut Evaluator<'e>,
) -> String {
    if let Some(Ok(Val::Str(text))) = program.map(|program| program.run(evaluator))
        && (1..=MESSAGE_BYTES_MAX).contains(&text.trim().len())
        && !text.trim().contains('\n')
    {
        return text.trim().to_owned();
    }
    match meta::text(validation, &["message"]).trim() {
        "" => format!("failed expression: {}", meta::text(validation, &["expression"]).trim()),
        message => message.to_owned(),
    }
}

fn apply_actions(
    request: &mut Request,
    invocation: &Invocation,
    outcome: ValidationOutcome,
    annotations: &mut AuditAnnotations,
) -> Option<Denial> {
    let Invocation { policy, binding, .. } = invocation;
    let takes = |action: &str| {
        list_at_path(&binding.spec, &["validationActions"]).iter().any(|it| it == action)
    };
    let mut denial = None;

    // A message or an evaluation error can quote the object and the parameter.
    let sees_secret = request.is("", "secrets")
        || request.gvk.group == "authentication.k8s.io"
        || invocation.param["kind"] == "Secret";
    let redact = |text: &str| if sees_secret { "REDACTED" } else { text }.to_owned();

    for Violation { message, reason, index } in outcome.violations {
        if takes("Audit") {
            log_unless_audited(request, invocation, "validation_failure", &redact(&message));
            annotations.failures.push(json!({
                "message": redact(&message), "policy": policy.name, "binding": binding.name,
                "expressionIndex": index, "validationActions": binding.spec["validationActions"],
            }));
        }
        if takes("Warn") {
            request.warnings.push(format!(
                "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
                policy.name,
                binding.name,
                message.replace(char::is_control, " ")
            ));
        }
        if takes("Deny") && denial.is_none() {
            denial = Some(policy.deny(Some(binding), message, &reason));
        }
    }

    for (key, value) in &outcome.annotations {
        let value = redact(value);
        log_unless_audited(request, invocation, key, &value);
        let values = annotations.values.entry(format!("{}/{key}", policy.name)).or_default();
        if !values.contains(&value) {
            values.push(value);
        }
    }

    let denial =
        denial.or_else(|| policy.apply_failure_policy(Some(binding), outcome.failure?, ""));
    if denial.is_some() && sees_secret {
        audit::mark_as_handling_secrets();
    }
    denial
}

/// Writes an audit annotation to the server's log if the server has no audit log.
fn log_unless_audited(request: &Request, invocation: &Invocation, key: &str, value: &str) {
    if audit::current_record().is_some() {
        return;
    }
    tracing::info!(
        policy = invocation.policy.name,
        binding = invocation.binding.name,
        user = request.attributes.user.name,
        verb = request.attributes.verb,
        kind = request.gvk.kind,
        namespace = request.attributes.namespace,
        name = request.name,
        dry_run = request.dry_run,
        key,
        value,
        "admission policy audit"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate_policy_spec(spec: Value) -> Vec<(String, String, usize)> {
        let policy = Policy::new(&json!({"spec": spec}));
        let mut evaluator = Evaluator::new(Vec::new(), COST_BUDGET);
        evaluator.variables = policy.compiled_expressions().compiler.cel_declarations().variables;
        let violations = run(&policy, &mut evaluator).violations;
        violations.into_iter().map(|it| (it.message, it.reason, it.index)).collect()
    }

    /// Earlier releases stored policies without checking that their CEL expressions compile.
    #[test]
    fn a_stored_policy_that_does_not_compile_follows_its_failure_policy() {
        for (expression, text) in
            [("1 +", "compilation error"), ("variables.a == 1", "fails to compile")]
        {
            let mut spec = json!({
                "variables": [{"name": "a", "expression": "variables.a"}],
                "validations": [{"expression": expression}],
            });
            assert!(evaluate_policy_spec(spec.clone())[0].0.contains(text));
            spec["failurePolicy"] = "Ignore".into();
            assert!(evaluate_policy_spec(spec).is_empty());
        }
    }

    #[test]
    fn a_cycle_of_variables_is_an_error() {
        let found = evaluate_policy_spec(json!({
            "variables": [
                {"name": "a", "expression": "1"},
                {"name": "a", "expression": "variables.a"},
            ],
            "validations": [{"expression": "variables.a == 1"}],
        }));
        assert!(found[0].0.contains("recursion limit exceeded"));
    }
}
