//! Maintains the flow control objects on the leader: the `Dangling` condition of each FlowSchema, and the
//! default objects according to their auto-update annotation.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use jiff::Timestamp;
use serde_json::json;
use tokio::time::Instant;

use crate::api::flow_control::defaults::{self, AUTO_UPDATE};
use crate::api::flow_control::{GROUP, LEVELS, SCHEMAS};
use crate::api::objects::SharedObjects;
use crate::client::{Client, DeleteOptions, SharedClient, Target, WriteOptions};
use crate::object::status::Result;
use crate::object::{Gvr, Value, meta, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// How long a default object may stay changed or deleted, as upstream. An administrator can replace it in
/// the meantime.
const REPAIR_DELAY: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const CHANGES_PER_PASS_MAX: usize = 256;
/// Upstream's field managers.
const SPEC_MANAGER: &str = "api-priority-and-fairness-config-producer-v1";
const STATUS_MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";

#[derive(Debug, PartialEq)]
enum Write {
    Create(Value),
    Update(Value),
    UpdateStatus(Value),
    Delete(Value),
}

/// Starts the controller. `client` must act as [`super::apiserver_user`].
pub(crate) fn spawn(
    tasks: &Tasks,
    objects: SharedObjects,
    client: SharedClient,
    clock: SharedClock,
) {
    tasks.spawn_loop("flow control objects", RESTART, move || {
        run(objects.clone(), client.clone(), clock.clone())
    });
}

async fn run(
    objects: SharedObjects,
    client: SharedClient,
    clock: SharedClock,
) -> anyhow::Result<()> {
    let changes = stream::select(objects.follow(LEVELS, GROUP), objects.follow(SCHEMAS, GROUP));
    let mut changes = changes.map(drop).ready_chunks(CHANGES_PER_PASS_MAX);
    let mut repair_at: Option<Instant> = None;
    let mut retry_at: Option<Instant> = None;

    loop {
        let wake_at = retry_at.into_iter().chain(repair_at).min();
        tokio::select! {
            changed = changes.next() => anyhow::ensure!(changed.is_some(), "the watch ended"),
            () = tokio::time::sleep_until(wake_at.unwrap_or_else(Instant::now)),
                if wake_at.is_some() => {}
        }

        let levels = objects.list(LEVELS, GROUP, "");
        let schemas = objects.list(SCHEMAS, GROUP, "");
        let mut writes = plan_repairs(defaults::levels(), &levels);
        writes.extend(plan_repairs(defaults::schemas(), &schemas));
        // Repairs are held back for `REPAIR_DELAY`; conditions are written at once.
        if writes.is_empty() || repair_at.is_some_and(|at| at <= Instant::now()) {
            repair_at = None;
        } else {
            repair_at.get_or_insert(Instant::now() + REPAIR_DELAY);
            writes.clear();
        }

        writes.extend(schemas.iter().filter_map(|it| plan_dangling(it, &levels, clock.now())));
        retry_at = None;
        for write in writes {
            // A conflict means that another change is about to arrive.
            if let Err(error) = execute(&*client, write).await
                && !matches!(error.code, 404 | 409)
            {
                tracing::warn!(%error, "failed to update a flow control object");
                retry_at = Some(Instant::now() + RETRY_DELAY);
            }
        }
    }
}

async fn execute(client: &dyn Client, write: Write) -> Result<Value> {
    let target = |object: &Value, name: &str| {
        let resource = if object["kind"] == "FlowSchema" { SCHEMAS } else { LEVELS };
        Target::object(&Gvr::new(GROUP, "v1", resource), "", name)
    };
    let named = |object: &Value| target(object, meta::name(object));
    let by = |name: &str| WriteOptions { field_manager: name.to_owned(), ..Default::default() };

    match write {
        Write::Create(it) => client.create(&target(&it, ""), it, &by(SPEC_MANAGER)).await,
        Write::Update(it) => client.update(&named(&it), it, &by(SPEC_MANAGER)).await,
        Write::UpdateStatus(it) => {
            client.update(&named(&it).sub("status"), it, &by(STATUS_MANAGER)).await
        }
        Write::Delete(it) => {
            let uid = Some(meta::uid(&it).to_owned());
            client.delete(&named(&it), &DeleteOptions { uid, ..Default::default() }).await
        }
    }
}

/// Reads the auto-update annotation, which is a Go boolean.
fn auto_update(object: &Value) -> Option<bool> {
    match meta::text(object, &["metadata", "annotations", AUTO_UPDATE]) {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Returns `stored` with the default spec, unless the administrator has taken it over, and with an
/// annotation that says which is the case. Returns `None` if nothing changes.
pub(super) fn restored(default: &Value, stored: &Value) -> Option<Value> {
    let name = meta::name(default);
    let is_managed = defaults::is_mandatory(name)
        || auto_update(stored).unwrap_or(meta::generation(stored) == 1);

    let mut object = stored.clone();
    // The shares of the exempt level belong to the administrator.
    if is_managed && default["spec"]["type"] != "Exempt" {
        object["spec"] = default["spec"].clone();
    }
    if auto_update(stored) != Some(is_managed) {
        meta::set(&mut object, &["metadata", "annotations", AUTO_UPDATE], is_managed.to_string());
    }
    (object != *stored).then_some(object)
}

/// Restores the default objects of one kind, and deletes former defaults.
fn plan_repairs(defaults: Vec<Value>, stored: &[Arc<Value>]) -> Vec<Write> {
    let is_obsolete = |object: &&Arc<Value>| {
        auto_update(object) == Some(true)
            && !meta::is_deleting(object)
            && defaults.iter().all(|default| meta::name(default) != meta::name(object))
    };
    let mut writes: Vec<Write> =
        stored.iter().filter(is_obsolete).map(|it| Write::Delete(Value::clone(it))).collect();

    for default in defaults {
        match stored.iter().find(|object| meta::name(object) == meta::name(&default)) {
            Some(object) => writes.extend(restored(&default, object).map(Write::Update)),
            None => writes.push(Write::Create(default)),
        }
    }
    writes
}

fn plan_dangling(schema: &Value, levels: &[Arc<Value>], now: Timestamp) -> Option<Write> {
    let level = meta::text(schema, &["spec", "priorityLevelConfiguration", "name"]);
    let (status, reason, verdict) = match levels.iter().any(|it| meta::name(it) == level) {
        true => ("False", "Found", "and it exists"),
        false => ("True", "NotFound", "but there is no such object"),
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {level:?} {verdict}"
    );

    let mut conditions = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let is_current = |it: &Value| {
        it["type"] == "Dangling" && it["status"] == status && it["message"] == message.as_str()
    };
    if conditions.iter().any(is_current) {
        return None;
    }

    conditions.retain(|condition| condition["type"] != "Dangling");
    conditions.push(json!({"type": "Dangling", "status": status, "reason": reason,
        "message": message, "lastTransitionTime": time::seconds(now)}));
    let mut schema = schema.clone();
    meta::set(&mut schema, &["status", "conditions"], conditions);
    Some(Write::UpdateStatus(schema))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::MemoryObjects;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::SystemClock;

    #[test]
    fn the_annotation_decides_who_owns_a_suggested_spec() {
        let all = defaults::levels();
        for (name, annotation, generation, restores_spec, new_annotation) in [
            ("system", "true", 2, true, "true"),
            ("system", "false", 2, false, "false"),
            ("system", "", 1, true, "true"),
            ("system", "", 2, false, "false"),
            ("catch-all", "false", 2, true, "true"),
            ("exempt", "true", 2, false, "true"),
        ] {
            let default = all.iter().find(|it| meta::name(it) == name).unwrap();
            let stored = json!({"spec": {"edited": true}, "metadata":
                {"name": name, "generation": generation, "annotations": {AUTO_UPDATE: annotation}}});
            let new = restored(default, &stored).unwrap_or(stored);
            assert_eq!(new["spec"] == default["spec"], restores_spec, "{name} {annotation}");
            assert_eq!(new["metadata"]["annotations"][AUTO_UPDATE], new_annotation);
            assert_eq!(restored(default, &new), None);
        }
    }

    #[test]
    fn only_former_defaults_are_deleted() {
        let object = |annotation: &str| {
            Arc::new(json!({"metadata": {"name": "old", "annotations": {AUTO_UPDATE: annotation}}}))
        };
        let writes = plan_repairs(Vec::new(), &[object("true"), object("false"), object("")]);
        assert_eq!(writes, [Write::Delete(Value::clone(&object("true")))]);
    }

    #[test]
    fn the_dangling_condition_follows_the_level_and_keeps_other_conditions() {
        let level = [Arc::new(json!({"metadata": {"name": "a"}}))];
        let mut schema = json!({"spec": {"priorityLevelConfiguration": {"name": "a"}},
            "status": {"conditions": [{"type": "Other"}]}});
        for (levels, status) in [(&level[..0], "True"), (&level[..], "False")] {
            let write = plan_dangling(&schema, levels, Timestamp::UNIX_EPOCH);
            let Some(Write::UpdateStatus(new)) = write else { panic!("{write:?}") };
            schema = new;
            assert_eq!(schema["status"]["conditions"][0]["type"], "Other");
            assert_eq!(schema["status"]["conditions"][1]["status"], status);
            assert_eq!(plan_dangling(&schema, levels, Timestamp::UNIX_EPOCH), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_defaults_return_after_a_minute() {
        let (clock, tasks) = (SystemClock::shared(), Tasks::new());
        let server = FakeServer::new(clock.clone());
        spawn(&tasks, Arc::new(MemoryObjects::default()), server.client(), clock);
        let count = |resource: &str| server.all(&Gvr::new(GROUP, "v1", resource)).len();
        tokio::time::sleep(Duration::from_secs(59)).await;
        assert_eq!((count(LEVELS), count(SCHEMAS)), (0, 0));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!((count(LEVELS), count(SCHEMAS)), (8, 11));
    }
}
