//! The drain controller on the fake API server, in simulated time.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::{Value, json};

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, Target};
use crate::model::local_path;
use crate::model::node_drain::{DrainStatus, Loss, PodAction, PodState, VolumeState};
use crate::model::volume_operations::VolumeOperation;
use crate::object::drain::cancel_after_restore;
use crate::object::{Status, meta};
use crate::stdx::clock::TokioClock;

/// Has the node "n". The user "ann" submits the drain "d".
struct Cluster {
    server: FakeServer,
    clock: SharedClock,
    tasks: Tasks,
}

async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

fn owned_by(kind: &str) -> Value {
    json!([{"apiVersion": "apps/v1", "kind": kind, "name": "owner", "uid": "o", "controller": true}])
}

impl Cluster {
    fn start() -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let cluster = Self { server: FakeServer::new(clock.clone()), clock, tasks: Tasks::new() };
        cluster.server.put(&Node::gvr(), json!({"metadata": {"name": "n"}}));
        cluster.start_controller();
        cluster
    }

    fn start_controller(&self) {
        let client = self.server.client();
        let informers = Informers::new(client.clone(), &self.tasks);
        let recorder = Recorder::new(client.clone(), self.clock.clone(), &self.tasks, "test", "");
        let executor = Executor::new(client.clone(), informers.clone(), recorder);

        let server = self.server.clone();
        let client_of = Box::new(move |user: User| server.client_as(&user.name));
        let context = Context { client, client_of, clock: self.clock.clone() };
        let controller = DrainController { context, drains: informers.of(), nodes: informers.of() };
        driver::start(&self.tasks, Arc::new(controller), executor);
    }

    async fn stop_controller(&mut self) {
        std::mem::take(&mut self.tasks).shutdown().await;
    }

    /// Stores a pod that ends at once, and returns its uid.
    fn put_pod(&self, name: &str, owners: Value, volumes: Value) -> String {
        let pod = json!({
            "metadata": {"namespace": "shop", "name": name, "uid": name, "ownerReferences": owners},
            "spec": {"nodeName": "n", "containers": [], "volumes": volumes,
                "terminationGracePeriodSeconds": 0},
        });
        meta::uid(&self.server.put(&Pod::gvr(), pod)).to_owned()
    }

    fn put_replica(&self, name: &str) {
        self.put_pod(name, owned_by("ReplicaSet"), json!([]));
    }

    fn put_user_of(&self, claim: &str, name: &str, owners: Value) {
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}},
            {"name": "scratch", "ephemeral": {}}]);
        self.put_pod(name, owners, volumes);
    }

    fn put_volume(&self, claim: &str, node: &str) {
        let source = json!({"driver": local_path::DRIVER, "volumeHandle": claim,
            "volumeAttributes": {"node": node}});
        let spec = json!({"claimRef": {"namespace": "shop", "name": claim}, "csi": source});
        let volume =
            json!({"metadata": {"name": claim}, "spec": spec, "status": {"phase": "Bound"}});
        self.server.put(&PersistentVolume::gvr(), volume);
    }

    fn put_daemon_set(&self) {
        let daemon_set = json!({"metadata": {"namespace": "shop", "name": "owner"}});
        self.server.put(&DaemonSet::gvr(), daemon_set);
    }

    fn put_drain(&self, name: &str, mut spec: Value) {
        spec["node"] = "n".into();
        spec["gracePeriodSeconds"] = 0.into();
        let metadata = json!({"name": name, "generateName": "d", "generation": 1,
            "creationTimestamp": crate::object::time::seconds(self.clock.now())});
        let status = json!({"submitted": {"user": "ann"}});
        let drain = json!({"metadata": metadata, "spec": spec, "status": status});
        self.server.put(&NodeDrain::gvr(), drain);
    }

    /// Replaces the drain "d", and returns its status after a while.
    async fn drain(&self, spec: Value) -> DrainStatus {
        let target = Target::object(&NodeDrain::gvr(), "", "d");
        self.server.client().delete(&target, &DeleteOptions::default()).await.ok();
        self.put_drain("d", spec);
        wait(3).await;
        self.status("d")
    }

    fn status(&self, name: &str) -> DrainStatus {
        let mut drains = self.server.all(&NodeDrain::gvr()).into_iter();
        let drain = drains.find(|drain| meta::name(drain) == name).unwrap();
        NodeDrain::from_value(drain).unwrap().status
    }

    /// Changes every object of a kind, and lets the controller react.
    async fn edit<T: Object>(&self, change: impl Fn(&mut Value)) {
        for mut object in self.server.all(&T::gvr()) {
            change(&mut object);
            self.server.put(&T::gvr(), object);
        }
        wait(6).await;
    }

    async fn set_suspended(&self, suspend: bool) {
        self.edit::<NodeDrain>(|drain| {
            drain["spec"]["suspend"] = suspend.into();
            drain["metadata"]["generation"] = (meta::generation(drain) + 1).into();
        })
        .await;
    }

    async fn uncordon(&self) {
        self.edit::<Node>(|node| node["spec"] = json!({})).await;
    }

    fn refuse_evictions(&self) {
        self.server.set_gate(|request, _| {
            (request.target.subresource == "eviction")
                .then(|| Status::too_many_requests("budget", 0))
        });
    }

    fn pods(&self) -> Vec<String> {
        self.server.all(&Pod::gvr()).iter().map(|pod| meta::name(pod).to_owned()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn pods_block_a_drain_unless_the_spec_accepts_their_loss() {
    let cluster = Cluster::start();
    cluster.put_daemon_set();
    cluster.put_pod("bare", json!([]), json!([]));
    cluster.put_pod("cache", owned_by("ReplicaSet"), json!([{"name": "v", "emptyDir": {}}]));
    cluster.put_pod("daemon", owned_by("DaemonSet"), json!([]));
    cluster.put_replica("web");

    let expected = [
        "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore): shop/daemon",
        "cannot delete Pods that declare no controller (use --force to override): shop/bare",
        "cannot delete Pods with local storage (use --delete-emptydir-data to override): shop/cache",
    ];
    assert_eq!(cluster.drain(json!({})).await.errors, expected);
    assert_eq!(cluster.pods().len(), 4);

    let spec = json!({"force": true, "ignoreDaemonSets": true, "deleteEmptyDirData": true});
    assert_eq!(cluster.drain(spec).await.phase, DrainPhase::Succeeded);
    assert_eq!(cluster.pods(), ["daemon"]);

    // The controller's own rights change neither a node nor a pod.
    let mut writes = cluster.server.take_log();
    writes.retain(|write| write.target.gvr != NodeDrain::gvr());
    assert_eq!(writes.iter().map(|write| write.user.as_str()).collect::<Vec<_>>(), ["ann"; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_whose_daemon_set_is_gone_needs_force() {
    let cluster = Cluster::start();
    cluster.put_pod("orphan", owned_by("DaemonSet"), json!([]));

    let blocked = cluster.drain(json!({"ignoreDaemonSets": true})).await;
    assert_eq!(blocked.phase, DrainPhase::Failed);
    assert_eq!(blocked.pods[0].losses, [Loss::NoController]);
    assert_eq!(cluster.drain(json!({"force": true})).await.phase, DrainPhase::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn consent_covers_only_the_pods_that_were_shown() {
    let cluster = Cluster::start();
    let shown = cluster.put_pod("shown", json!([]), json!([]));
    let second = cluster.put_pod("second", json!([]), json!([]));

    let status = cluster.drain(json!({"force": true, "confirmedPods": [shown]})).await;
    assert!(status.errors[0].ends_with("did not give: shop/second"), "{status:?}");
    assert_eq!(cluster.pods().len(), 2);

    cluster.refuse_evictions();
    cluster.drain(json!({"force": true, "confirmedPods": [shown, second]})).await;
    cluster.put_pod("late", json!([]), json!([]));
    cluster.server.clear_gate();
    wait(10).await;

    assert_eq!(cluster.pods(), ["late"]);
    assert_eq!(cluster.status("d").pods[2].action, PodAction::Unplanned);
}

#[tokio::test(start_paused = true)]
async fn a_drain_survives_a_restart_and_can_be_stopped_and_resumed() {
    let mut cluster = Cluster::start();
    cluster.put_replica("web");
    cluster.refuse_evictions();
    assert_eq!(cluster.drain(json!({})).await.pods[0].state, PodState::Refused);

    cluster.stop_controller().await;
    cluster.start_controller();
    cluster.set_suspended(true).await;
    cluster.server.clear_gate();
    wait(60).await;
    assert_eq!(cluster.status("d").phase, DrainPhase::Suspended);
    assert_eq!(cluster.pods(), ["web"]);

    cluster.set_suspended(false).await;
    assert_eq!(cluster.status("d").phase, DrainPhase::Succeeded);
    assert!(cluster.pods().is_empty());

    cluster.uncordon().await;
    assert!(cluster.server.all(&NodeDrain::gvr()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_uncordon_ends_a_drain() {
    let cluster = Cluster::start();
    cluster.put_replica("web");
    cluster.refuse_evictions();
    cluster.drain(json!({})).await;

    cluster.uncordon().await;
    cluster.server.clear_gate();
    wait(60).await;
    assert_eq!(cluster.status("d").phase, DrainPhase::Cancelled);
    assert_eq!(cluster.pods(), ["web"]);
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_replays_no_drain() {
    let mut cluster = Cluster::start();
    cluster.stop_controller().await;
    cluster.put_replica("web");
    cluster.put_drain("d", json!({}));

    cluster.edit::<NodeDrain>(cancel_after_restore).await;
    cluster.start_controller();
    wait(60).await;
    assert!(cluster.server.take_log().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_next_drain_begins_after_a_timeout() {
    let cluster = Cluster::start();
    cluster.put_replica("web");
    cluster.refuse_evictions();
    cluster.put_drain("d", json!({"timeoutSeconds": 7}));
    cluster.put_drain("next", json!({"after": "d", "disableEviction": true}));

    wait(6).await;
    assert_eq!(cluster.status("next").phase, DrainPhase::Pending);

    wait(4).await;
    let expected = r#"error when evicting pods/"web" -n "shop": global timeout reached: 7s"#;
    assert_eq!(cluster.status("d").errors, [expected]);
    assert_eq!(cluster.status("next").phase, DrainPhase::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn a_plan_changes_nothing_and_says_what_becomes_of_each_volume() {
    let cluster = Cluster::start();
    for claim in ["db", "db-0-scratch", "notes", "logs", "unused"] {
        cluster.put_volume(claim, "n");
    }
    cluster.put_volume("elsewhere", "other");
    cluster.put_daemon_set();
    cluster.put_user_of("logs", "daemon", owned_by("DaemonSet"));
    cluster.put_user_of("db", "db-0", owned_by("StatefulSet"));
    cluster.put_user_of("notes", "bare", json!([]));
    cluster.put_user_of("logs", "web", owned_by("ReplicaSet"));

    let mut spec = json!({"preview": "Plan", "force": true, "ignoreDaemonSets": true});
    let plain = cluster.drain(spec.clone()).await;
    assert!(plain.warnings[1].ends_with(": shop/db-0 (PVC db), shop/web (PVC logs)"), "{plain:?}");
    assert!(plain.pods.iter().any(|pod| pod.name == "db-0" && pod.local_claims == ["db"]));

    spec["moveVolumes"] = true.into();
    let moving = cluster.drain(spec).await;
    let moves = moving.volumes.iter().map(|volume| (volume.claim.as_str(), volume.after_eviction));
    assert_eq!(moves.collect::<Vec<_>>(), [("db", false), ("notes", true), ("unused", false)]);
    assert!(moving.warnings[1].ends_with("stay Pending: shop/logs"), "{moving:?}");

    wait(SHORT_LIFETIME.as_secs()).await;
    assert!(cluster.server.all(&NodeDrain::gvr()).is_empty());
    assert!(cluster.server.take_log().iter().all(|write| write.target.gvr == NodeDrain::gvr()));
}

#[tokio::test(start_paused = true)]
async fn a_plan_says_which_pods_have_no_other_node() {
    let cluster = Cluster::start();
    cluster.put_replica("web");
    cluster.put_user_of("folder", "db", owned_by("ReplicaSet"));

    let here = json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
    let spec = json!({"claimRef": {"namespace": "shop", "name": "folder"}, "local": {"path": "/srv"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchFields": [here]}]}}});
    let volume = json!({"metadata": {"name": "folder"}, "spec": spec});
    cluster.server.put(&PersistentVolume::gvr(), volume);

    let stranded = async || {
        let pods = cluster.drain(json!({"preview": "Plan"})).await.pods.into_iter();
        Vec::from_iter(pods.filter(|pod| pod.has_no_other_node).map(|pod| pod.name))
    };
    assert_eq!(stranded().await, ["db", "web"]);

    cluster.server.put(&Node::gvr(), json!({"metadata": {"name": "other"}}));
    assert_eq!(stranded().await, ["db"]);
}

#[tokio::test(start_paused = true)]
async fn a_volume_moves_once_and_a_failure_does_not_stop_the_others() {
    let cluster = Cluster::start();
    for claim in ["big", "db", "wal"] {
        cluster.put_volume(claim, "n");
    }
    cluster.drain(json!({"moveVolumes": true})).await;

    cluster.set_suspended(true).await;
    assert!(cluster.server.all(&VolumeOperation::gvr()).is_empty());
    cluster.set_suspended(false).await;
    cluster.edit::<VolumeOperation>(|big| big["status"] = json!({"phase": "Failed"})).await;

    cluster.put_volume("db", "other");
    cluster.put_volume("wal", "other");
    cluster.edit::<VolumeOperation>(|db| db["status"] = json!({"phase": "Succeeded"})).await;

    let status = cluster.status("d");
    let states: Vec<_> = status.volumes.iter().map(|volume| volume.state).collect();
    assert_eq!(states, [VolumeState::Failed, VolumeState::Moved, VolumeState::Gone]);
    assert_eq!(status.errors, ["could not move the volumes of these PVCs: shop/big"]);
    assert_eq!(cluster.server.all(&VolumeOperation::gvr()).len(), 2);
}
