//! Members against fake API servers, in paused time.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt;
use serde_json::json;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::monitor::Endpoint;
use super::*;
use crate::client::DeleteOptions;
use crate::client::fake::FakeServer;
use crate::client::fake::flaky::FlakyClient;
use crate::client::kubeconfig::Access;
use crate::object::federation::SECRET_TYPE;
use crate::object::{Gvr, meta};
use crate::reconcile::informer::CacheSync;
use crate::stdx::clock::TokioClock;

fn core(resource: &str) -> Gvr {
    Gvr::new("", "v1", resource)
}

/// A hub, and one member behind every credential.
struct Federation {
    hub: FakeServer,
    member: FakeServer,
    link: Arc<FlakyClient>,
    clock: SharedClock,
    /// Is cancelled when the newest connection is closed.
    closed: Arc<Mutex<CancellationToken>>,
}

impl Federation {
    fn new() -> Self {
        let clock = TokioClock::from(Timestamp::UNIX_EPOCH);
        let (hub, member) = (FakeServer::new(clock.clone()), FakeServer::new(clock.clone()));
        member.put(&core("namespaces"), json!({"metadata": {"name": "kube-system"}}));
        Self { link: FlakyClient::new(member.client()), hub, member, clock, closed: Arc::default() }
    }

    fn join(&self, name: &str) {
        self.put_secret(name, "token");
        self.hub.put(&Cluster::gvr(), json!({"metadata": {"name": name}, "spec": {}}));
    }

    fn put_secret(&self, name: &str, token: &str) {
        let data = json!({"server": STANDARD.encode("https://member"),
            "ca.crt": STANDARD.encode("pem"), "token": STANDARD.encode(token)});
        let metadata = json!({"namespace": SECRET_NAMESPACE, "name": secret_name(name)});
        let secret = json!({"metadata": metadata, "type": SECRET_TYPE, "data": data});
        self.hub.put(&core("secrets"), secret);
    }

    async fn lead(&self, tasks: &Tasks) -> Members {
        let (client, link, closed) = (self.hub.client(), self.link.clone(), self.closed.clone());
        let hub = Hub {
            id: "hub-id".to_owned(),
            clock: self.clock.clone(),
            clusters: Informer::start(tasks, client.clone(), "", "", ""),
            secrets: Informer::start(tasks, client.clone(), "", "", ""),
            client,
            connect: Arc::new(move |_: &Access, tasks: &Tasks| {
                *closed.lock() = tasks.stop_token();
                let version = || async { Ok("v1.2.3".to_owned()) }.boxed();
                Ok(Endpoint { client: link.clone(), version: Box::new(version) })
            }),
        };
        hub.clusters.synced().await;
        hub.secrets.synced().await;
        let members = Members::start(hub, tasks);
        wait(2).await;
        members
    }

    fn status(&self, name: &str) -> Value {
        let mut clusters = self.hub.all(&Cluster::gvr()).into_iter();
        clusters.find(|it| meta::name(it) == name).unwrap()["status"].clone()
    }
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn capacity_counts_usable_nodes_and_nothing_is_written_at_rest() {
    let (federation, tasks) = (Federation::new(), Tasks::new());
    let tainted = json!({"taints": [{"key": "a", "effect": "NoSchedule"}]});
    for (name, ready, spec) in
        [("a", "True", json!({})), ("b", "False", json!({})), ("c", "True", tainted)]
    {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}],
            "allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}});
        let node = json!({"metadata": {"name": name}, "spec": spec, "status": status});
        federation.member.put(&core("nodes"), node);
    }
    for (name, node, phase) in
        [("1", "a", "Running"), ("2", "a", "Succeeded"), ("3", "c", "Running")]
    {
        let resources = json!({"requests": {"cpu": "500m", "memory": "1Gi"}});
        let pod = json!({"metadata": {"namespace": "n", "name": name}, "status": {"phase": phase},
            "spec": {"nodeName": node, "containers": [{"name": "c", "resources": resources}]}});
        federation.member.put(&core("pods"), pod);
    }
    federation.join("east");
    let members = federation.lead(&tasks).await;
    let east = members.get("east").unwrap();
    assert_eq!(east.health, Health::Ready);
    assert_eq!(east.free, Capacity { cpu_millis: 3500, memory_bytes: 7 << 30, pods: 109 });
    let status = federation.status("east");
    assert_eq!(status["allocatable"], json!({"cpu": "4", "memory": "8Gi", "pods": "110"}));
    assert_eq!([&status["nodes"], &status["readyNodes"]], [3, 2]);
    assert_eq!([&status["version"], &status["server"]], ["v1.2.3", "https://member"]);

    federation.hub.take_log();
    let changes = members.changes();
    wait(600).await;
    assert!(!changes.has_changed().unwrap());
    tasks.shutdown().await;
    federation.lead(&Tasks::new()).await;
    assert_eq!(federation.hub.take_log().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_time_of_a_loss_survives_a_leader_change() {
    let (federation, tasks) = (Federation::new(), Tasks::new());
    federation.join("east");
    let members = federation.lead(&tasks).await;
    let closed = federation.closed.lock().clone();
    federation.link.set_offline(true);
    wait(10).await;
    let lost = members.get("east").unwrap();
    assert_eq!(lost.health, Health::Lost { since: Timestamp::from_second(6).unwrap() });
    assert!(lost.connection.is_none() && closed.is_cancelled());
    assert_eq!(federation.status("east")["conditions"][0]["reason"], "Unreachable");

    federation.hub.take_log();
    wait(100).await;
    tasks.shutdown().await;
    let members = federation.lead(&Tasks::new()).await;
    assert_eq!(members.get("east").unwrap().health, lost.health);
    assert_eq!(federation.hub.take_log().len(), 0);

    federation.link.set_offline(false);
    wait(10).await;
    assert_eq!(members.get("east").unwrap().health, Health::Ready);
    assert_eq!(federation.status("east")["conditions"][0]["status"], "True");
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_with_its_credential_or_its_cluster() {
    let (federation, tasks) = (Federation::new(), Tasks::new());
    federation.hub.put(&Cluster::gvr(), json!({"metadata": {"name": "east"}, "spec": {}}));
    let members = federation.lead(&tasks).await;
    assert_eq!(federation.status("east")["conditions"][0]["reason"], "InvalidCredential");
    let stop_token = || federation.closed.lock().clone();
    federation.put_secret("east", "first");
    wait(1).await;
    let first = stop_token();
    federation.put_secret("east", "second");
    wait(1).await;
    let second = stop_token();
    assert!(first.is_cancelled() && !second.is_cancelled());

    let target = members.get("east").unwrap().cluster.target();
    federation.hub.client().delete(&target, &DeleteOptions::default()).await.unwrap();
    wait(1).await;
    assert!(second.is_cancelled() && members.list().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_second_name_for_a_member_is_never_connected() {
    let (federation, tasks) = (Federation::new(), Tasks::new());
    federation.join("west");
    let members = federation.lead(&tasks).await;
    federation.join("east");
    wait(20).await;
    assert_eq!(members.get("west").unwrap().health, Health::Ready);
    assert!(members.get("east").unwrap().connection.is_none());
    assert_eq!(federation.status("east")["conditions"][0]["reason"], "Duplicate");
}
