//! Runs the rebalancer and the scheduler in simulated time. The tests create and start the pods.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, Target};
use crate::object::{Status, meta, time};
use crate::reconcile::Informers;
use crate::stdx::clock::SystemClock;

const REPLICAS: usize = 6;
/// A node whose kubelet does nothing.
const LOST_NODE: &str = "lost";

struct World {
    server: FakeServer,
    tasks: Tasks,
    created: usize,
    /// The node that new pods are put on, bypassing the scheduler.
    forced_node: Option<&'static str>,
    pod_spec: Value,
}

impl World {
    /// Starts with all replicas on the node "a".
    async fn start(annotation: &str, pod_spec: Value) -> Self {
        let (clock, tasks) = (SystemClock::shared(), Tasks::new());
        let server = FakeServer::new(clock.clone());
        let informers = Informers::new(server.client(), &tasks);
        let context = Context { client: server.client(), informers, clock };
        start_with_config(context, SchedulerConfig::default(), server.client(), &tasks);
        let selector = json!({"matchLabels": {"app": "web"}});
        let spec = json!({"replicas": REPLICAS, "selector": selector, "template": {}});
        let status = json!({"replicas": REPLICAS, "updatedReplicas": REPLICAS,
            "availableReplicas": REPLICAS, "observedGeneration": 1});
        let metadata = json!({"namespace": "ns", "name": "web", "generation": 1,
            "annotations": {REBALANCE: annotation}});
        let deployment = json!({"metadata": metadata, "spec": spec, "status": status});
        let owners = owned_by("Deployment", &server.put(&Deployment::gvr(), deployment));
        let metadata = json!({"namespace": "ns", "name": "web", "ownerReferences": owners});
        server.put(&ReplicaSet::gvr(), json!({"metadata": metadata, "spec": spec}));
        let mut world = Self { server, tasks, created: 0, forced_node: Some("a"), pod_spec };
        world.join("a", Timestamp::UNIX_EPOCH);
        world.run(5).await;
        world.forced_node = None;
        world
    }

    fn join(&self, name: &str, ready_since: Timestamp) {
        let since = time::seconds(ready_since);
        let status = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": since}]});
        let metadata = json!({"name": name, "labels": {"kubernetes.io/hostname": name}});
        self.server.put(&Node::gvr(), json!({"metadata": metadata, "status": status}));
    }

    fn create_pod(&mut self) {
        self.created += 1;
        let owners = owned_by("ReplicaSet", &self.server.all(&ReplicaSet::gvr())[0]);
        let mut pod = json!({"spec": self.pod_spec, "metadata": {"namespace": "ns",
            "name": format!("web-{}", self.created), "labels": {"app": "web"},
            "ownerReferences": owners}});
        pod["spec"]["containers"] = json!([{"name": "c", "image": "i"}]);
        if let Some(node) = self.forced_node {
            pod["spec"]["nodeName"] = node.into();
        }
        self.server.put(&Pod::gvr(), pod);
    }

    /// Acts as the ReplicaSet controller and the kubelets, and checks that one pod at most is down.
    async fn run(&mut self, seconds: usize) {
        for _ in 0..seconds / 5 {
            let pods = self.server.all(&Pod::gvr());
            let is_up =
                |pod: &&Value| pod["status"]["phase"] == "Running" && !meta::is_deleting(pod);
            let up = pods.iter().filter(is_up).count();
            assert!(up + 1 >= REPLICAS || self.created == 0 || self.forced_node.is_some());
            let present = pods.iter().filter(|pod| pod["spec"]["nodeName"] != LOST_NODE).count();
            (present..REPLICAS).for_each(|_| self.create_pod());
            sleep(Duration::from_secs(1)).await;
            for mut pod in self.server.all(&Pod::gvr()) {
                if pod["spec"]["nodeName"] == LOST_NODE {
                    continue;
                }
                if meta::is_deleting(&pod) {
                    let target = Target::object(&Pod::gvr(), "ns", meta::name(&pod));
                    let now = DeleteOptions { grace_period_seconds: Some(0), ..Default::default() };
                    self.server.client().delete(&target, &now).await.unwrap();
                } else if pod["spec"]["nodeName"].is_string() {
                    pod["status"] = json!({"phase": "Running",
                        "conditions": [{"type": "Ready", "status": "True"}]});
                    self.server.put(&Pod::gvr(), pod);
                }
            }
            sleep(Duration::from_secs(4)).await;
        }
    }

    /// Returns the numbers of pods on "a", "b" and "c", and the number of evictions.
    async fn finish(self) -> ([usize; 3], usize) {
        let pods = self.server.all(&Pod::gvr());
        let on = |node: &str| pods.iter().filter(|pod| pod["spec"]["nodeName"] == node).count();
        self.tasks.shutdown().await;
        (["a", "b", "c"].map(on), self.created - REPLICAS)
    }
}

fn owned_by(kind: &str, owner: &Value) -> Value {
    json!([{"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": meta::uid(owner),
        "controller": true}])
}

#[tokio::test(start_paused = true)]
async fn pods_spread_over_new_nodes_with_the_fewest_moves() {
    let mut world = World::start("true", json!({})).await;
    world.join("b", Timestamp::UNIX_EPOCH);
    world.join("c", Timestamp::UNIX_EPOCH);
    world.run(200).await;
    assert_eq!(world.finish().await, ([2, 2, 2], 4));
}

#[tokio::test(start_paused = true)]
async fn pods_stay_unless_they_are_annotated_and_would_move_to_a_settled_node() {
    let pinned = json!({"nodeSelector": {"kubernetes.io/hostname": "a"}});
    for (annotation, spec, ready_since) in [
        ("false", json!({}), Timestamp::UNIX_EPOCH),
        ("true", pinned, Timestamp::UNIX_EPOCH),
        ("true", json!({"schedulerName": "other"}), Timestamp::UNIX_EPOCH),
        ("true", json!({}), SystemClock::shared().now() + Duration::from_secs(3600)),
    ] {
        let mut world = World::start(annotation, spec).await;
        world.join("b", ready_since);
        world.run(30).await;
        assert_eq!(world.finish().await, ([6, 0, 0], 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_does_not_help_is_not_repeated() {
    let mut world = World::start("true", json!({})).await;
    world.forced_node = Some("a");
    world.join("b", Timestamp::UNIX_EPOCH);
    world.run(200).await;
    assert_eq!(world.finish().await, ([6, 0, 0], 1));
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_deployment_allows_another_move() {
    let mut world = World::start("true", json!({})).await;
    world.forced_node = Some("a");
    world.join("b", Timestamp::UNIX_EPOCH);
    world.run(30).await;
    world.forced_node = None;
    let mut deployment = world.server.all(&Deployment::gvr()).remove(0);
    deployment["metadata"]["generation"] = 2.into();
    deployment["status"]["observedGeneration"] = 2.into();
    world.server.put(&Deployment::gvr(), deployment);
    world.run(120).await;
    assert_eq!(world.finish().await, ([3, 3, 0], 4));
}

#[tokio::test(start_paused = true)]
async fn a_terminating_pod_on_a_lost_node_does_not_stop_the_moves() {
    let mut world = World::start("true", json!({})).await;
    let owners = owned_by("ReplicaSet", &world.server.all(&ReplicaSet::gvr())[0]);
    let metadata = json!({"namespace": "ns", "name": "stuck", "ownerReferences": owners,
        "deletionTimestamp": "2000-01-01T00:00:00Z"});
    let spec = json!({"nodeName": LOST_NODE, "containers": [{"name": "c", "image": "i"}]});
    world.server.put(&Pod::gvr(), json!({"metadata": metadata, "spec": spec}));
    world.server.put(&Node::gvr(), json!({"metadata": {"name": LOST_NODE}}));
    world.join("b", Timestamp::UNIX_EPOCH);
    world.run(120).await;
    assert_eq!(world.finish().await, ([3, 3, 0], 3));
}

#[tokio::test(start_paused = true)]
async fn a_refused_eviction_is_tried_again() {
    let mut world = World::start("true", json!({})).await;
    world.server.set_gate(|request, _| {
        (request.target.subresource == "eviction").then(|| Status::too_many_requests("budget", 0))
    });
    world.join("b", Timestamp::UNIX_EPOCH);
    world.run(60).await;
    assert_eq!(world.created, REPLICAS);
    world.server.clear_gate();
    world.run(120).await;
    assert_eq!(world.finish().await, ([3, 3, 0], 3));
}
