//! Tests of victim selection and of the messages when preemption is not possible.

use super::*;
use crate::scheduler::cycle::{Decision, Nomination, Unschedulable};
use crate::scheduler::testing::{SchedulerFixture, pod, pod_from_json, pod_with_labels};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

fn pod_with_priority(name: &str, cpu: &str, priority: i32) -> Arc<PodInfo> {
    pod(name, cpu, json!({"priority": priority}))
}

/// Formats the nominated node and the victims' names, as in "a: first second".
fn format_node_and_victims(why: &Unschedulable) -> String {
    let Nomination::Node(node) = &why.nominate else { panic!("{why:?}") };
    let victims: Vec<&str> = why.victims.iter().map(|victim| victim.uid.as_str()).collect();
    format!("{node}: {}", victims.join(" "))
}

#[test]
fn the_node_with_the_least_important_victims_is_chosen() {
    let mut world = SchedulerFixture::with(&["a", "b", "c"]);
    world.run(pod_with_priority("a1", "2", 10), "a");
    world.run(pod_with_priority("a2", "2", 1), "a");
    world.run(pod_with_priority("b1", "4", 5), "b");
    world.run(pod_with_priority("c1", "4", 1000), "c");
    let incoming = pod_with_priority("p", "2", 100);
    let why = world.expect_unschedulable(&incoming);
    assert_eq!(
        why.message(),
        "0/3 nodes are available: 3 Insufficient cpu. preemption: found a potential placement for \
         pod on node a, preempting 1 victims"
    );
    assert_eq!(format_node_and_victims(&why), "a: a2");
    // This pod needs a whole node, and the highest victim priority is lower on node b than on node a.
    assert_eq!(
        format_node_and_victims(&world.expect_unschedulable(&pod_with_priority("p", "4", 100))),
        "b: b1"
    );
    let why = world.expect_unschedulable(&pod_with_priority("p", "2", 1));
    assert_eq!(
        why.message(),
        "0/3 nodes are available: 3 Insufficient cpu. preemption: 0/3 nodes are available: 3 No \
         preemption victims found for incoming pod."
    );
    assert_eq!(why.nominate, Nomination::Nowhere);
    // The dry run leaves the cache unchanged.
    let table = &world.cluster.table;
    let used: Vec<i64> = table.rows().map(|row| table.row(row).requested("cpu")).collect();
    assert_eq!(used, [4000, 4000, 4000]);
}

#[test]
fn preemption_frees_extended_resources() {
    let mut world = SchedulerFixture::with(&[]);
    let status = json!({"allocatable": {"cpu": "4", "memory": "1Gi", "pods": "10",
        "example.com/foo": "5"}});
    let node = crate::scheduler::testing::node("a", "4", json!({"status": status}));
    world.cluster.set_node(node);
    let with_foo = |name: &str, priority: i32| {
        let requests = json!({"requests": {"example.com/foo": "2"}});
        let container = json!({"name": "c", "image": "i", "resources": requests});
        pod(name, "0", json!({"priority": priority, "containers": [container]}))
    };
    world.run(with_foo("low", 1), "a");
    world.run(with_foo("medium", 100), "a");
    let why = world.expect_unschedulable(&with_foo("high", 1000));
    assert!(why.message().starts_with("0/1 nodes are available: 1 Insufficient example.com/foo."));
    assert_eq!(format_node_and_victims(&why), "a: low");
}

#[test]
fn budgets_are_respected_if_another_victim_exists() {
    let mut world = SchedulerFixture::with(&["a", "b"]);
    let guarded = |name: &str, priority: i32| {
        pod_with_labels(name, "4", json!({"app": "web"}), json!({"priority": priority}))
    };
    world.run(guarded("web", 1), "a");
    world.run(pod_with_priority("other", "4", 50), "b");
    let budget = |allowed: i32| -> PodDisruptionBudget {
        let status = json!({"disruptionsAllowed": allowed, "currentHealthy": 1,
            "desiredHealthy": 1, "expectedPods": 1});
        serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "default"},
            "spec": {"selector": {"matchLabels": {"app": "web"}}}, "status": status}))
        .unwrap()
    };
    let key = ("default".to_owned(), "web".to_owned());
    world.cluster.budgets.insert(key.clone(), Budget::of(&budget(0)));
    assert_eq!(
        format_node_and_victims(&world.expect_unschedulable(&pod_with_priority("p", "1", 100))),
        "b: other"
    );
    world.cluster.budgets.insert(key.clone(), Budget::of(&budget(1)));
    assert_eq!(
        format_node_and_victims(&world.expect_unschedulable(&pod_with_priority("p", "1", 100))),
        "a: web"
    );
    // Preemption violates the PodDisruptionBudget if there is no other candidate node.
    world.cluster.budgets.insert(key, Budget::of(&budget(0)));
    world.run(pod_with_priority("other", "4", 500), "b");
    assert_eq!(
        format_node_and_victims(&world.expect_unschedulable(&pod_with_priority("p", "1", 100))),
        "a: web"
    );
}

/// From upstream's e2e test: resources require one victim and topology spread a second.
#[test]
fn victims_are_chosen_by_all_filters_together() {
    let mut world = SchedulerFixture::with(&["a", "b"]);
    let web = |name: &str, cpu: &str, spec: Value| {
        pod_with_labels(name, cpu, json!({"app": "web"}), spec)
    };
    world.run(web("high", "3600m", json!({"priority": 1000})), "a");
    for name in ["low-1", "low-2", "low-3"] {
        world.run(web(name, "1200m", json!({"priority": 1})), "b");
    }
    let constraint = json!({"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}});
    let spec = json!({"priority": 100, "topologySpreadConstraints": [constraint]});
    let why = world.expect_unschedulable(&web("medium", "1200m", spec));
    assert_eq!((&why.nominate, why.victims.len()), (&Nomination::Node("b".into()), 2));
}

#[test]
fn resources_are_reserved_for_a_nominated_pod() {
    let mut world = SchedulerFixture::with(&["a"]);
    world.run(pod_with_priority("low", "4", 1), "a");
    let high = pod_with_priority("high", "3", 100);
    assert_eq!(format_node_and_victims(&world.expect_unschedulable(&high)), "a: low");
    world.cluster.nominated.set(high.clone(), "a");
    world.cluster.doomed.insert("low".to_owned());
    // While its victim is terminating, the pod does not preempt again.
    let why = world.expect_unschedulable(&high);
    assert!(
        why.message()
            .ends_with("preemption: not eligible due to a terminating pod on the nominated node.")
    );
    assert_eq!(why.nominate, Nomination::Keep);
    world.cluster.remove_pod("low");
    world.expect_unschedulable(&pod_with_priority("rival", "2", 50));
    assert!(matches!(world.run_cycle(&pod_with_priority("small", "1", 50), 0), Decision::Bind(_)));
    assert!(matches!(world.run_cycle(&pod_with_priority("above", "4", 500), 0), Decision::Bind(_)));
    assert!(matches!(world.run_cycle(&high, 0), Decision::Bind(_)));
}

#[test]
fn preemption_policy_never_is_respected() {
    let mut world = SchedulerFixture::with(&["a"]);
    world.run(pod_with_priority("low", "4", 1), "a");
    let non_preempting = pod("p", "1", json!({"priority": 100, "preemptionPolicy": "Never"}));
    assert_eq!(
        world.expect_unschedulable(&non_preempting).message(),
        "0/1 nodes are available: 1 Insufficient cpu. preemption: not eligible due to \
         preemptionPolicy=Never."
    );
}

#[test]
fn the_newest_of_equal_priority_pods_is_preempted() {
    let mut world = SchedulerFixture::with(&["a"]);
    for (name, start) in [("old", "2026-01-01T00:00:00Z"), ("young", "2026-01-02T00:00:00Z")] {
        let resources = json!({"requests": {"cpu": "2"}});
        let containers = json!([{"name": "c", "image": "i", "resources": resources}]);
        let meta = json!({"name": name, "namespace": "default", "uid": name});
        let pod = json!({"metadata": meta, "spec": {"containers": containers},
            "status": {"startTime": start}});
        world.run(pod_from_json(pod), "a");
    }
    assert_eq!(
        format_node_and_victims(&world.expect_unschedulable(&pod_with_priority("p", "2", 100))),
        "a: young"
    );
}
