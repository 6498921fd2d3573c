//! Checks the default profile, and what a running scheduler writes to the pods that it cannot bind at once.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::config::SchedulerConfig;
use super::plugins::{DefaultingType, PluginArguments};
use super::testing::{LiveScheduler, idle_scheduler, node, pod};
use crate::object::{Status, patch};
use crate::reconcile::Object;
use crate::stdx::tasks::Tasks;

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// A pod spec that fits only on the node "a", with more fields.
fn on_a(more: Value) -> Value {
    patch::merge::apply(&json!({"nodeSelector": {"kubernetes.io/hostname": "a"}}), &more)
}

fn with_volume() -> Value {
    json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]})
}

/// Starts with the PVC "data", for which no provisioner ever creates a volume.
fn start_with_unbound_claim() -> LiveScheduler {
    let world = LiveScheduler::start("");
    let class = json!({"metadata": {"name": "late"}, "provisioner": "d",
        "volumeBindingMode": "WaitForFirstConsumer"});
    world.server.put(&StorageClass::gvr(), class);

    let claim = json!({"metadata": {"namespace": "default", "name": "data"},
        "spec": {"storageClassName": "late"}, "status": {"phase": "Pending"}});
    world.server.put(&PersistentVolumeClaim::gvr(), claim);
    world
}

fn status_of(world: &LiveScheduler, pod: &str) -> Value {
    world.get::<Pod>(pod)["status"].clone()
}

#[tokio::test]
async fn the_default_profile_has_upstreams_order_and_weights() {
    let scheduler = idle_scheduler(&Tasks::new());
    let profile = &scheduler.profiles.0[0];
    let plugins = profile.plugins.iter().map(|plugin| (plugin.name(), plugin.weight()));

    assert_eq!(
        plugins.collect::<Vec<_>>(),
        [
            ("SchedulingGates", 0),
            ("NodeUnschedulable", 0),
            ("NodeName", 0),
            ("TaintToleration", 3),
            ("NodeAffinity", 2),
            ("NodePorts", 0),
            ("NodeResourcesFit", 1),
            ("VolumeRestrictions", 0),
            ("NodeVolumeLimits", 0),
            ("VolumeBinding", 1),
            ("PodTopologySpread", 2),
            ("InterPodAffinity", 2),
            ("NodeDeclaredFeatures", 0),
            ("NodeResourcesBalancedAllocation", 1),
            ("ImageLocality", 1),
        ]
    );
    assert_eq!(profile.config.cycle.devices_weight, 2);
}

#[test]
fn the_default_arguments_are_upstreams() {
    let config = SchedulerConfig::default();
    assert_eq!([config.backoff.base.as_secs(), config.backoff.max.as_secs()], [1, 10]);

    let profile = &config.profiles[0];
    let preemption = profile.cycle.preemption.unwrap();
    assert_eq!(profile.name, "default-scheduler");
    assert_eq!([preemption.percentage, preemption.absolute], [10, 100]);
    assert_eq!(profile.arguments.volume_timeout.as_secs(), 600);
    assert_eq!(profile.arguments.device_timeout.as_secs(), 600);

    let PluginArguments { pod_affinity, spread, .. } = &profile.arguments.plugins;
    assert_eq!(pod_affinity.hard_pod_affinity_weight, 1);
    assert_eq!(spread.defaulting_type, DefaultingType::System);
}

#[test]
fn scores_count_sidecars_and_the_overhead() {
    const MIB: i64 = 1024 * 1024;
    let init = json!({"name": "init", "resources": {"requests": {"cpu": "2"}}});
    let sidecar = json!({"name": "sidecar", "restartPolicy": "Always"});

    for (spec, expected) in [
        (json!({}), (1000, 200 * MIB)),
        (json!({"initContainers": [sidecar]}), (1100, 400 * MIB)),
        (json!({"initContainers": [init, sidecar]}), (2000, 400 * MIB)),
        (json!({"initContainers": [sidecar, init]}), (2100, 400 * MIB)),
        (json!({"overhead": {"cpu": "50m", "memory": "1Mi"}}), (1050, 201 * MIB)),
        (json!({"resources": {"requests": {"cpu": "3"}}}), (3000, 200 * MIB)),
    ] {
        assert_eq!(pod("p", "1", spec.clone()).weighed, expected, "{spec}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_message_keeps_the_time_since_which_a_pod_is_pending() {
    let world = LiveScheduler::start("");
    assert!(world.place("p", "8", json!({})).await.starts_with("0/2 nodes"));
    let since = status_of(&world, "p")["conditions"][0]["lastTransitionTime"].clone();

    // The node is too small to wake the pod, which is tried again after five minutes.
    world.server.put(&Node::gvr(), node("c", "4", json!({})).to_value());
    wait(290).await;
    assert!(world.outcome("p").starts_with("0/2 nodes"));
    wait(20).await;
    assert!(world.outcome("p").starts_with("0/3 nodes"));
    assert_eq!(status_of(&world, "p")["conditions"][0]["lastTransitionTime"], since);
}

#[tokio::test(start_paused = true)]
async fn a_refused_binding_is_reported_and_tried_again() {
    for (refusal, expected) in [
        (Status::bad_request("denied"), "running Bind plugin \"DefaultBinder\": denied"),
        (Status::unavailable("no leader"), ""),
    ] {
        let world = LiveScheduler::start("");
        world.server.set_gate(move |request, _| {
            (request.target.subresource == "binding").then(|| refusal.clone())
        });
        world.add_pod("p", "1", on_a(json!({})));
        wait(5).await;

        assert_eq!(world.outcome("p"), expected);
        let reason = &status_of(&world, "p")["conditions"][0]["reason"];
        assert_eq!(*reason == "SchedulerError", !expected.is_empty());
        assert_eq!(world.server.all(&Event::gvr()).is_empty(), expected.is_empty());

        world.server.clear_gate();
        wait(11).await;
        assert_eq!(world.outcome("p"), "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_nominated_while_it_waits_for_its_volume() {
    let world = start_with_unbound_claim();
    world.add_pod("p", "1", on_a(with_volume()));
    wait(599).await;
    assert_eq!(status_of(&world, "p")["nominatedNodeName"], "a");
    assert_eq!(world.outcome("p"), "");

    world.wait_until(|| !world.outcome("p").is_empty()).await;
    let status = status_of(&world, "p");
    assert!(world.outcome("p").contains("binding volumes: timed out"), "{status}");
    assert_eq!(status["conditions"][0]["reason"], "SchedulerError");
    assert!(status["nominatedNodeName"].is_null(), "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_preempted_pod_that_waits_for_its_volume_is_not_deleted() {
    let world = start_with_unbound_claim();
    world.add_pod("low", "3", on_a(with_volume()));
    wait(1).await;
    world.add_pod("high", "3", on_a(json!({"priority": 1})));
    wait(15).await;

    assert_eq!(world.outcome("high"), "a");
    assert!(world.outcome("low").contains("1 Insufficient cpu"), "{}", world.get::<Pod>("low"));
    assert!(status_of(&world, "low")["nominatedNodeName"].is_null());
}

#[tokio::test(start_paused = true)]
async fn other_pods_are_placed_while_a_victim_terminates() {
    let world = LiveScheduler::start("");
    let mut victim = pod("victim", "3", json!({"nodeName": "a"})).pod.to_value();
    victim["metadata"]["finalizers"] = json!(["example.com/hold"]);
    world.server.put(&Pod::gvr(), victim);

    world.place("high", "3", on_a(json!({"priority": 1}))).await;
    assert_eq!(world.place("other", "3", json!({})).await, "b");
    assert_eq!(status_of(&world, "high")["nominatedNodeName"], "a");
    assert!(world.get::<Pod>("victim")["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(status_of(&world, "victim")["conditions"][0]["reason"], "PreemptionByScheduler");
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_nomination_frees_its_room_at_once() {
    let world = LiveScheduler::start("");
    let gates = json!({"schedulingGates": [{"name": "held"}]});
    let mut nominated = pod("nominated", "3", gates).pod.to_value();
    nominated["status"] = json!({"nominatedNodeName": "a"});
    let mut nominated = world.server.put(&Pod::gvr(), nominated);
    wait(1).await;
    assert!(world.place("p", "3", on_a(json!({}))).await.contains("1 Insufficient cpu"));

    nominated["status"] = json!({});
    world.server.put(&Pod::gvr(), nominated);
    wait(2).await;
    assert_eq!(world.outcome("p"), "a");
}
