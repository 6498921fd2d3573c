//! Runs MutatingAdmissionPolicies.

use super::compile::{CompiledExpression, ExpressionPurpose};
use super::evaluate::CelInput;
use super::{Denial, Invocation, MUTATING, forbidden};
use crate::api::admission::chain::{AdmissionContext, Reinvocation};
use crate::api::admission::{Request, review};
use crate::api::audit;
use crate::object::cel::{COST_BUDGET, EvalError, Evaluator};
use crate::object::patch::{configuration, json};
use crate::object::schema::{self, decode};
use crate::object::{Gvk, Status, Value, meta};

/// Why a mutation gives no valid object.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error(transparent)]
    Expression(#[from] EvalError),
    #[error("JSON Patch: {0}")]
    JsonPatch(#[source] json::Error),
    #[error("{kind} has no schema to merge by: use a JSONPatch")]
    NoSchema { kind: String },
    #[error("error applying patch: {0}")]
    Merge(#[source] configuration::Error),
    /// The decoder's message about the mutated object.
    #[error("{0}")]
    InvalidObject(String),
}

/// Runs the mutating policies that match the request.
pub(crate) async fn mutate(
    cx: &AdmissionContext<'_>,
    request: &mut Request,
    state: &mut Reinvocation,
) -> Result<(), Status> {
    if request.object.is_none() {
        return Ok(());
    }

    let (invocations, denial) =
        cx.policies.mutating.select_invocations(MUTATING, cx, request).await;
    reject_if_denied(request, denial)?;

    let mut any_changed = false;
    for invocation in &invocations {
        let Invocation { policy, binding, param, .. } = invocation;
        let id = format!("policy {}/{}/{}", policy.name, binding.name, meta::name(param));
        if state.should_call(&id)
            && let Some(changed) = Box::pin(invoke_policy(cx, request, invocation)).await?
        {
            state.record_invocation(&id, policy.spec["reinvocationPolicy"] == "IfNeeded", changed);
            any_changed |= changed;
        }
        tokio::task::coop::consume_budget().await;
    }

    // As upstream: unlike a webhook, a policy is also reinvoked after its own change.
    state.record_invocation("", false, any_changed);
    Ok(())
}

fn reject_if_denied(request: &Request, denial: Option<Denial>) -> Result<(), Status> {
    let Some(denial) = denial else { return Ok(()) };
    let message = denial.format_message("policy");
    let status = forbidden(request, message.clone());
    let reason = if denial.reason.is_empty() { status.reason.clone() } else { denial.reason };
    Err(Status { message, reason, ..status })
}

/// Applies the mutations in order if the match conditions are true. Returns whether the object changed.
async fn invoke_policy(
    cx: &AdmissionContext<'_>,
    request: &mut Request,
    invocation: &Invocation,
) -> Result<Option<bool>, Status> {
    let Invocation { policy, binding, at, param } = invocation;
    let programs = policy.compiled_expressions();
    let scope = programs.compiler.cel_declarations();
    let namespace = programs.load_namespace_object(cx, request).await?;

    let fail = |request: &Request, cause| {
        // An evaluation error can quote the parameter.
        if param["kind"] == "Secret" {
            audit::mark_as_handling_secrets();
        }
        reject_if_denied(request, policy.apply_failure_policy(Some(binding), cause, "Invalid"))
    };

    let mut changed = false;
    for (index, mutation) in programs.mutations.iter().enumerate() {
        let objects = match review::convert_request_objects(cx, request, at).await {
            Ok(objects) => objects,
            Err(status) => return fail(request, status.message).map(|()| Some(changed)),
        };
        let input = CelInput {
            cx,
            request,
            at,
            objects: &objects,
            param: Some(param),
            namespace: namespace.as_deref(),
        };

        if index == 0 {
            match programs.conditions.all_match(&input, scope).await {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(cause) => return fail(request, cause.to_string()).map(|()| None),
            }
        }

        let patch = input.evaluate(scope, COST_BUDGET, mutation, run).await;
        let patched = patch.and_then(|patch| match mutation.role {
            ExpressionPurpose::JsonPatch => apply_json_patch(&objects.object, &patch),
            _ => merge_apply_configuration(cx, &at.gvk, &objects.object, &patch),
        });
        let unchanged = patched.as_ref().is_ok_and(|patched| *patched == *objects.object);
        drop(objects);

        let decoded = patched.and_then(|patched| {
            if unchanged { Ok(None) } else { decode_strictly(&at.gvk, patched).map(Some) }
        });
        match decoded {
            Ok(None) => {}
            Ok(Some(patched)) => match review::replace_object(cx, request, at, patched).await {
                Ok(differs) => changed |= differs,
                Err(status) => fail(request, status.message)?,
            },
            Err(cause) => fail(request, cause.to_string())?,
        }
    }

    Ok(Some(changed))
}

fn run<'e>(
    mutation: &'e CompiledExpression,
    evaluator: &mut Evaluator<'e>,
) -> Result<Value, MutationError> {
    Ok(mutation.run(evaluator)?.to_json()?)
}

/// Applies a JSON patch. A failed `test` operation leaves the object unchanged.
fn apply_json_patch(object: &Value, operations: &Value) -> Result<Value, MutationError> {
    match json::try_apply(object, operations) {
        Err(json::Error::TestFailed(_)) => Ok(object.clone()),
        result => result.map_err(MutationError::JsonPatch),
    }
}

fn merge_apply_configuration(
    cx: &AdmissionContext<'_>,
    gvk: &Gvk,
    object: &Value,
    patch: &Value,
) -> Result<Value, MutationError> {
    let registry = cx.registry.load();
    let root = schema::builtin().root(gvk).or_else(|| registry.kind(gvk)?.merge_schema());
    let root = root.ok_or_else(|| MutationError::NoSchema { kind: gvk.kind.clone() })?;
    configuration::merge_apply_configuration(root, object, patch).map_err(MutationError::Merge)
}

/// Decodes a mutated object strictly, so that a misspelled field of a built-in kind is an error instead
/// of being pruned.
fn decode_strictly(gvk: &Gvk, patched: Value) -> Result<Value, MutationError> {
    let Some(root) = schema::builtin().root(gvk) else { return Ok(patched) };
    let decoded = decode::value(patched, root, decode::Validation::Strict);
    Ok(decoded.map_err(MutationError::InvalidObject)?.value)
}
