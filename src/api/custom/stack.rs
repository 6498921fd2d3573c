//! Records who submits or deletes a Stack, because the stack controller acts as that user.

use serde_json::json;

use crate::api::bootstrap::apiserver_user;
use crate::api::kind::Write;
use crate::api::metadata::ORPHAN;
use crate::object::stack::{FINALIZER, REMOVING, SINGLE_USE_FLAGS, SUBMITTED, Submission};
use crate::object::status::FieldError;
use crate::object::{Value, meta, time};

/// Notes that the request's user is the author of this generation.
pub(super) fn record_submission(write: &Write<'_>, stack: &mut Value, generation: i64) {
    let user = write.user.clone();
    let submission = Submission {
        generation,
        time: time::seconds(write.now),
        user: user.name,
        uid: user.uid,
        groups: user.groups,
        extra: user.extra,
    };
    meta::set(stack, &SUBMITTED, json!(submission));
}

/// Removes from a changed spec what was meant for the earlier request alone, and what a patch would keep.
pub(super) fn drop_earlier_request(new: &mut Value, old: &Value) {
    drop_for_git(new, old);
    drop_for_operation(new, old);
    drop_for_update(new, old);
    let requests = ["project", "rollback", "update", "git"];
    let has_other_request = requests.iter().any(|key| new["spec"][key].is_object());
    if has_other_request && new["spec"]["copy"] == old["spec"]["copy"] {
        meta::remove(new, &["spec", "copy"]);
    }

    // `ctl` writes new private data for each request that has such a flag.
    let data = &old["spec"]["privateData"];
    if data.is_object() && new["spec"]["privateData"] == *data {
        for field in SINGLE_USE_FLAGS.into_iter().filter(|field| old["spec"][field] == true) {
            meta::remove(new, &["spec", field]);
        }
    }

    // Two unattended requests in a row may have the same private data.
    if old["spec"]["unattended"] == true && new["spec"]["request"] == old["spec"]["request"] {
        meta::remove(new, &["spec", "unattended"]);
    }

    // A patch that only names another revision has not asked for that revision's data.
    let is_other_target = new["spec"]["rollback"]["to"] != old["spec"]["rollback"]["to"];
    let had_data = old["spec"]["rollback"]["withData"] == true;
    if had_data && is_other_target && new["spec"]["request"] == old["spec"]["request"] {
        meta::remove(new, &["spec", "rollback", "withData"]);
    }

    if !(old["spec"]["rollback"].is_object() && new["spec"]["project"].is_object()) {
        return;
    }

    // A `prune` that was meant for the rollback must not remove services from the project.
    if new["spec"]["rollback"] == old["spec"]["rollback"] {
        meta::remove(new, &["spec", "rollback"]);
        if new["spec"]["prune"] == old["spec"]["prune"] {
            meta::remove(new, &["spec", "prune"]);
        }
    }
}

/// A patch that adds `git` replaces the earlier request, and so does one that adds a request to `git`.
fn drop_for_git(new: &mut Value, old: &Value) {
    let old = &old["spec"];
    let Some(spec) = new["spec"].as_object_mut() else { return };

    // A project that is edited by hand is no longer that of its commit.
    let is_same = |field: &str| spec.get(field).unwrap_or(&Value::Null) == &old[field];
    let has_same_git = is_same("git");
    if is_same("privateData") && !(is_same("project") && is_same("sites")) {
        spec.remove("commit");
    }
    if !spec.contains_key("git") {
        return;
    }

    if !has_same_git {
        spec.retain(|field, value| field == "request" || *value != old[field]);
    } else if spec.keys().any(|field| field != "request" && field != "git") {
        spec.remove("git");
    }

    // These have been taken, and their Secrets may be gone.
    if let Some(git) = spec.get_mut("git").and_then(Value::as_object_mut) {
        for field in ["credentials", "variables"] {
            if git.get(field) == old["git"].get(field) {
                git.remove(field);
            }
        }
    }
}

/// Refuses a new spec that does not suit what the stack follows. A refusal by the controller would come only
/// after the spec has overtaken the request in progress.
pub(super) fn check_against_git(new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let old = old.unwrap_or(&Value::Null);
    let spec = &new["spec"];
    if *spec == old["spec"] {
        return None;
    }

    let request = &spec["git"];
    let followed = &old["status"]["git"];
    // The revision whose variables are changed may be from before the stack followed Git.
    let is_local =
        spec["project"].is_object() && spec["commit"].is_null() && spec["variablesOnly"] != true;
    let has_others =
        ["project", "rollback", "operation", "update"].iter().any(|key| !spec[key].is_null());
    let ends = request["unfollow"] == true;

    let problem = match request.as_object() {
        None if is_local && followed.is_object() => {
            let text = "the stack follows a Git branch, so push the change there, or first run \
                        `clusterd ctl stack git NAME --unfollow`";
            return Some(FieldError::forbidden("spec.project", text));
        }
        None => return None,
        Some(_) if has_others => "it cannot go with another request",
        Some(fields) if ends && fields.len() > 1 => "`unfollow` cannot go with another field",
        Some(_) if request["follow"].is_null() && followed.is_null() => {
            "the stack follows no Git branch; see `clusterd ctl stack deploy NAME --git URL`"
        }
        Some(_) if request["follow"].is_null() && !request["credentials"].is_null() => {
            "`credentials` need `follow`"
        }
        Some(_) if !request["approve"].is_null() && request["approve"] != followed["waiting"] => {
            "that is not what waits for approval now; see `clusterd ctl stack git NAME`"
        }
        Some(_) => return None,
    };
    Some(FieldError::forbidden("spec.git", problem))
}

/// A patch that adds an operation replaces the earlier request, and so does one that adds anything to it.
fn drop_for_operation(new: &mut Value, old: &Value) {
    let Some(spec) = new["spec"].as_object_mut() else { return };
    let Some(operation) = spec.get("operation") else { return };

    if *operation != old["spec"]["operation"] {
        spec.retain(|field, value| field == "request" || *value != old["spec"][field]);
    } else if spec.contains_key("project") || spec.contains_key("rollback") {
        spec.remove("operation");
    }
}

/// A patch that adds an update replaces the earlier request, and the next request replaces the update.
fn drop_for_update(new: &mut Value, old: &Value) {
    let Some(spec) = new["spec"].as_object_mut() else { return };
    let Some(update) = spec.get("update") else { return };

    let is_own = |field: &str| matches!(field, "request" | "update" | "unattended");
    if *update != old["spec"]["update"] {
        spec.retain(|field, value| is_own(field) || *value != old["spec"][field]);
    } else if !spec.keys().all(|field| is_own(field)) {
        spec.remove("update");
    }
}

/// Hands a deleted Stack to the controller. Each deletion names its user again, so that another user can
/// finish a removal that the first one may not.
pub(super) fn prepare_removal(write: &Write<'_>, stack: &mut Value) {
    let mut finalizers = meta::finalizers(stack);
    // The API server deletes all Stacks when their definition is deleted. That must not stop every site.
    if finalizers.contains(&ORPHAN) || write.user.name == apiserver_user().name {
        return;
    }

    if !finalizers.contains(&FINALIZER) {
        finalizers.push(FINALIZER);
        let finalizers = json!(finalizers);
        meta::set(stack, &["metadata", "finalizers"], finalizers);
    } else if stack["status"]["submitted"]["user"] == write.user.name
        && stack["status"]["submitted"]["generation"] == meta::generation(stack)
        && stack["status"]["state"] == REMOVING
    {
        return;
    }

    record_submission(write, stack, meta::generation(stack));
    meta::set(stack, &["status", "state"], REMOVING);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_does_not_empty_the_anonymous_volumes_again() {
        let stack = |data: &str, request: &str| {
            let data = json!({"name": data});
            json!({"spec": {"privateData": data, "request": request, "renewAnonymousVolumes": true}})
        };
        let old = stack("first", "a");

        let mut patched = stack("first", "b");
        drop_earlier_request(&mut patched, &old);
        assert_eq!(patched["spec"], json!({"privateData": {"name": "first"}, "request": "b"}));

        let mut deployed = stack("second", "b");
        drop_earlier_request(&mut deployed, &old);
        assert_eq!(deployed, stack("second", "b"));
    }
}
