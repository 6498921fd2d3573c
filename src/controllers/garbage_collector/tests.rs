//! Tests of background, foreground and orphan deletion and of missing owners, against the fake API
//! server.

use k8s_openapi::api::core::v1::{ConfigMap, Pod};

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, WriteOptions};
use crate::reconcile::{Executor, Informers, Object, Recorder, driver};
use crate::stdx::clock::SystemClock;

fn kinds() -> Kinds {
    let served = |gvr: Gvr, kind: &str| ServedKind {
        gvr,
        kind: kind.to_owned(),
        namespaced: true,
        deletable: true,
    };
    Arc::new(move || vec![served(Pod::gvr(), "Pod"), served(ConfigMap::gvr(), "ConfigMap")])
}

struct Fixture {
    server: FakeServer,
    tasks: Tasks,
}

impl Fixture {
    fn new() -> Self {
        Self { server: FakeServer::new(SystemClock::shared()), tasks: Tasks::new() }
    }

    fn start(&self) {
        let (client, clock) = (self.server.client(), SystemClock::shared());
        let collector = GarbageCollector::new(client.clone(), kinds(), &self.tasks);
        let informers = Informers::new(client.clone(), &self.tasks);
        let recorder = Recorder::new(client.clone(), clock, &self.tasks, "gc", "");
        let executor = Executor::new(client, informers, recorder);
        driver::start(&self.tasks, Arc::new(collector), executor);
    }

    async fn run_until_idle(&self) {
        // Virtual time advances only when all tasks are idle.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    async fn create_config_map(&self, name: &str, owners: &[(&str, &str, bool)]) -> String {
        let owners: Vec<Value> = owners
            .iter()
            .map(|(name, uid, blocks)| {
                json!({"apiVersion": "v1", "kind": "ConfigMap",
                "name": name, "uid": uid, "blockOwnerDeletion": blocks})
            })
            .collect();
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "ownerReferences": owners}});
        let target = Target::all(&ConfigMap::gvr(), "ns");
        let created = self.server.client().create(&target, body, &WriteOptions::default()).await;
        meta::uid(&created.unwrap()).to_owned()
    }

    async fn delete(&self, name: &str, propagation: Propagation) {
        let target = Target::object(&ConfigMap::gvr(), "ns", name);
        let options = DeleteOptions { propagation: Some(propagation), ..DeleteOptions::default() };
        self.server.client().delete(&target, &options).await.unwrap();
    }

    fn config_map_names(&self) -> Vec<String> {
        let all = self.server.all(&ConfigMap::gvr());
        all.iter().map(|map| meta::name(map).to_owned()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn background_deletes_dependents_after_their_last_owner() {
    let fixture = Fixture::new();
    let (a, b) =
        (fixture.create_config_map("a", &[]).await, fixture.create_config_map("b", &[]).await);
    let child = fixture.create_config_map("child", &[("a", &a, true)]).await;
    fixture.create_config_map("grandchild", &[("child", &child, true)]).await;
    fixture.create_config_map("shared", &[("a", &a, true), ("b", &b, true)]).await;
    fixture.start();
    fixture.run_until_idle().await;
    fixture.delete("a", Propagation::Background).await;
    fixture.run_until_idle().await;
    assert_eq!(fixture.config_map_names(), ["b", "shared"]);
    let shared = fixture.server.all(&ConfigMap::gvr()).pop().unwrap();
    assert_eq!(meta::owners(&shared).len(), 1, "the dangling owner reference is removed");
    fixture.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn foreground_deletes_dependents_first() {
    let fixture = Fixture::new();
    let a = fixture.create_config_map("a", &[]).await;
    let child = fixture.create_config_map("child", &[("a", &a, true)]).await;
    fixture.create_config_map("grandchild", &[("child", &child, true)]).await;
    fixture.start();
    fixture.run_until_idle().await;
    let gate = |request: &crate::client::fake::Request, _: &Value| {
        let held = request.verb == "delete" && request.target.name == "grandchild";
        held.then(|| Status::unavailable("held"))
    };
    fixture.server.set_gate(gate);
    fixture.delete("a", Propagation::Foreground).await;
    fixture.run_until_idle().await;
    assert_eq!(fixture.config_map_names(), ["a", "child", "grandchild"]);
    fixture.server.clear_gate();
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(fixture.config_map_names(), [""; 0]);
    fixture.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn orphan_deletion_removes_owner_references() {
    let fixture = Fixture::new();
    let a = fixture.create_config_map("a", &[]).await;
    fixture.create_config_map("child", &[("a", &a, true)]).await;
    fixture.start();
    fixture.run_until_idle().await;
    fixture.delete("a", Propagation::Orphan).await;
    fixture.run_until_idle().await;
    assert_eq!(fixture.config_map_names(), ["child"]);
    assert!(meta::owners(&fixture.server.all(&ConfigMap::gvr())[0]).is_empty());
    fixture.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_wrong_uid_is_dangling_and_an_unknown_kind_is_ignored() {
    let fixture = Fixture::new();
    let a = fixture.create_config_map("a", &[]).await;
    fixture.create_config_map("imposter", &[("a", "another-uid", true)]).await;
    fixture.create_config_map("mine", &[("a", &a, true)]).await;
    let target = Target::all(&ConfigMap::gvr(), "ns");
    let body = json!({"metadata": {"name": "strange", "ownerReferences": [
        {"apiVersion": "x.io/v1", "kind": "Unknown", "name": "u", "uid": "u"}]}});
    fixture.server.client().create(&target, body, &WriteOptions::default()).await.unwrap();
    fixture.start();
    fixture.run_until_idle().await;
    assert_eq!(fixture.config_map_names(), ["a", "mine", "strange"]);
    fixture.tasks.shutdown().await;
}
