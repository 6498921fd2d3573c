//! Runs MutatingAdmissionPolicies.

use super::compile::{CompiledExpression, ExpressionPurpose};
use super::evaluate::CelInput;
use super::{Denial, Invocation, MUTATING, forbidden};
use crate::api::admission::chain::{AdmissionContext, Reinvocation};
use crate::api::admission::{Request, review};
use crate::api::audit;
use crate::object::cel::{COST_BUDGET, Evaluator};
use crate::object::patch::{configuration, json};
use crate::object::schema::{self, decode};
use crate::object::{Gvk, Status, Value, meta};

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
                Err(cause) => return fail(request, cause).map(|()| None),
            }
        }
        let patch = input.evaluate(scope, COST_BUDGET, mutation, run).await;
        let patched = patch.and_then(|patch| match mutation.role {
            ExpressionPurpose::JsonPatch => apply_json_patch(&objects.object, &patch),
            _ => merge_apply_configuration(cx, &at.gvk, &objects.object, &patch),
        });
        let unchanged = patched.as_ref().is_ok_and(|patched| *patched == *objects.object);
        drop(objects);
        match patched.and_then(|patched| {
            if unchanged { Ok(None) } else { decode_strictly(&at.gvk, patched).map(Some) }
        }) {
            Ok(None) => {}
            Ok(Some(patched)) => match review::replace_object(cx, request, at, patched).await {
                Ok(differs) => changed |= differs,
                Err(status) => fail(request, status.message)?,
            },
            Err(cause) => fail(request, cause)?,
        }
    }
    Ok(Some(changed))
}

fn run<'e>(
    mutation: &'e CompiledExpression,
    evaluator: &mut Evaluator<'e>,
) -> Result<Value, String> {
    mutation.run(evaluator).and_then(|patch| patch.to_json()).map_err(|error| error.to_string())
}

/// Applies a JSON patch. A failed `test` operation leaves the object unchanged.
fn apply_json_patch(object: &Value, operations: &Value) -> Result<Value, String> {
    match json::try_apply(object, operations) {
        Err(json::Error::TestFailed(_)) => Ok(object.clone()),
        result => result.map_err(|error| format!("JSON Patch: {error}")),
    }
}

fn merge_apply_configuration(
    cx: &AdmissionContext<'_>,
    gvk: &Gvk,
    object: &Value,
    patch: &Value,
) -> Result<Value, String> {
    let registry = cx.registry.load();
    let root = schema::builtin().root(gvk).or_else(|| registry.kind(gvk)?.merge_schema());
    let root =
        root.ok_or_else(|| format!("{} has no schema to merge by: use a JSONPatch", gvk.kind))?;
    configuration::merge_apply_configuration(root, object, patch)
        .map_err(|cause| format!("error applying patch: {cause}"))
}

/// Decodes a mutated object strictly, so that a misspelled field of a built-in kind is an error instead
/// of being pruned.
fn decode_strictly(gvk: &Gvk, patched: Value) -> Result<Value, String> {
    match schema::builtin().root(gvk) {
        Some(root) => Ok(decode::value(patched, root, decode::Validation::Strict)?.value),
        None => Ok(patched),
    }
}
