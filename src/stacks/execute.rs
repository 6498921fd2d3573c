//! Takes the planner's steps, with the rights of the revision's author.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::error::{Error, Result};
use super::history::add_line;
use super::managed_fields::with_own_template;
use super::objects::{
    PVC, ROUTES, WORKLOADS, annotation, display_name, is_among, items, kind, label, template_hash,
};
use super::plan::Step;
use super::scope::Author;
use super::stop_marks;
use super::together::all_together;
use crate::client::{PatchKind, Propagation};
use crate::model::stack::kind::{Rollout, ServiceProgress};
use crate::model::stack::operation::stop_mark;
use crate::object::annotations::{ENDED, STACK_LABEL};
use crate::object::lifecycle::STOPPED;
use crate::object::quantity::Quantity;
use crate::object::stack::FIELD_MANAGER;
use crate::object::{Value, meta};

const STORAGE_CLASS: [&str; 2] = ["spec", "storageClassName"];
const SIZE: [&str; 4] = ["spec", "resources", "requests", "storage"];

/// Takes the steps in order, and stops at the first that fails. The caller takes [`Step::FindPorts`].
pub(super) async fn run(author: &Author, steps: &[Step], rollout: &mut Rollout) -> Result<()> {
    let result = take_all(author, steps, rollout).await;

    // A refusal ends the deployment. The marked pods then stay, and a later update may give them successors.
    if matches!(result, Err(Error::Refused(_))) {
        for step in steps {
            if let Step::SkipDrain(pod) = step {
                stop_marks::allow_drain(&author.scope, pod).await?;
            }
        }
    }
    result
}

async fn take_all(author: &Author, steps: &[Step], rollout: &mut Rollout) -> Result<()> {
    let are_unordered =
        |first: &Step, second: &Step| unordered(first).is_some() && unordered(second).is_some();

    for group in steps.chunk_by(are_unordered) {
        if let [step] = group {
            take(author, step, rollout).await?;
        } else {
            let objects = group.iter().filter_map(unordered);
            all_together(objects.map(|object| apply(author, object))).await?;
        }
    }
    Ok(())
}

/// Returns the object of a step that can be taken at the same time as its neighbours. The order of routes
/// matters, because a protected path must be there before the open route of its host name.
fn unordered(step: &Step) -> Option<&Value> {
    match step {
        Step::Apply(object) if !is_among(object, &ROUTES) => Some(object),
        _ => None,
    }
}

async fn take(author: &Author, step: &Step, rollout: &mut Rollout) -> Result<()> {
    match step {
        Step::Apply(object) => apply(author, object).await?,
        Step::Delete(object) => delete(author, object, "a deployment replaces or drops it").await?,
        Step::Deploy { service, manifest } => {
            let progress = rollout.services.entry(service.clone()).or_default();
            let applied = deploy(author, manifest, progress).await?;

            progress.template = template_hash(&applied.object);
            applied.warnings.iter().for_each(|warning| add_line(&mut rollout.warnings, warning));
        }
        Step::SkipDrain(pod) => stop_marks::skip_drain(&author.scope, pod).await?,
        Step::Restart(pod) => {
            let request = stop_marks::restart_request(&rollout.author, None);
            stop_marks::resume(&author.scope, pod, Some(&request)).await?;
        }
        Step::FindPorts { .. } => {}
    }
    Ok(())
}

pub(super) async fn delete(author: &Author, object: &Value, reason: &str) -> Result<()> {
    let has_pods = is_among(object, &WORKLOADS);
    let propagation = if has_pods { Propagation::Foreground } else { Propagation::Background };
    author.delete(object, propagation, reason).await
}

/// Returns the live object of the same kind and name. Fails if it belongs to somebody else.
pub(super) async fn get_own(author: &Author, object: &Value) -> Result<Option<Value>> {
    match author.get(object).await? {
        Some(live) if label(&live, STACK_LABEL) != author.scope.name => Err(Error::Refused(
            format!("{} exists and is not part of this stack", display_name(object)),
        )),
        own => Ok(own),
    }
}

async fn apply(author: &Author, object: &Value) -> Result<()> {
    let mut live = get_own(author, object).await?;
    if let Some(old) = live.take_if(|live| needs_replacement(live, object)) {
        // This erases no data: it is a Service, or an object that somebody has deleted already.
        delete(author, &old, "it cannot be updated").await?;
        if author.get(object).await?.is_some() {
            return Err(Error::passing(format!(
                "waiting until {} is deleted",
                display_name(object)
            )));
        }
    }

    author.apply(&adapted_to(live.as_ref(), object), false).await.map(drop)
}

async fn deploy(
    author: &Author,
    manifest: &Value,
    progress: &ServiceProgress,
) -> Result<crate::client::Applied> {
    let live = get_own(author, manifest).await?;
    if let Some(live) = live.as_ref().filter(|live| kind(live) != "Job")
        && let Some(managers) = with_own_template(live)
    {
        let version = meta::resource_version(live);
        let patch = json!({"metadata": {"resourceVersion": version, "managedFields": managers}});
        author.patch(live, PatchKind::Merge, patch, false).await?;
    }

    let applied = author.apply(manifest, false).await?;
    if !progress.stays_stopped && stop_mark(&applied.object).is_some() {
        let patch = json!({"metadata": {"annotations": {STOPPED: null}}});
        author.patch(manifest, PatchKind::Merge, patch, false).await?;
    }

    let runs_anew = progress.is_changed || progress.runs_again;
    if runs_anew && !annotation(&applied.object, ENDED).is_empty() {
        // This comes after the new template, or the old one would run again. The mark is emptied, because a
        // ReplicaSet keeps an annotation that its Deployment loses.
        let patch = json!({"metadata": {"annotations": {ENDED: ""}}});
        author.patch(manifest, PatchKind::Merge, patch, false).await?;
    }
    Ok(applied)
}

/// Whether an object must be deleted before `wanted` is applied, because it cannot be updated to that.
pub(super) fn needs_replacement(live: &Value, wanted: &Value) -> bool {
    let is_headless = |service: &Value| service["spec"]["clusterIP"] == "None";
    meta::is_deleting(live) || is_headless(live) != is_headless(wanted)
}

/// Returns the object to apply. An existing PVC keeps its class, and never shrinks.
pub(super) fn adapted_to(live: Option<&Value>, wanted: &Value) -> Value {
    let mut object = wanted.clone();
    let Some(live) = live.filter(|live| kind(live) == PVC.name) else { return object };

    // Applying a class that the server chose would be a write, which makes the stack its owner.
    let is_applied = items(&live["metadata"]["managedFields"]).iter().any(|entry| {
        entry["manager"] == FIELD_MANAGER
            && entry["fieldsV1"]["f:spec"]["f:storageClassName"].is_object()
    });
    let needs_class = is_applied || meta::at(wanted, &STORAGE_CLASS).is_some();
    if let Some(class) = meta::at(live, &STORAGE_CLASS).filter(|_class| needs_class) {
        meta::set(&mut object, &STORAGE_CLASS, class.clone());
    }

    let bytes = |claim: &Value| Quantity::parse(meta::text(claim, &SIZE)).map(|size| size.units());
    if bytes(wanted).is_ok_and(|wanted| bytes(live).is_ok_and(|live| live > wanted)) {
        meta::set(&mut object, &SIZE, meta::text(live, &SIZE));
    }
    object
}

/// Returns the UIDs of some pods.
pub(super) fn uids<'a>(pods: impl IntoIterator<Item = &'a Pod>) -> BTreeSet<String> {
    pods.into_iter().filter_map(|pod| pod.metadata.uid.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_pvc_keeps_its_class_and_only_grows() {
        let claim = |class: &str, size: &str| {
            json!({"kind": "PersistentVolumeClaim", "spec":
                {"storageClassName": class, "resources": {"requests": {"storage": size}}}})
        };
        let mut live = claim("fast", "5Gi");
        assert_eq!(adapted_to(Some(&live), &claim("slow", "1Gi")), live);
        assert_eq!(adapted_to(Some(&live), &claim("slow", "10Gi")), claim("fast", "10Gi"));
        assert_eq!(adapted_to(None, &claim("slow", "1Gi")), claim("slow", "1Gi"));

        let plain = json!({"kind": "PersistentVolumeClaim"});
        assert_eq!(adapted_to(Some(&live), &plain), plain);
        let fields = json!({"f:spec": {"f:storageClassName": {}}});
        live["metadata"]["managedFields"] = json!([{"manager": FIELD_MANAGER, "fieldsV1": fields}]);
        assert_eq!(adapted_to(Some(&live), &plain)["spec"]["storageClassName"], "fast");
    }
}
