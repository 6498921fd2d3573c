//! Tests of the Deployment planner at different stages of a rollout.

use serde_json::{Value, json};

use super::*;

fn now() -> jiff::Timestamp {
    "2026-01-01T01:00:00Z".parse().unwrap()
}

fn deployment(replicas: i32, image: &str, more: Value) -> Deployment {
    let mut spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
        "progressDeadlineSeconds": 600, "revisionHistoryLimit": 2,
        "strategy": {"type": "RollingUpdate",
            "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
        "template": {"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": image}]}}});
    for (key, value) in more.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    let metadata = json!({"name": "web", "namespace": "ns", "uid": "d", "generation": 1});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

/// Builds an existing ReplicaSet with the pod template of the Deployment `of`.
fn test_replica_set(of: &Deployment, size: i32, available: i32, revision: i64) -> Arc<ReplicaSet> {
    let mut set = sets::new_replica_set(of, of.spec.as_ref().unwrap());
    sets::annotate_new_replica_set(of, &mut set, revision, true);
    set.metadata.uid = Some(format!("rs{revision}"));
    set.metadata.creation_timestamp =
        Some(format!("2026-01-01T00:00:{revision:02}Z").parse::<jiff::Timestamp>().unwrap().into());
    set.spec.as_mut().unwrap().replicas = Some(size);
    set.status = serde_json::from_value(json!({"replicas": size, "availableReplicas": available,
        "readyReplicas": available}))
    .unwrap();
    Arc::new(set)
}

fn events(plan: &Plan) -> Vec<&str> {
    plan.steps.iter().filter_map(|step| step.event.as_deref()).collect()
}

fn summarize_plan_steps(plan: &Plan) -> Vec<(&'static str, i64)> {
    let of = |step: &Step| match &step.change {
        Change::Create { object, .. } => ("create", object["spec"]["replicas"].as_i64().unwrap()),
        Change::Update { object, .. } => ("update", object["spec"]["replicas"].as_i64().unwrap()),
        Change::Delete { .. } => ("delete", 0),
        _ => ("other", 0),
    };
    plan.steps.iter().map(of).collect()
}

#[test]
fn a_new_deployment_gets_one_set_of_full_size() {
    let new = deployment(3, "one", json!({}));
    let plan = plan::plan(&new, &[], false, now());
    assert_eq!(summarize_plan_steps(&plan), [("create", 3)]);
    let expected = sets::new_replica_set(&new, new.spec.as_ref().unwrap());
    let name = expected.name();
    assert_eq!(events(&plan), [format!("Scaled up replica set {name} from 0 to 3")]);
    assert_eq!(plan.revision.as_deref(), Some("1"));
    let status = plan.status.unwrap();
    let progressing = progress::find(&status, "Progressing").unwrap();
    assert_eq!(progressing.reason.as_deref(), Some("NewReplicaSetCreated"));
    let message = format!("Created new replica set {name:?}");
    assert_eq!(progressing.message.as_deref(), Some(message.as_str()));
    assert_eq!(progress::find(&status, "Available").unwrap().status, "False");
}

#[test]
fn a_rollout_surges_then_shrinks_and_a_bad_image_stops_it() {
    let old = deployment(10, "one", json!({}));
    let new = deployment(10, "two", json!({}));
    let first = test_replica_set(&old, 10, 10, 1);
    let start = plan::plan(&new, std::slice::from_ref(&first), false, now());
    // maxSurge is 3 and maxUnavailable 2, so the old ReplicaSet is scaled down in the same reconcile.
    assert_eq!(summarize_plan_steps(&start), [("create", 3), ("update", 8)]);
    assert_eq!(start.revision.as_deref(), Some("2"));
    let stuck = plan::plan(
        &new,
        &[test_replica_set(&old, 8, 8, 1), test_replica_set(&new, 5, 0, 2)],
        false,
        now(),
    );
    assert_eq!(summarize_plan_steps(&stuck), []);
    let moving = plan::plan(
        &new,
        &[test_replica_set(&old, 8, 8, 1), test_replica_set(&new, 5, 3, 2)],
        false,
        now(),
    );
    assert_eq!(summarize_plan_steps(&moving), [("update", 5)]);
}

#[test]
fn unhealthy_old_pods_are_deleted_first() {
    let old = deployment(10, "one", json!({}));
    let new = deployment(10, "two", json!({}));
    // Half of the old pods are unavailable, which already uses up maxUnavailable.
    let plan = plan::plan(
        &new,
        &[test_replica_set(&old, 10, 5, 1), test_replica_set(&new, 3, 3, 2)],
        false,
        now(),
    );
    assert_eq!(summarize_plan_steps(&plan), [("update", 5)]);
}

#[test]
fn terminating_pods_do_not_count_as_available() {
    let old = deployment(10, "one", json!({}));
    let new = deployment(10, "two", json!({}));
    // The old ReplicaSet was scaled from 10 to 8, and its status is stale.
    let late = plan::plan(
        &new,
        &[test_replica_set(&old, 8, 10, 1), test_replica_set(&new, 5, 1, 2)],
        false,
        now(),
    );
    assert_eq!(summarize_plan_steps(&late), []);
    // The stale status of a ReplicaSet with zero replicas is ignored.
    let oldest = deployment(10, "zero", json!({}));
    let sets = [
        test_replica_set(&oldest, 0, 4, 1),
        test_replica_set(&old, 8, 8, 2),
        test_replica_set(&new, 5, 3, 3),
    ];
    let moving = plan::plan(&new, &sets, false, now());
    assert_eq!(summarize_plan_steps(&moving), [("update", 5)]);
}

#[test]
fn a_rollback_takes_the_old_set_with_a_new_revision() {
    let one = deployment(2, "one", json!({}));
    let two = deployment(2, "two", json!({}));
    let sets = [test_replica_set(&one, 0, 0, 1), test_replica_set(&two, 2, 2, 2)];
    let plan = plan::plan(&one, &sets, false, now());
    assert_eq!(plan.revision.as_deref(), Some("3"));
    let Change::Update { object, .. } = &plan.steps[0].change else { panic!("{:?}", plan.steps) };
    let annotations = &object["metadata"]["annotations"];
    assert_eq!(annotations["deployment.kubernetes.io/revision"], "3");
    assert_eq!(annotations["deployment.kubernetes.io/revision-history"], "1");
}

#[test]
fn scaling_during_a_rollout_is_proportional() {
    let old = deployment(10, "one", json!({}));
    let new = deployment(10, "two", json!({}));
    let sets = [test_replica_set(&old, 8, 8, 1), test_replica_set(&new, 5, 0, 2)];
    let mut larger = deployment(20, "two", json!({}));
    larger.status = None;
    let plan = plan::plan(&larger, &sets, false, now());
    // The total, including surge, grows from 13 to 25 replicas and keeps the ReplicaSets' ratio of 8 to
    // 5.
    assert_eq!(summarize_plan_steps(&plan), [("update", 15), ("update", 10)]);
}

#[test]
fn recreate_waits_for_the_last_old_pod() {
    let more = json!({"strategy": {"type": "Recreate"}});
    let old = deployment(3, "one", more.clone());
    let new = deployment(3, "two", more);
    let first = plan::plan(&new, &[test_replica_set(&old, 3, 3, 1)], true, now());
    assert_eq!(summarize_plan_steps(&first), [("update", 0)]);
    let waiting = plan::plan(&new, &[test_replica_set(&old, 0, 0, 1)], true, now());
    assert_eq!(summarize_plan_steps(&waiting), []);
    let then = plan::plan(&new, &[test_replica_set(&old, 0, 0, 1)], false, now());
    assert_eq!(summarize_plan_steps(&then), [("create", 3)]);
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll() {
    let old = deployment(3, "one", json!({}));
    let paused = deployment(5, "two", json!({"paused": true}));
    let plan = plan::plan(&paused, &[test_replica_set(&old, 3, 3, 1)], false, now());
    assert_eq!(summarize_plan_steps(&plan), [("update", 5)]);
    let status = plan.status.unwrap();
    let progressing = progress::find(&status, "Progressing").unwrap();
    assert_eq!(progressing.reason.as_deref(), Some("DeploymentPaused"));
    assert_eq!(progressing.status, "Unknown");
}

#[test]
fn the_deadline_passes_and_completion_cleans_the_history() {
    let mut new = deployment(1, "five", json!({}));
    let sets: Vec<_> = (1..=4)
        .map(|number| {
            test_replica_set(&deployment(1, &format!("v{number}"), json!({})), 0, 0, number)
        })
        .chain([test_replica_set(&new, 1, 0, 5)])
        .collect();
    let before = plan::plan(&new, &sets, false, now());
    new.status = before.status;
    let wait = before.requeue_after.unwrap();
    assert_eq!(wait.as_secs(), 601);
    let late = plan::plan(&new, &sets, false, now() + wait);
    let status = late.status.unwrap();
    let progressing = progress::find(&status, "Progressing").unwrap();
    assert_eq!(progressing.reason.as_deref(), Some("ProgressDeadlineExceeded"));
    assert_eq!(progressing.status, "False");
    new.status = Some(status);
    let mut sets = sets;
    sets[4] = test_replica_set(&new, 1, 1, 5);
    let done = plan::plan(&new, &sets, false, now() + wait);
    let status = done.status.unwrap();
    let progressing = progress::find(&status, "Progressing").unwrap();
    assert_eq!(progressing.reason.as_deref(), Some("NewReplicaSetAvailable"));
    new.status = Some(status);
    let settled = plan::plan(&new, &sets, false, now() + wait);
    assert_eq!(summarize_plan_steps(&settled), [("delete", 0), ("delete", 0)]);
    assert_eq!(settled.status, None);
    assert_eq!(settled.requeue_after, None);
}

#[test]
fn two_billion_replicas_and_their_surge_do_not_overflow() {
    let old = deployment(2_000_000_000, "one", json!({}));
    let first = plan::plan(&old, &[], false, now());
    assert_eq!(summarize_plan_steps(&first), [("create", 2_000_000_000)]);

    let new = deployment(2_000_000_000, "two", json!({}));
    let rollout = plan::plan(&new, &[test_replica_set(&old, 2_000_000_000, 0, 1)], false, now());
    assert_eq!(summarize_plan_steps(&rollout)[0], ("create", 147_483_647));
}

#[test]
fn terminating_replicas_are_added_up_once_every_set_has_counted_them() {
    let old = deployment(1, "one", json!({}));
    let new = deployment(1, "two", json!({}));
    let with = |of: &Deployment, revision: i64, status: Value| {
        let mut set = (*test_replica_set(of, 1, 1, revision)).clone();
        set.status = serde_json::from_value(status).unwrap();
        Arc::new(set)
    };
    let counted = json!({"replicas": 1, "observedGeneration": 1, "terminatingReplicas": 2});

    for (status, expected) in [
        (counted.clone(), Some(4)),
        (json!({"replicas": 0}), Some(2)),
        (json!({"replicas": 1, "observedGeneration": 1}), None),
    ] {
        let sets = [with(&old, 1, counted.clone()), with(&new, 2, status)];
        assert_eq!(
            plan::plan(&new, &sets, false, now()).status.unwrap().terminating_replicas,
            expected
        );
    }
}

#[test]
fn a_task_that_has_ended_is_no_stuck_rollout() {
    use crate::object::annotations::{ENDED, ENDED_REASON, ended_mark};

    let mut task = deployment(1, "one", json!({}));
    let set = test_replica_set(&task, 1, 0, 1);
    let reason = |task: &Deployment, base: &_| {
        let status = progress::rollout_status(task, base, &[&set], Some(&set), now());
        (progress::find(&status, "Progressing").unwrap().reason.clone().unwrap(), status)
    };

    let mark = ended_mark(set.label("pod-template-hash").unwrap(), 1);
    task.metadata.annotations = Some([(ENDED.to_owned(), mark)].into());
    let (while_marked, status) = reason(&task, &Default::default());
    assert_eq!(while_marked, ENDED_REASON);

    task.metadata.annotations = None;
    assert_eq!(reason(&task, &status).0, "ReplicaSetUpdated");
}

#[test]
fn a_stopped_deployment_stops_all_its_sets_and_misses_no_deadline() {
    use crate::object::lifecycle::STOPPED;

    let mut web = deployment(1, "one", json!({}));
    let running = test_replica_set(&web, 1, 0, 1);
    web.metadata.annotations = Some([(STOPPED.to_owned(), "true".to_owned())].into());
    let stopped = sets::stopped_like(&web, &running);
    assert_eq!(stopped.annotation(STOPPED), Some("true"));

    let sets = [&stopped];
    let status = progress::rollout_status(&web, &Default::default(), &sets, Some(&stopped), now());
    let later = now() + std::time::Duration::from_secs(86_400);
    let status = progress::rollout_status(&web, &status, &sets, Some(&stopped), later);
    assert_eq!(progress::find(&status, "Progressing").unwrap().status, "True");

    web.metadata.annotations = None;
    assert_eq!(sets::stopped_like(&web, &stopped).annotation(STOPPED), None);
}
