//! The controller with fake clusters, in simulated time.

mod planning;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::manifest::ORIGIN;
use crate::client::fake::FakeServer;
use crate::client::fake::flaky::FlakyClient;
use crate::client::{DeleteOptions, PatchKind, SharedClient, Target, WriteOptions};
use crate::federation::Context;
use crate::federation::kinds::{Cluster, OverridePolicy, PropagationPolicy};
use crate::federation::members::{Capacity, Connection, Health, Member, Members};
use crate::object::federation::HUB_LABEL;
use crate::object::{Gvk, Gvr, Value, meta};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informers, Object, Recorder};
use crate::stdx::clock::{SharedClock, TokioClock};
use crate::stdx::tasks::Tasks;

const HUB_ID: &str = "hub-id";

fn gvr(kind: &str) -> Gvr {
    match kind {
        "Deployment" => Gvr::new("apps", "v1", "deployments"),
        "PropagationPolicy" => PropagationPolicy::gvr(),
        "OverridePolicy" => OverridePolicy::gvr(),
        "Cluster" => Cluster::gvr(),
        _ => Gvr::new("", "v1", format!("{}s", kind.to_lowercase())),
    }
}

fn object(kind: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = gvr(kind).group_version().to_string().into();
    fields["kind"] = kind.into();
    fields["metadata"]["name"] = name.into();
    if !matches!(kind, "Cluster" | "Namespace") {
        fields["metadata"]["namespace"] = "shop".into();
    }
    fields
}

fn deployment(replicas: i64) -> Value {
    let labels = json!({"app": "web"});
    let from = json!([{"configMapRef": {"name": "settings"}}]);
    let pod = json!({"containers": [{"name": "web", "image": "web:1", "envFrom": from}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let spec =
        json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": template});
    object("Deployment", "web", json!({"spec": spec}))
}

fn named(cluster: &str) -> Value {
    json!({"matchLabels": {"federation.clusterd.io/name": cluster}})
}

fn two_to_one() -> Value {
    json!({
        "resources": [{"apiVersion": "apps/v1", "kind": "Deployment"}],
        "replicas": "Weighted",
        "weights": [{"clusterSelector": named("a"), "weight": 2}],
        "failoverSeconds": 60,
    })
}

fn find(server: &FakeServer, kind: &str, name: &str) -> Option<Value> {
    server.all(&gvr(kind)).into_iter().find(|it| meta::name(it) == name)
}

async fn create(server: &FakeServer, body: Value) {
    let target = Target::all(&gvr(meta::text(&body, &["kind"])), meta::namespace(&body));
    server.client().create(&target, body, &WriteOptions::default()).await.unwrap();
}

async fn patch(server: &FakeServer, kind: &str, name: &str, patch: Value) {
    let target = Target::object(&gvr(kind), if kind == "Cluster" { "" } else { "shop" }, name);
    server
        .client()
        .patch(&target, PatchKind::Merge, patch, &WriteOptions::default())
        .await
        .unwrap();
}

async fn delete(server: &FakeServer, kind: &str, name: &str) {
    let target = Target::object(&gvr(kind), if kind == "Cluster" { "" } else { "shop" }, name);
    server.client().delete(&target, &DeleteOptions::default()).await.unwrap();
}

async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// A hub with the members a and b.
struct Fleet {
    clock: SharedClock,
    hub: FakeServer,
    servers: BTreeMap<&'static str, FakeServer>,
    members: Members,
    tasks: Tasks,
}

impl Fleet {
    /// Starts with a Deployment of 6 replicas, its ConfigMap and a policy. Nothing has been planned yet.
    async fn with_policy(spec: Value) -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let server = || FakeServer::new(clock.clone());
        let (hub, servers) = (server(), BTreeMap::from([("a", server()), ("b", server())]));
        let mut fleet =
            Self { clock, hub, servers, members: Members::detached(), tasks: Tasks::new() };
        for name in ["a", "b"] {
            create(&fleet.hub, object("Cluster", name, json!({}))).await;
            fleet.connect(name);
        }
        create(&fleet.hub, object("Namespace", "shop", json!({}))).await;
        create(&fleet.hub, object("ConfigMap", "settings", json!({"data": {"k": "1"}}))).await;
        create(&fleet.hub, object("ConfigMap", "unrelated", json!({}))).await;
        create(&fleet.hub, deployment(6)).await;
        create(&fleet.hub, object("PropagationPolicy", "web", json!({"spec": spec}))).await;
        fleet.restart().await;
        fleet
    }

    async fn restart(&mut self) {
        self.tasks.shutdown().await;
        self.tasks = Tasks::new();
        // A new leader reads the Clusters again, with what the former one has recorded in them.
        for member in self.members.list() {
            let client = member.connection.as_ref().map(|it| it.client.clone());
            self.set_member(member.name(), member.health, client);
        }
        let (client, clock) = (self.hub.client(), self.clock.clone());
        let informers = Informers::new(client.clone(), &self.tasks);
        let context = Context {
            recorder: Recorder::new(client.clone(), clock.clone(), &self.tasks, "federation", ""),
            resource_of: Arc::new(|gvk: &Gvk| {
                (gvk.kind != "Unknown").then(|| (gvr(&gvk.kind), true))
            }),
            members: self.members.clone(),
            policies: informers.of(),
            overrides: informers.of(),
            hub_id: HUB_ID.to_owned(),
            client,
            informers,
            clock,
        };
        context.policies.synced().await;
        context.overrides.synced().await;
        super::start(&context, &self.tasks);
    }

    fn set_member(&self, name: &str, health: Health, client: Option<SharedClient>) {
        let cluster = Cluster::from_value(find(&self.hub, "Cluster", name).unwrap()).unwrap();
        let connection = client.map(|client| Arc::new(Connection { client }));
        let free = Capacity { pods: if name == "a" { 100 } else { 50 }, ..Capacity::default() };
        self.members.set(Member { cluster: Arc::new(cluster), health, free, connection });
    }

    fn connect(&self, name: &str) {
        self.set_member(name, Health::Ready, Some(self.servers[name].client()));
    }

    fn lose(&self, name: &str) {
        self.set_member(name, Health::Lost { since: self.clock.now() }, None);
    }

    fn field(&self, pointer: &str) -> Value {
        let of = |server| find(server, "Deployment", "web")?.pointer(pointer).cloned();
        self.servers.values().map(of).collect::<Vec<Option<Value>>>().into()
    }

    fn replicas(&self) -> Value {
        self.field("/spec/replicas")
    }

    fn images(&self) -> Value {
        self.field("/spec/template/spec/containers/0/image")
    }

    fn reason(&self) -> Value {
        find(&self.hub, "PropagationPolicy", "web").unwrap()["status"]["conditions"][0]["reason"]
            .clone()
    }

    /// Returns the number of writes to the hub and to each member since the last call.
    fn writes(&self) -> [usize; 3] {
        [&self.hub, &self.servers["a"], &self.servers["b"]].map(|server| server.take_log().len())
    }

    /// Acts as a member's Deployment controller.
    fn finish_rollout(&self, name: &str, succeeds: bool) {
        let mut copy = find(&self.servers[name], "Deployment", "web").unwrap();
        let count = copy["spec"]["replicas"].clone();
        let state = if succeeds { "True" } else { "False" };
        copy["status"] = json!({
            "observedGeneration": meta::generation(&copy),
            "replicas": count, "updatedReplicas": count, "readyReplicas": count, "availableReplicas": count,
            "conditions": [{"type": "Progressing", "status": state}],
        });
        self.servers[name].put(&gvr("Deployment"), copy);
    }

    async fn set_image(&self, image: &str) {
        let containers = json!([{"name": "web", "image": image}]);
        let change = json!({"spec": {"template": {"spec": {"containers": containers}}}});
        patch(&self.hub, "Deployment", "web", change).await;
        pass(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_copy_is_written_once_and_neither_rest_nor_a_restart_writes() {
    let mut fleet = Fleet::with_policy(two_to_one()).await;
    pass(3).await;
    assert_eq!((fleet.replicas(), fleet.reason()), (json!([4, 2]), json!("Propagated")));
    assert_eq!(fleet.servers["b"].all(&gvr("ConfigMap")).len(), 1);
    assert_eq!(fleet.writes()[1..], [2, 2]);
    fleet.finish_rollout("a", true);
    fleet.finish_rollout("b", true);
    pass(3).await;
    assert_eq!(find(&fleet.hub, "Deployment", "web").unwrap()["status"]["readyReplicas"], 6);
    assert_eq!(fleet.writes(), [1, 0, 0]);
    pass(3600).await;
    fleet.restart().await;
    pass(3600).await;
    assert_eq!(fleet.writes(), [0, 0, 0]);
    patch(&fleet.hub, "Deployment", "web", json!({"spec": {"replicas": 7}})).await;
    pass(3).await;
    assert_eq!(fleet.replicas(), json!([5, 2]));
    assert_eq!(fleet.writes()[1..], [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn dependencies_arrive_first_and_a_missing_one_delays_nothing() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    let version = |kind: &str, name: &str| -> u64 {
        meta::resource_version(&find(&fleet.servers["a"], kind, name).unwrap()).parse().unwrap()
    };
    pass(1).await;
    assert!(version("ConfigMap", "settings") < version("Deployment", "web"));
    let account = json!({"imagePullSecrets": [{"name": "pull"}, {"name": "missing"}]});
    create(&fleet.hub, object("Secret", "pull", json!({}))).await;
    create(&fleet.hub, object("ServiceAccount", "robot", account)).await;
    let pod = json!({"serviceAccountName": "robot"});
    patch(&fleet.hub, "Deployment", "web", json!({"spec": {"template": {"spec": pod}}})).await;
    pass(1).await;
    assert!(version("Secret", "pull") < version("ServiceAccount", "robot"));
    assert!(version("ServiceAccount", "robot") < version("Deployment", "web"));
}

#[tokio::test(start_paused = true)]
async fn drift_is_corrected_and_added_fields_stay() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    pass(3).await;
    let drift = json!({"data": {"k": "changed", "own": "kept"}});
    patch(&fleet.servers["a"], "ConfigMap", "settings", drift).await;
    delete(&fleet.servers["b"], "Deployment", "web").await;
    fleet.writes();
    pass(600).await;
    let settings = find(&fleet.servers["a"], "ConfigMap", "settings").unwrap();
    assert_eq!(settings["data"], json!({"k": "1", "own": "kept"}));
    assert_eq!(fleet.replicas(), json!([4, 2]));
    assert_eq!(fleet.writes()[1..], [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_contested_copy_is_corrected_with_backoff_and_a_change_does_not_wait() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    let member = &fleet.servers["a"];
    let value = || find(member, "ConfigMap", "settings").unwrap()["data"]["k"].clone();
    pass(3).await;
    let mut corrections = 0;
    for _ in 0..400 {
        if value() == "1" {
            corrections += 1;
            patch(member, "ConfigMap", "settings", json!({"data": {"k": "own"}})).await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!((8..=13).contains(&corrections), "{corrections}");
    patch(&fleet.hub, "ConfigMap", "settings", json!({"data": {"k": "2"}})).await;
    pass(1).await;
    assert_eq!(value(), "2");
}

#[tokio::test(start_paused = true)]
async fn a_foreign_object_is_reported_and_never_written() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    create(&fleet.servers["b"], deployment(9)).await;
    pass(600).await;
    assert_eq!((fleet.replicas(), fleet.reason()), (json!([4, 9]), json!("Conflict")));
    fleet.writes();
    pass(600).await;
    assert_eq!(fleet.writes(), [0, 0, 0]);
    delete(&fleet.hub, "Deployment", "web").await;
    pass(3).await;
    assert_eq!(fleet.replicas(), json!([null, 9]));
    create(&fleet.hub, deployment(6)).await;
    let adopt = json!({"metadata": {"labels": {HUB_LABEL: HUB_ID}}});
    patch(&fleet.servers["b"], "Deployment", "web", adopt).await;
    pass(3).await;
    assert_eq!((fleet.replicas(), fleet.reason()), (json!([4, 2]), json!("Propagated")));
}

#[tokio::test(start_paused = true)]
async fn an_object_that_has_inherited_the_label_is_not_a_copy() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    let (labels, member) = (json!({HUB_LABEL: HUB_ID}), &fleet.servers["b"]);
    let owners = json!([{"kind": "Operator", "name": "x", "uid": "1", "controller": true}]);
    let owned = json!({"metadata": {"labels": labels, "ownerReferences": owners}});
    create(member, object("ConfigMap", "settings", owned)).await;
    let metadata = json!({
        "labels": labels,
        "annotations": {ORIGIN: "1"},
        "managedFields": [{"manager": "operator"}],
    });
    create(member, object("ConfigMap", "derived", json!({"metadata": metadata}))).await;
    let before = member.all(&gvr("ConfigMap"));
    pass(60).await;
    assert_eq!(fleet.reason(), "Conflict");
    delete(&fleet.hub, "Deployment", "web").await;
    pass(60).await;
    assert_eq!(member.all(&gvr("ConfigMap")), before);
}

#[tokio::test(start_paused = true)]
async fn the_label_resolves_a_conflict_at_once() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    create(&fleet.servers["b"], deployment(9)).await;
    pass(600).await;
    let adopt = json!({"metadata": {"labels": {HUB_LABEL: HUB_ID}}});
    patch(&fleet.servers["b"], "Deployment", "web", adopt).await;
    pass(1).await;
    assert_eq!(fleet.replicas(), json!([4, 2]));
}

#[tokio::test(start_paused = true)]
async fn replicas_move_after_the_delay_and_come_back() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    pass(3).await;
    fleet.lose("b");
    pass(59).await;
    assert_eq!((fleet.replicas(), fleet.reason()), (json!([4, 2]), json!("ClusterLost")));
    pass(2).await;
    assert_eq!(fleet.replicas(), json!([6, 2]));
    fleet.set_image("web:2").await;
    fleet.connect("b");
    pass(3).await;
    assert_eq!((fleet.replicas(), fleet.images()), (json!([4, 2]), json!(["web:2", "web:2"])));
}

#[tokio::test(start_paused = true)]
async fn shares_by_capacity_fail_over_and_then_stay() {
    let mut spec = two_to_one();
    spec["replicas"] = "FreeCapacity".into();
    let mut fleet = Fleet::with_policy(spec).await;
    pass(3).await;
    assert_eq!(fleet.replicas(), json!([4, 2]));
    fleet.lose("b");
    pass(70).await;
    assert_eq!(fleet.replicas(), json!([6, 2]));
    fleet.restart().await;
    fleet.connect("b");
    pass(3).await;
    assert_eq!(fleet.replicas(), json!([6, 0]));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_fails_does_not_hold_up_another() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    let flaky = FlakyClient::new(fleet.servers["a"].client());
    fleet.set_member("a", Health::Ready, Some(flaky.clone()));
    pass(3).await;
    flaky.set_offline(true);
    fleet.set_image("web:2").await;
    assert_eq!(fleet.images(), json!(["web:1", "web:2"]));
    pass(10).await;
    assert_eq!(fleet.reason(), "WriteFailed");
    flaky.set_offline(false);
    pass(60).await;
    assert_eq!((fleet.images(), fleet.reason()), (json!(["web:2", "web:2"]), json!("Propagated")));
}

#[tokio::test(start_paused = true)]
async fn a_rollout_by_turns_stops_at_a_failure_and_still_scales() {
    let mut spec = two_to_one();
    spec["rollout"] = "ClusterByCluster".into();
    let fleet = Fleet::with_policy(spec).await;
    pass(3).await;
    assert_eq!(fleet.replicas(), json!([4, null]));
    fleet.finish_rollout("a", true);
    pass(3).await;
    // The new template no longer names the ConfigMap.
    fleet.set_image("web:bad").await;
    fleet.finish_rollout("a", false);
    patch(&fleet.hub, "Deployment", "web", json!({"spec": {"replicas": 8}})).await;
    pass(3).await;
    fleet.finish_rollout("a", false);
    pass(600).await;
    assert_eq!((fleet.images(), fleet.replicas()), (json!(["web:bad", "web:1"]), json!([5, 3])));
    assert_eq!(fleet.reason(), "RolloutFailed");
    let has_settings = |name: &str| find(&fleet.servers[name], "ConfigMap", "settings").is_some();
    assert!(has_settings("a") && has_settings("b"), "old pods still need it");
    fleet.set_image("web:2").await;
    fleet.finish_rollout("a", true);
    pass(3).await;
    assert_eq!(fleet.images(), json!(["web:2", "web:2"]));
    assert!(!has_settings("a") && has_settings("b"));
}

#[tokio::test(start_paused = true)]
async fn overrides_apply_to_their_clusters_and_a_bad_one_changes_nothing() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    let overrides = |path: &str| {
        let patch = json!([{"op": "replace", "path": path, "value": "web:b"}]);
        let resources = two_to_one()["resources"].clone();
        json!({"spec": {"resources": resources, "overrides": [{"clusterSelector": named("b"), "patch": patch}]}})
    };
    pass(3).await;
    let good = overrides("/spec/template/spec/containers/0/image");
    create(&fleet.hub, object("OverridePolicy", "b", good)).await;
    pass(3).await;
    assert_eq!(fleet.images(), json!(["web:1", "web:b"]));
    patch(&fleet.hub, "OverridePolicy", "b", overrides("/spec/no/such")).await;
    pass(3).await;
    assert_eq!((fleet.images(), fleet.reason()), (json!(["web:1", "web:b"]), json!("CopyRefused")));
    delete(&fleet.hub, "OverridePolicy", "b").await;
    pass(3).await;
    assert_eq!(fleet.images(), json!(["web:1", "web:1"]));
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_was_deleted_meanwhile_is_undone_when_a_member_returns() {
    let mut fleet = Fleet::with_policy(two_to_one()).await;
    pass(3).await;
    fleet.lose("b");
    fleet.tasks.shutdown().await;
    delete(&fleet.hub, "PropagationPolicy", "web").await;
    fleet.restart().await;
    pass(10).await;
    assert_eq!(fleet.replicas(), json!([null, 2]));
    assert_eq!(find(&fleet.hub, "PropagationPolicy", "web"), None);
    fleet.restart().await;
    fleet.connect("b");
    pass(10).await;
    assert_eq!(fleet.replicas(), json!([null, null]));
    for (name, server) in &fleet.servers {
        assert!(server.all(&gvr("ConfigMap")).is_empty());
        assert!(meta::finalizers(&find(&fleet.hub, "Cluster", name).unwrap()).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_member_keeps_its_workloads_unless_asked() {
    for (delete_workloads, left) in [(false, json!([6, 2])), (true, json!([6, null]))] {
        let fleet = Fleet::with_policy(two_to_one()).await;
        pass(3).await;
        patch(&fleet.hub, "Cluster", "b", json!({"spec": {"deleteWorkloads": delete_workloads}}))
            .await;
        delete(&fleet.hub, "Cluster", "b").await;
        fleet.connect("b");
        pass(3).await;
        assert_eq!(find(&fleet.hub, "Cluster", "b"), None);
        fleet.members.remove("b");
        pass(3).await;
        assert_eq!(fleet.replicas(), left);
        assert_eq!(fleet.servers["b"].all(&gvr("ConfigMap")).is_empty(), delete_workloads);
    }
}

#[tokio::test(start_paused = true)]
async fn a_finished_copy_is_found_again_when_its_member_rejoins() {
    let fleet =
        Fleet::with_policy(json!({"resources": [{"apiVersion": "v1", "kind": "Pod"}]})).await;
    let pod = object("Pod", "once", json!({"spec": {"containers": [{"name": "x", "image": "x"}]}}));
    create(&fleet.hub, pod).await;
    pass(3).await;
    let mut pod = find(&fleet.hub, "Pod", "once").unwrap();
    pod["status"] = json!({"phase": "Succeeded"});
    fleet.hub.put(&gvr("Pod"), pod);
    delete(&fleet.hub, "Cluster", "b").await;
    fleet.connect("b");
    pass(3).await;
    fleet.members.remove("b");
    pass(3).await;
    create(&fleet.hub, object("Cluster", "b", json!({}))).await;
    fleet.connect("b");
    pass(3).await;
    assert!(find(&fleet.servers["b"], "Pod", "once").is_some());
    delete(&fleet.hub, "Pod", "once").await;
    pass(3).await;
    assert_eq!(find(&fleet.servers["b"], "Pod", "once"), None);
}

#[tokio::test(start_paused = true)]
async fn a_member_cannot_ask_for_a_secret() {
    let mut spec = two_to_one();
    let more = [
        json!({"apiVersion": "v1", "kind": "Unknown"}),
        json!({"apiVersion": "v1", "kind": "Secret", "name": "x"}),
    ];
    spec["resources"].as_array_mut().unwrap().extend(more);
    let fleet = Fleet::with_policy(spec).await;
    create(&fleet.hub, object("Secret", "private", json!({}))).await;
    pass(3).await;
    let pod = json!({"imagePullSecrets": [{"name": "private"}]});
    patch(&fleet.servers["a"], "Deployment", "web", json!({"spec": {"template": {"spec": pod}}}))
        .await;
    pass(3).await;
    assert!(fleet.servers["a"].all(&gvr("Secret")).is_empty());
    assert_eq!(fleet.reason(), "UnknownKind");
}

#[tokio::test(start_paused = true)]
async fn a_version_that_is_not_served_is_reported_and_does_not_block_its_kind() {
    let mut spec = two_to_one();
    spec["resources"][0]["apiVersion"] = "apps/v1beta1".into();
    let fleet = Fleet::with_policy(spec).await;
    pass(3).await;
    assert_eq!((fleet.replicas(), fleet.reason()), (json!([4, 2]), json!("UnknownKind")));
    patch(&fleet.hub, "PropagationPolicy", "web", json!({"spec": two_to_one()})).await;
    pass(3).await;
    assert_eq!((fleet.replicas(), fleet.reason()), (json!([4, 2]), json!("Propagated")));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_was_replaced_meanwhile_runs_again() {
    let fleet =
        Fleet::with_policy(json!({"resources": [{"apiVersion": "v1", "kind": "Pod"}]})).await;
    let pod = object("Pod", "once", json!({"spec": {"containers": [{"name": "x", "image": "x"}]}}));
    let uid = || meta::uid(&find(&fleet.servers["b"], "Pod", "once").unwrap()).to_owned();
    create(&fleet.hub, pod.clone()).await;
    pass(3).await;
    let first = uid();
    fleet.lose("b");
    pass(3).await;
    delete(&fleet.hub, "Pod", "once").await;
    create(&fleet.hub, pod).await;
    fleet.connect("b");
    pass(3).await;
    assert_ne!(uid(), first);
}

#[tokio::test(start_paused = true)]
async fn the_hub_does_not_start_a_workload_that_is_deleted_with_its_policy() {
    let fleet = Fleet::with_policy(two_to_one()).await;
    pass(3).await;
    let before = find(&fleet.hub, "Deployment", "web");
    delete(&fleet.hub, "PropagationPolicy", "web").await;
    pass(1).await;
    assert_eq!(find(&fleet.hub, "Deployment", "web"), before);
    delete(&fleet.hub, "Deployment", "web").await;
    pass(1).await;
    assert_eq!(fleet.replicas(), json!([null, null]));
    assert_eq!(find(&fleet.hub, "PropagationPolicy", "web"), None);
}
