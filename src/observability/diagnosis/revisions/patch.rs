//! The JSON patch that rolls a workload or a stack back. Errors have kubectl's words where it has any.

use serde_json::json;

use super::stack::STACK;
use super::{Found, Wanted};
use crate::model::revisions::Revision;
use crate::object::rollout::{FAILED_REVISION, RESTORED_REVISION};
use crate::object::status::{Result, Status};
use crate::object::well_known::annotation::{
    DESIRED_REPLICAS, LAST_APPLIED, MAX_REPLICAS, REVISION, REVISION_HISTORY,
};
use crate::object::{Map, Value, meta};
use crate::observability::diagnosis::inventory::Kind;

/// The annotations that a Deployment keeps. It gets all others from the restored ReplicaSet.
const PRESERVED_ANNOTATIONS: [&str; 7] = [
    LAST_APPLIED,
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    FAILED_REVISION,
    "deprecated.deployment.rollback.to",
];

/// Returns the patch, or `None` if the workload already has the target's template.
pub(super) fn of(found: &Found, wanted: Wanted) -> Result<Option<Value>> {
    let history = &found.history;
    let target = history.revisions.iter().find(|revision| Some(revision.number) == history.target);
    let target = target.ok_or_else(|| no_target(found, wanted))?;

    if found.kind == STACK {
        return Ok(Some(of_stack(&found.object, target)));
    }

    if found.object["spec"]["paused"] == true {
        return Err(Status::bad_request(
            "you cannot rollback a paused deployment; resume it first with 'rollout resume' and try again",
        ));
    }
    if found.object["spec"]["template"] == history.template {
        return Ok(None);
    }

    if let Some(image) = target.removed_image() {
        return Err(Status::bad_request(format!(
            "revision {} of the {} needs the image {}, which was removed from the cluster: push it again, \
             or choose another revision",
            target.number, history.subject, image.name
        )));
    }
    Ok(Some(of_workload(found, target)))
}

fn no_target(found: &Found, wanted: Wanted) -> Status {
    let subject = &found.history.subject;
    Status::bad_request(match wanted {
        Wanted::Number(number) => format!("unable to find specified revision {number} in history"),
        Wanted::Previous if found.kind == Kind::DEPLOYMENT => {
            format!("no rollout history found for deployment {:?}", subject.name)
        }
        Wanted::Previous => "no last revision to roll back to".to_owned(),
        Wanted::Recommended => {
            format!(
                "no earlier revision of the {subject} is known to work: name the one to restore"
            )
        }
    })
}

/// Returns the operation that makes the patch fail if the object has changed since it was read.
fn unchanged(object: &Value, path: &str) -> Value {
    json!({"op": "test", "path": path, "value": object.pointer(path)})
}

fn of_stack(stack: &Value, target: &Revision) -> Value {
    // A second plain rollback goes no further, unlike one that follows a named revision.
    let is_plain = stack["status"]["rollbackTo"] == target.number;
    let rollback = if is_plain { json!({}) } else { json!({"to": target.number}) };
    let request = format!("rollback-{}", meta::generation(stack));

    json!([
        unchanged(stack, "/metadata/uid"),
        unchanged(stack, "/metadata/generation"),
        {"op": "add", "path": "/spec", "value": {"request": request, "rollback": rollback}},
    ])
}

fn of_workload(found: &Found, target: &Revision) -> Value {
    let workload = &found.object;
    let mut operations = vec![
        unchanged(workload, "/metadata/uid"),
        unchanged(workload, "/spec/template"),
        json!({"op": "replace", "path": "/spec/template", "value": found.history.template}),
    ];

    let mut annotations: Map = meta::annotations(workload).cloned().unwrap_or_default();
    if found.kind == Kind::DEPLOYMENT {
        let is_preserved = |key: &str| PRESERVED_ANNOTATIONS.contains(&key);
        annotations.retain(|key, _| is_preserved(key));

        let restored = found.target_annotations.as_object().into_iter().flatten();
        let restored = restored.filter(|(key, _)| !is_preserved(key));
        annotations.extend(restored.map(|(key, value)| (key.clone(), value.clone())));
    } else if let (Kind::STATEFUL_SET, Some(source)) = (found.kind, &target.source) {
        annotations.insert(RESTORED_REVISION.to_owned(), source.name.as_str().into());
    }

    operations.push(json!({"op": "add", "path": "/metadata/annotations", "value": annotations}));
    operations.into()
}
