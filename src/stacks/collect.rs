//! Removes the data and the builds that no revision needs, and names the images that must stay.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;

use super::error::{Error, Result};
use super::history::{self, last_success_before};
use super::left_variables;
use super::live::Live;
use super::objects::{
    DATA, OTHER_WORKLOADS, POD, REVISIONS, ROUTES, SECRET, WORKLOADS, annotation, display_name,
    items, template, texts_in,
};
use super::scope::{Author, Scope, if_found};
use super::takeover::HISTORY_TYPE;
use crate::client::{ListOptions, Propagation};
use crate::model::shared_images::{RBAC_GROUP, RBAC_RESOURCE};
use crate::model::stack::images::{PINNED_IMAGES, familiar_name, pins_in, repository_of_build};
use crate::model::stack::kind::{Outcome, Stack, StackStatus};
use crate::model::stack::parts::{DATA_OF, FOR_GENERATION, Parts, SECRET_TYPE};
use crate::model::stack::pods;
use crate::model::stack_variables::{EXPOSED_VARIABLES, WORD_PREFIX, is_credential};
use crate::object::quantity::Quantity;
use crate::object::{Value, meta, time};
use crate::reconcile::Object;

/// Lists the images of the latest revision, of the pods, and of what a rollback would restore.
pub(super) async fn name_kept_images(
    scope: &Scope,
    live: &Live,
    status: &mut StackStatus,
) -> Result<()> {
    let latest = status.latest_accepted();
    let target = status.rollback_to.and_then(|number| status.revision(number));
    // After a refused deployment, the target is the revision that runs. The one before it stays as well.
    let before = latest.and_then(|latest| last_success_before(&status.history, latest.number));
    let before = before.filter(|_revision| target == latest);

    let mut kept = BTreeSet::new();
    let mut keep_build = |name: &str| {
        kept.extend(repository_of_build(name).map(|_repository| familiar_name(name).to_owned()))
    };
    let mut pins = Vec::new();

    let with_data = status.rollback_with_data_to.and_then(|number| status.revision(number));
    for revision in [latest, before.or(target), with_data].into_iter().flatten() {
        let Some(recorded) = scope.read_images_if_whole(revision.record.as_ref()).await? else {
            continue;
        };
        pins.extend(recorded.images.into_values().map(|image| image.pin));
        for service in recorded.services.into_values() {
            keep_build(&service.image);
            pins.extend(service.own_image);
        }
    }
    for pod in live.all_pods().filter(|pod| !pod.is_deleting()) {
        keep_build(pods::image(pod));
        pins.extend(pins_in(pod.annotation(PINNED_IMAGES)).into_values());
    }

    kept.extend(pins.iter().flat_map(|pin| pin.identities().cloned()));
    status.kept_images = kept;
    Ok(())
}

/// Cleans up once after a deployment has ended, whatever its outcome. The stored status must show that end.
pub(super) async fn run(scope: &Scope, stack: &Stack, status: &mut StackStatus) -> Result<()> {
    let Some(rollout) = stack.status.deployment.as_ref().filter(|rollout| !rollout.is_collected)
    else {
        return Ok(());
    };

    let revisions =
        stack.status.history.iter().flat_map(|revision| [&revision.record, &revision.private_data]);
    let referenced = revisions.chain([&stack.spec.private_data, &rollout.record]).flatten();
    let referenced = referenced.chain(stack.status.git.iter().flat_map(|git| git.parts()));
    delete_parts(scope, &referenced.collect::<Vec<_>>(), stack.generation()).await?;
    if let Some(current) = stack.status.variables_source() {
        left_variables::forget_all_but(scope, current).await?;
    }
    if rollout.outcome == Outcome::Succeeded {
        delete_revealing_revisions(scope).await?;
    }

    // The pass that follows deletes the dropped revision's Secrets, and counts again.
    let lacks_room = lacks_room_for_secrets(scope, status).await?;
    if lacks_room && history::drop_oldest(status) {
        return Ok(());
    }

    let as_author = async {
        let author = scope.author(&rollout.author).await?;
        if lacks_room {
            delete_idle_sets(&author).await?;
        }
        delete_unused_data(&author, &stack.status).await?;
        sweep_builds(&author, status, time::parse(&rollout.author.time)).await
    };
    match as_author.await {
        // The next deployment cleans up what this one's author may not.
        Ok(()) | Err(Error::Refused(_)) => {}
        Err(passing) => return Err(passing),
    }

    status.deployment.iter_mut().for_each(|rollout| rollout.is_collected = true);
    Ok(())
}

/// Whether a quota would refuse the Secrets of another revision like the latest one.
async fn lacks_room_for_secrets(scope: &Scope, status: &StackStatus) -> Result<bool> {
    let quotas = scope.list_of::<ResourceQuota>(&scope.namespace, &ListOptions::default()).await?;
    let limits = quotas.into_iter().flat_map(|quota| quota.spec?.hard).flatten();
    let limits =
        limits.filter(|(resource, _)| matches!(resource.as_str(), "secrets" | "count/secrets"));
    let limit = limits.filter_map(|(_, limit)| Some(Quantity::parse(&limit.0).ok()?.units())).min();
    let Some((limit, latest)) = limit.zip(status.latest_accepted()) else { return Ok(false) };

    let record = scope.read_record_if_whole(latest.record.as_ref()).await?.unwrap_or_default();
    let own = record.objects.iter().filter(|object| SECRET.matches(object)).count();
    let parts = [&latest.record, &latest.private_data].into_iter().flatten();
    let needed = own + parts.map(|parts| parts.count).sum::<usize>();

    // The quota's own count follows a deletion only after a moment.
    let present = scope.select(&[SECRET], "").await?.len();
    Ok((present + needed) as i64 > limit)
}

/// Deletes the earlier ReplicaSets that have no pods, because each keeps the Secrets of its version.
/// A stack's rollback does not need them: it uses the records.
async fn delete_idle_sets(author: &Author) -> Result<()> {
    let live = Live::read(&author.scope, &[]).await?;
    for workload in live.workloads() {
        let Some(current) = live.current_set(workload) else { continue };
        for set in live.sets_of(workload) {
            let is_earlier = meta::uid(set) != meta::uid(current);
            if is_earlier && set["spec"]["replicas"] == 0 && live.owned_pods(set).is_empty() {
                author.delete(set, Propagation::Background, "a quota of Secrets is full").await?;
            }
        }
    }
    Ok(())
}

/// Deletes the records and the private data that are not `referenced`, unless a client has written them for a
/// later generation. This is what makes a revision unrecoverable, so `referenced` must come from the stored
/// status: a status that has not been stored yet may still be lost to a conflict.
pub(super) async fn delete_parts(
    scope: &Scope,
    referenced: &[&Parts],
    generation: i64,
) -> Result<()> {
    let names = BTreeSet::from_iter(referenced.iter().flat_map(|parts| parts.secret_names()));

    for secret in scope.select(&[SECRET], &format!("{DATA_OF}={}", scope.object_name)).await? {
        let is_pending =
            annotation(&secret, FOR_GENERATION).parse().is_ok_and(|own: i64| own > generation);
        if secret["type"] == SECRET_TYPE && !is_pending && !names.contains(meta::name(&secret)) {
            scope.delete(SECRET, &secret, "no revision in the history refers to it").await?;
        }
    }
    Ok(())
}

/// Deletes the versions of secrets and configs that the latest revision lacks, and that no pod, earlier
/// template or route uses. A rollback creates them again from its record.
async fn delete_unused_data(author: &Author, status: &StackStatus) -> Result<()> {
    let scope = &author.scope;
    let mut old = scope.list(&DATA).await?;
    if old.is_empty() {
        return Ok(());
    }

    // Until the first new revision, release 0.4.0 can still roll back with its own history and data.
    let latest = status.latest_accepted().filter(|latest| !latest.author.is_empty());
    let Some(record) =
        scope.read_record_if_whole(latest.and_then(|latest| latest.record.as_ref())).await?
    else {
        return Ok(());
    };

    let needed = BTreeSet::from_iter(record.objects.iter().map(display_name));
    old.retain(|data| meta::owners(data).is_empty() && !needed.contains(&display_name(data)));
    if old.is_empty() {
        return Ok(());
    }

    let mut users = scope.list(&[&WORKLOADS[..], &REVISIONS, &[POD], &ROUTES].concat()).await?;
    users.retain(|user| !meta::is_deleting(user));
    let used = texts_in(&users);
    for data in
        old.iter().filter(|data| data["type"] == HISTORY_TYPE || !used.contains(meta::name(data)))
    {
        author.delete(data, Propagation::Background, "no version of a service uses it").await?;
    }
    Ok(())
}

/// Removes the pushed builds of the stack that `status.kept_images` lacks, and that nothing else uses.
///
/// Another client may have pushed a build that it has not yet submitted. So a build goes only if the previous
/// collection has seen it too, and if it was pushed before `submitted`.
async fn sweep_builds(
    author: &Author,
    status: &mut StackStatus,
    submitted: Option<Timestamp>,
) -> Result<()> {
    let scope = &author.scope;
    let own = status.kept_images.iter().chain(&status.known_builds);
    let repositories = BTreeSet::from_iter(own.filter_map(|name| repository_of_build(name)));
    if repositories.is_empty() || !author.may("delete", RBAC_GROUP, RBAC_RESOURCE).await? {
        return Ok(());
    }

    let mut builds = scope.context.pushed_images.usable_in(&scope.namespace).await?;
    builds.retain(|image| {
        image.namespace == scope.namespace
            && repository_of_build(&image.name).is_some_and(|own| repositories.contains(own))
    });

    let mut users = scope.select(&[&WORKLOADS[..], &OTHER_WORKLOADS, &[POD]].concat(), "").await?;
    users.retain(|user| !meta::is_deleting(user));
    let mut used = BTreeSet::from_iter(texts_in(&users).into_iter().map(familiar_name));
    let stacks = scope.list_of::<Stack>(&scope.namespace, &ListOptions::default()).await?;
    let others =
        stacks.iter().filter(|other| other.name() != scope.object_name).map(|other| &other.status);
    used.extend(
        others.chain([&*status]).flat_map(|status| &status.kept_images).map(String::as_str),
    );

    let mut left = BTreeSet::new();
    for image in &builds {
        let name = familiar_name(&image.name);
        let is_old = status.known_builds.contains(name) && Some(image.pushed_at) < submitted;
        if is_old && !used.contains(name) {
            if_found(scope.context.pushed_images.remove(&scope.namespace, &image.name).await)?;
            let Scope { namespace, name: stack, .. } = scope;
            tracing::info!(namespace, stack, image = name, "removed an unused build of a stack");
        } else {
            left.insert(name.to_owned());
        }
    }
    status.known_builds = left;
    Ok(())
}

/// Deletes the earlier pod templates in which viewers could still read a private value. A stack's rollback
/// uses the records instead.
///
/// The controller does this itself, because the role `edit` cannot delete a ControllerRevision.
async fn delete_revealing_revisions(scope: &Scope) -> Result<()> {
    let workloads = scope.list(&WORKLOADS).await?;

    for kind in REVISIONS {
        for revision in scope.list(&[kind]).await? {
            let Some(owner) = meta::controller_of(&revision) else { continue };
            let workload = workloads.iter().find(|workload| owner["uid"] == meta::uid(workload));
            let Some(workload) = workload else { continue };

            // A ControllerRevision has its template in `data`, and has no replicas.
            let old = template(revision.get("data").unwrap_or(&revision));
            let is_idle = revision["spec"]["replicas"].as_i64().unwrap_or(0) == 0;
            let had_private_label = !annotation(&revision, EXPOSED_VARIABLES).is_empty()
                && annotation(workload, EXPOSED_VARIABLES).is_empty();
            if is_idle && (had_private_label || reveals(&old["spec"], &template(workload)["spec"]))
            {
                scope.delete(kind, &revision, "it shows a value that is now private").await?;
            }
        }
    }
    Ok(())
}

/// Whether the spec of an old pod has a variable, a command or a config that the current one keeps private.
fn reveals(old: &Value, current: &Value) -> bool {
    let old_variables = items(&old["containers"][0]["env"]);
    let variables = items(&current["containers"][0]["env"]);

    let has_value = old_variables.iter().filter(|old| !variables.contains(old)).any(|old| {
        let Some(value) = old["value"].as_str() else { return false };
        is_credential(meta::text(old, &["name"]), value)
            || namesake(variables, old).is_some_and(|new| new["valueFrom"].is_object())
    });
    let has_command = variables.iter().any(|new| {
        meta::text(new, &["name"]).starts_with(WORD_PREFIX)
            && namesake(old_variables, new).is_none()
    });
    let has_config = items(&old["volumes"]).iter().any(|old| {
        let new = namesake(items(&current["volumes"]), old);
        old["configMap"].is_object() && new.is_some_and(|new| new["secret"].is_object())
    });
    has_value || has_command || has_config
}

fn namesake<'a>(list: &'a [Value], item: &Value) -> Option<&'a Value> {
    list.iter().find(|other| other["name"] == item["name"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_variable(variable: Value) -> Value {
        json!({"containers": [{"env": [variable]}]})
    }

    #[test]
    fn an_old_pod_reveals_what_has_moved_to_a_secret() {
        let literal = |name: &str| with_variable(json!({"name": name, "value": "walnut"}));
        let private = |name: &str| with_variable(json!({"name": name, "valueFrom": {}}));
        let volume = |kind: &str| json!({"volumes": [{"name": "site", kind: {}}]});

        for (old, current) in [
            (literal("LICENSE"), private("LICENSE")),
            (literal("PASSWORD"), literal("MODE")),
            (literal("MODE"), private("CLUSTERD_PRIVATE_COMMAND_0")),
            (volume("configMap"), volume("secret")),
        ] {
            assert!(reveals(&old, &current), "{old}");
            assert!(!reveals(&old, &old) && !reveals(&current, &current), "{old}");
        }
        assert!(!reveals(&literal("MODE"), &literal("LEVEL")));
    }
}
