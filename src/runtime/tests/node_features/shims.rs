//! Tests of the shim groups that the kubelet asks for. `scripts/shim-test` runs real shims.

use std::collections::BTreeSet;

use super::docker_support::count_events;
use super::*;
use crate::model::confinement;
use crate::runtime::engine::EngineFeatures;

fn fixture_with_groups() -> Fixture {
    let fixture = Fixture::with_simulated_clock();
    fixture.engine.set_features(EngineFeatures {
        has_shim_groups: true,
        runtimes: vec!["runsc".to_owned()],
        ..Default::default()
    });
    fixture
}

/// Returns the shim of a running container by containerd's rule: its group, or else its id.
fn shim_of(fixture: &Fixture, name: &str) -> String {
    let id = fixture.container_of(name).unwrap();
    let group = fixture.engine.container_spec(&id).unwrap().shim_group;
    if group.is_empty() { id } else { group }
}

#[tokio::test(start_paused = true)]
async fn containers_share_a_shim_with_their_pod_or_their_node() {
    for (flags, is_shared) in [("--shim-grouping pod", false), ("--shim-grouping node", true)] {
        let fixture = fixture_with_groups();
        let host = fixture.start_node_with_flags(flags);
        fixture.start_pod("a", |_| {}).await;
        fixture.start_pod("b", |_| {}).await;

        assert_eq!(shim_of(&fixture, "a"), shim_of(&fixture, "POD_a"));
        assert_eq!(shim_of(&fixture, "a") == shim_of(&fixture, "b"), is_shared);
        assert_eq!(count_events(&fixture, "ShimGroupingIgnored"), 0);
        host.tasks.shutdown().await;
    }
}

/// Starts a pod of a ReplicaSet of this Deployment, and returns its shim.
async fn start_replica(fixture: &Fixture, deployment: &str, number: u32) -> String {
    let name = format!("{deployment}-{number}");
    let set = format!("{deployment}-h{number}");
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set,
        "controller": true});

    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": pod_spec(&name),
        "metadata": {"name": name, "namespace": "default", "ownerReferences": [owner],
            "labels": {"pod-template-hash": format!("h{number}")}}});
    pod["spec"]["nodeName"] = json!("n1");
    let target = Target::all(&core::Pod::gvr(), "default");
    fixture.client.create(&target, pod, &WriteOptions::default()).await.unwrap();

    fixture.wait_for_pod(&name, |pod| pod_phase(pod) == "Running").await;
    shim_of(fixture, &name)
}

#[tokio::test(start_paused = true)]
async fn replicas_are_spread_over_four_shims_also_by_a_restarted_kubelet() {
    let fixture = fixture_with_groups();
    let mut of_web = BTreeSet::new();
    let mut of_others = BTreeSet::new();

    for number in 0..4 {
        let host = fixture.start_node_with_flags("");
        of_web.insert(start_replica(&fixture, "web", number).await);
        host.tasks.shutdown().await;
    }
    assert_eq!(of_web.len(), 4);

    for number in 0..4 {
        let host = fixture.start_node_with_flags("");
        of_others.insert(start_replica(&fixture, "worker", number).await);
        host.tasks.shutdown().await;
    }
    assert_eq!(of_others, of_web);
}

#[tokio::test(start_paused = true)]
async fn a_confined_namespace_stays_out_of_the_pool() {
    let fixture = fixture_with_groups();
    let namespace =
        json!({"metadata": {"name": "default", "labels": {confinement::LABEL: "true"}}});
    let namespaces = Target::all(&core::Namespace::gvr(), "");
    fixture.client.create(&namespaces, namespace, &WriteOptions::default()).await.unwrap();

    let host = fixture.start_node_with_flags("");
    fixture.start_pod("a", |_| {}).await;
    assert_eq!(Some(shim_of(&fixture, "a")), fixture.container_of("POD_a"));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_container_with_a_tiny_cpu_limit_has_its_own_shim() {
    let fixture = fixture_with_groups();
    let host = fixture.start_node_with_flags("");

    for (name, limit, is_alone) in [("tiny", "20m", true), ("small", "100m", false)] {
        let resources = json!({"limits": {"cpu": limit}});
        fixture.start_pod(name, |spec| spec["containers"][0]["resources"] = resources).await;
        assert_eq!(Some(shim_of(&fixture, name)) == fixture.container_of(name), is_alone);
    }
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_keeps_its_shim_when_the_flag_changes() {
    for (before, after) in [("pod", "pool"), ("pool", "node"), ("node", "pool"), ("pool", "pod")] {
        let fixture = fixture_with_groups();
        let host = fixture.start_node_with_flags(&format!("--shim-grouping {before}"));
        fixture.start_pod("old", |_| {}).await;
        let container = fixture.container_of("old").unwrap();
        let shim = shim_of(&fixture, "old");
        host.tasks.shutdown().await;

        let host = fixture.start_node_with_flags(&format!("--shim-grouping {after}"));
        fixture.start_pod("new", |_| {}).await;
        assert_ne!(shim_of(&fixture, "new"), shim);
        assert_eq!(fixture.container_of("old").unwrap(), container);

        fixture.engine.exit(&container, 1);
        fixture.wait_until(|fixture| fixture.container_of("old").is_some()).await;
        assert_eq!(shim_of(&fixture, "old"), shim);
        host.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_of_another_runtime_has_its_own_shim() {
    let fixture = fixture_with_groups();
    let classes = Target::all(&Gvr::new("node.k8s.io", "v1", "runtimeclasses"), "");
    let class = json!({"metadata": {"name": "gvisor"}, "handler": "runsc"});
    fixture.client.create(&classes, class, &WriteOptions::default()).await.unwrap();

    let host = fixture.start_node_with_flags("--shim-grouping node");
    fixture.start_pod("a", |spec| spec["runtimeClassName"] = json!("gvisor")).await;
    assert_eq!(Some(shim_of(&fixture, "a")), fixture.container_of("a"));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_old_docker_runs_pods_and_the_node_says_that_the_flag_has_no_effect() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("--shim-grouping node");

    assert_eq!(pod_phase(&fixture.start_pod("a", |_| {}).await), "Running");
    fixture.wait_until(|fixture| count_events(fixture, "ShimGroupingIgnored") == 1).await;
    host.tasks.shutdown().await;
}
