//! Submits an update in its window, as the user who has deployed the latest revision.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use super::plan;
use crate::model::cluster_time_zone;
use crate::model::stack::kind::{Outcome, Stack, StackSpec};
use crate::model::stack::new_images::{ImageChecks, Update};
use crate::object::stack::{GROUP, PLURAL};
use crate::object::time;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::Object;
use crate::stacks::error::{Error, Result};
use crate::stacks::scope::Scope;
use crate::stdx::encoding::excerpt;
use crate::stdx::ids;

/// An update that was refused, for example for lack of room, is submitted again in the next day's window.
const RETRY_AFTER: SignedDuration = SignedDuration::from_hours(12);
/// Every Stack is looked at more often than this, so a window that opens later needs no timer.
const MINUTES_AHEAD: u64 = 15;
const REASON_LENGTH_MAX: usize = 300;

/// Returns why the stack gets no automatic update for now, if one is waiting.
pub(super) async fn obstacle(
    scope: &Scope,
    stack: &Stack,
    checks: &ImageChecks,
) -> Result<Option<String>> {
    let status = &stack.status;
    let waiting = plan::automatic(checks, status);
    if waiting.is_empty() {
        return Ok(None);
    }
    if status.copy.is_some() {
        return Ok(Some("a staging copy takes no automatic update".to_owned()));
    }
    if plan::repeats_failure(checks, status, |name| waiting.contains_key(name)) {
        return Ok(Some("the latest deployment has failed; roll it back, or deploy".to_owned()));
    }
    if let Some(reason) = recent_attempt(scope, stack, checks) {
        return Ok(Some(reason));
    }

    let author = status.author.clone().unwrap_or_default();
    let is_allowed = match scope.author(&author).await {
        Err(Error::Refused(_)) => false,
        author => author?.may("patch", GROUP, PLURAL).await?,
    };
    Ok((!is_allowed).then(|| {
        format!("the revision's author {} may no longer deploy; deploy it again", author.user)
    }))
}

/// Describes an automatic update that has just been submitted for images that are still new. Without this
/// pause, one that is refused would be submitted without end.
fn recent_attempt(scope: &Scope, stack: &Stack, checks: &ImageChecks) -> Option<String> {
    let update = stack.spec.update.as_ref().filter(|_update| stack.spec.unattended)?;
    let waiting = plan::automatic(checks, &stack.status);
    let is_same = waiting.keys().all(|name| {
        update.digests.get(*name).is_none_or(|digest| checks.images[*name].newest == *digest)
    });
    let is_waiting = is_same && update.digests.keys().any(|name| waiting.contains_key(name));

    let rollout = stack.status.deployment.as_ref()?;
    let age = scope.context.clock.now().duration_since(time::parse(&rollout.author.time)?);
    if age.abs() >= RETRY_AFTER || !is_waiting {
        return None;
    }

    Some(match rollout.outcome {
        Outcome::Succeeded => "the last attempt has changed nothing".to_owned(),
        _ => {
            let reason = excerpt::one_line(&rollout.message, REASON_LENGTH_MAX);
            format!("the last attempt was refused: {reason}")
        }
    })
}

/// Submits the updates whose window is open. Returns when to look again, if a window opens soon.
pub(super) async fn run(
    scope: &Scope,
    stack: &Stack,
    checks: &ImageChecks,
) -> Result<Option<Duration>> {
    let waiting = plan::automatic(checks, &stack.status);
    if waiting.is_empty() {
        return Ok(None);
    }

    let system = scope.get::<Namespace>("", SYSTEM_NAMESPACE).await?.unwrap_or_default();
    let zone = cluster_time_zone::named_by(&system);
    let now = scope.context.clock.now();
    let open = waiting.iter().filter(|(_, window)| window.is_open(now, zone));
    let digests = open.map(|(name, _)| ((*name).clone(), checks.images[*name].newest.clone()));
    let digests = BTreeMap::from_iter(digests);

    if digests.is_empty()
        || plan::repeats_failure(checks, &stack.status, |name| digests.contains_key(name))
    {
        // Windows open at whole minutes.
        let past = now.as_second().unsigned_abs() % 60;
        let mut waits = (1..=MINUTES_AHEAD).map(|minutes| Duration::from_secs(minutes * 60 - past));
        return Ok(waits.find(|wait| waiting.values().any(|own| own.is_open(now + *wait, zone))));
    }

    let spec = StackSpec {
        request: ids::suffix(10),
        update: Some(Update { digests, ..Update::default() }),
        unattended: true,
        ..StackSpec::default()
    };
    // The version makes sure that the Stack is still idle, so that this overtakes nobody's request.
    let version = &stack.metadata.resource_version;
    let patch = json!([
        {"op": "test", "path": "/metadata/resourceVersion", "value": version},
        {"op": "add", "path": "/spec", "value": spec},
    ]);
    let author = scope.author(&stack.status.author.clone().unwrap_or_default()).await?;
    author.patch_stack(stack, patch).await?;
    tracing::info!(namespace = stack.namespace(), stack = stack.name(), "submitted new images");
    Ok(None)
}
