//! Verbs in states that no request leads to: an object from before there was a bound, and a master
//! that is behind the others.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::json;

use crate::api::admission;
use crate::api::authn::{Authenticator, Credentials};
use crate::api::authz::rbac::Rbac;
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::local::LocalClient;
use crate::api::object_store::Data;
use crate::api::objects::{SharedObjects, StoreObjects};
use crate::api::state::{Api, Parts};
use crate::api::{body, chain, resources, storage};
use crate::client::{
    Client, DeleteOptions, ListOptions, PatchKind, Target, User, WatchEvent, WriteOptions,
};
use crate::object::status::Result;
use crate::object::{Gvr, Value};
use crate::stdx::clock::SystemClock;
use crate::stdx::tasks::Tasks;
use crate::store::{Config, Keyspace, Op, Store, Transport, Txn};

/// Knows nobody and lets everybody.
struct Open;

#[async_trait]
impl Authenticator for Open {
    async fn authenticate(&self, _shown: &Credentials) -> Result<Option<User>> {
        Ok(None)
    }
}

#[async_trait]
impl Authorizer for Open {
    async fn authorize(&self, _what: &Attributes) -> Decision {
        Decision::Allow(String::new())
    }
}

/// A client of an API server on this store.
pub(super) fn client(store: &Store, tasks: &Tasks) -> LocalClient {
    LocalClient::new(api(store, tasks), User::default(), "test")
}

fn api(store: &Store, tasks: &Tasks) -> Arc<Api> {
    let objects: SharedObjects = Arc::new(StoreObjects::new(store.clone()));
    let authorizer: Arc<dyn Authorizer> = Arc::new(Open);
    let rbac = Arc::new(Rbac::load(&objects));
    let mut plugins = admission::plugins(&objects, &authorizer, &rbac);
    plugins.retain(|plugin| plugin.name() == "NamespaceLifecycle");
    Api::new(Parts {
        data: Data::new(store.clone()),
        kinds: resources::all(),
        virtuals: Vec::new(),
        authenticator: Arc::new(Open),
        authorizers: vec![authorizer],
        admission: plugins,
        create_only: HashMap::new(),
        post_only: HashMap::new(),
        documents: HashMap::new(),
        endpoints: HashMap::new(),
        nodes: None,
        checks: Vec::new(),
        metrics: Vec::new(),
        clock: SystemClock::shared(),
        tasks: tasks.clone(),
    })
}

/// Makes the namespace that the tests' objects are in.
pub(super) async fn make_namespace(client: &LocalClient) -> Target {
    let namespaces = Gvr::new("", "v1", "namespaces");
    let object = json!({"metadata": {"name": "a"}});
    let all = Target::all(&namespaces, "");
    client.create(&all, object, &WriteOptions::default()).await.unwrap();
    Target::object(&namespaces, "", "a")
}

#[tokio::test]
async fn an_object_that_nests_too_deep_hides_no_other_and_can_be_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let client = client(&store, &tasks);
    let put = async |name: &str, levels: usize| {
        let more = (0..levels).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "a"}, "spec": {"nodeName": "n", "more": more}});
        let put = Op::put(storage::key("pods", "", "a", name), pod.to_string());
        store.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();
    };
    put("deep", 130).await;
    put("plain", 0).await;

    let pods = Gvr::new("", "v1", "pods");
    let all = Target::all(&pods, "a");
    let of_node =
        ListOptions { field_selector: "spec.nodeName=n".to_owned(), ..ListOptions::default() };
    assert_eq!(client.list(&all, &of_node).await.unwrap().items.len(), 1);
    let first = client.watch(&all, &of_node).await.unwrap().next().await;
    let Some(Ok(WatchEvent::Added(first))) = first else { panic!("{first:?}") };
    assert_eq!(serde_json::from_slice::<Value>(&first).unwrap()["metadata"]["name"], "plain");

    let deep = Target::object(&pods, "a", "deep");
    client.delete(&deep, &DeleteOptions::default()).await.unwrap();
    assert!(client.get(&deep).await.unwrap_err().is_not_found());
    put("deep", 130).await;
    let everything = ListOptions::default();
    client.delete_collection(&all, &DeleteOptions::default(), &everything).await.unwrap();
    assert_eq!(client.list(&all, &everything).await.unwrap().items.len(), 0);
    tasks.shutdown().await;
}

/// The ways between three masters. What is sent to the one that is held back waits.
#[derive(Default)]
struct Ways {
    masters: Mutex<BTreeMap<u64, Store>>,
    held: Mutex<Option<(u64, Vec<(u64, Vec<u8>)>)>>,
}

/// The way out of one of them.
struct Way {
    id: u64,
    ways: Arc<Ways>,
}

impl Transport for Way {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let target = self.ways.masters.lock().get(&to).cloned();
        let mut held = self.ways.held.lock();
        if let Some((id, waiting)) = &mut *held
            && *id == to
        {
            waiting.push((self.id, message));
            return true;
        }
        target.is_some_and(|target| target.deliver(self.id, &message).is_ok())
    }
}

impl Ways {
    fn hold(&self, id: u64) {
        *self.held.lock() = Some((id, Vec::new()));
    }

    /// Delivers what has waited, in its order.
    async fn release(&self) {
        let mut held = self.held.lock();
        let Some((id, waiting)) = held.take() else { return };
        let target = self.masters.lock()[&id].clone();
        for (from, message) in waiting {
            target.deliver(from, &message).unwrap();
        }
    }

    async fn open(self: &Arc<Self>, dir: &Path, id: u64, tasks: &Tasks) {
        let config = Config {
            node_id: id,
            cluster_id: "three".to_owned(),
            voters: vec![1, 2, 3],
            transport: Some(Arc::new(Way { id, ways: self.clone() })),
            ballast_bytes: 0,
            tick: Duration::from_millis(50),
            ..Config::new(dir.join(id.to_string()))
        };
        let store = Store::open(config, tasks).await.unwrap();
        self.masters.lock().insert(id, store);
    }
}

/// Three masters, one of which can be held back.
struct Masters {
    ways: Arc<Ways>,
    /// A client of the one that leads.
    ahead: LocalClient,
    /// A client of the one that can be held back.
    behind: LocalClient,
    late: u64,
    /// The namespace that is there.
    namespace: Target,
    tasks: [Tasks; 3],
    _dir: tempfile::TempDir,
}

impl Masters {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ways = Arc::new(Ways::default());
        let tasks = [Tasks::new(), Tasks::new(), Tasks::new()];
        for (id, tasks) in (1..).zip(&tasks) {
            ways.open(dir.path(), id, tasks).await;
        }
        let masters = ways.masters.lock().clone();
        let mut leadership = masters[&1].leadership();
        let known = leadership.wait_for(|known| known.leader_id.is_some()).await.unwrap().leader_id;
        let late = if known == Some(1) { 2 } else { 1 };
        let ahead = client(&masters[&known.unwrap()], &tasks[0]);
        let behind = client(&masters[&late], &tasks[0]);
        let namespace = make_namespace(&ahead).await;
        behind.get(&namespace).await.unwrap();
        Self { ways, ahead, behind, late, namespace, tasks, _dir: dir }
    }

    async fn stop(self) {
        futures::future::join_all(self.tasks.iter().map(Tasks::shutdown)).await;
        self.ways.masters.lock().clear();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_that_is_behind_neither_skips_a_write_nor_refuses_it_for_that() {
    let masters = Masters::start().await;
    let Masters { ways, ahead, behind, .. } = &masters;
    let late = masters.late;
    let map = Target::object(&Gvr::new("", "v1", "configmaps"), "a", "m");
    let object = |text: &str| json!({"metadata": {"name": "m"}, "data": {"a": text}});
    let options = WriteOptions::default();
    ahead.create(&map, object("1"), &options).await.unwrap();
    behind.get(&map).await.unwrap();

    // For the one that is behind, this changes nothing.
    ways.hold(late);
    ahead.update(&map, object("2"), &options).await.unwrap();
    let (same, ()) = tokio::join!(behind.update(&map, object("1"), &options), ways.release());
    same.unwrap();
    assert_eq!(ahead.get(&map).await.unwrap()["data"]["a"], "1");

    // And this cannot be.
    ways.hold(late);
    ahead.update(&map, object("3"), &options).await.unwrap();
    let patch = json!([{"op": "test", "path": "/data/a", "value": "3"},
        {"op": "replace", "path": "/data/a", "value": "4"}]);
    let patched = behind.patch(&map, PatchKind::Json, patch, &options);
    let (patched, ()) = tokio::join!(patched, ways.release());
    assert_eq!(patched.unwrap()["data"]["a"], "4");
    masters.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_that_is_behind_puts_nothing_into_a_namespace_that_has_ended() {
    let masters = Masters::start().await;
    let Masters { ways, ahead, behind, namespace, .. } = &masters;
    let options = WriteOptions::default();
    let map = |name: &str| Target::object(&Gvr::new("", "v1", "configmaps"), "a", name);
    let object = |name: &str| json!({"metadata": {"name": name}});

    // One that has only changed is as good as before.
    ways.hold(masters.late);
    let label = json!({"metadata": {"labels": {"is": "new"}}});
    ahead.patch(namespace, PatchKind::Merge, label, &options).await.unwrap();
    let (first, second) = (map("first"), map("second"));
    let (made, ()) = tokio::join!(behind.create(&first, object("first"), &options), ways.release());
    made.unwrap();

    ways.hold(masters.late);
    ahead.delete(&first, &DeleteOptions::default()).await.unwrap();
    let mut ending = ahead.delete(namespace, &DeleteOptions::default()).await.unwrap();
    ending["spec"]["finalizers"] = json!([]);
    ahead.update(&namespace.clone().sub("finalize"), ending, &options).await.unwrap();
    let (made, ()) =
        tokio::join!(behind.create(&second, object("second"), &options), ways.release());
    assert_eq!(made.unwrap_err().message, "namespaces \"a\" not found");
    assert!(ahead.get(&second).await.unwrap_err().is_not_found());
    masters.stop().await;
}

#[tokio::test]
async fn a_master_that_starts_lets_a_request_wait_a_moment_before_it_refuses() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let api = api(&store, &tasks);
    let peer = Arc::new(chain::Peer { address: None, certificates: Vec::new() });
    let ask = async || {
        let request = http::Request::get("/api/v1/pods").body(body::full("")).unwrap();
        chain::handle(api.clone(), peer.clone(), request).await.status()
    };
    let usual = ask().await;
    api.hold();
    assert_eq!(ask().await, 503);
    let mut waiting = Box::pin(ask());
    assert!(futures::poll!(&mut waiting).is_pending());
    api.release();
    assert_eq!(waiting.await, usual);
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_renewal_shares_the_sync_of_another_write_and_an_event_waits_for_none() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    // No tick ends the wait.
    let config = Config { tick: Duration::from_secs(3_600), ..Config::new(dir.path()) };
    let store = Store::open(config, &tasks).await.unwrap();
    let client = client(&store, &tasks);
    make_namespace(&client).await;
    let options = WriteOptions::default();
    let lease = Target::object(&Gvr::new("coordination.k8s.io", "v1", "leases"), "a", "l");
    let event = Target::object(&Gvr::new("", "v1", "events"), "a", "e");
    let held = json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "n"}});
    client.create(&lease, held, &options).await.unwrap();
    let seen = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "a"}});
    client.create(&event, seen, &options).await.unwrap();

    let before = store.stats().syncs;
    let renewed = json!({"spec": {"renewTime": "2026-01-01T00:00:00.000000Z"}});
    let mut renewal = client.patch(&lease, PatchKind::Merge, renewed, &options);
    assert!(futures::poll!(&mut renewal).is_pending());
    let repeated = client.patch(&event, PatchKind::Merge, json!({"count": 2}), &options);
    let (renewal, repeated) = tokio::join!(renewal, repeated);
    assert_eq!(renewal.unwrap()["spec"]["holderIdentity"], "n");
    assert_eq!(repeated.unwrap()["count"], 2);
    assert_eq!(store.stats().syncs, before + 1);
    tasks.shutdown().await;
}

#[tokio::test]
async fn what_a_typed_client_read_and_sends_back_changes_no_template() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let client = client(&store, &tasks);
    make_namespace(&client).await;
    let web = Target::object(&Gvr::new("apps", "v1", "deployments"), "a", "web");
    let labels = json!({"app": "web"});
    let object = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"hostNetwork": false,
            "containers": [{"name": "c", "image": "i"}]}}}});
    let options = WriteOptions::default();
    let made = client.create(&web, object, &options).await.unwrap();
    let mut back = made.clone();
    back["spec"]["template"]["spec"].as_object_mut().unwrap().remove("hostNetwork");
    back["metadata"]["annotations"] = json!({"lock": "held"});
    let changed = client.update(&web, back, &options).await.unwrap();
    assert_eq!(changed["spec"], made["spec"]);
    assert_eq!(changed["metadata"]["generation"], 1);
    tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_that_is_behind_serves_an_established_definition_even_an_invalid_one() {
    let masters = Masters::start().await;
    let Masters { ways, behind, late, .. } = &masters;
    let metadata = json!({"type": "object", "properties": {"labels": {"default": 5}}});
    let properties = json!({"metadata": metadata, "a": {"type": "No Such!"}, "b": {"default": 1}});
    let version = json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}});
    let definition = json!({"metadata": {"name": "things.a.b", "uid": "u"},
        "spec": {"group": "a.b", "scope": "Cluster", "versions": [version],
            "names": {"plural": "things", "kind": "Thing"}},
        "status": {"conditions": [{"type": "Established", "status": "True"}]}});
    let key = storage::key("customresourcedefinitions", "apiextensions.k8s.io", "", "things.a.b");
    let other = ways.masters.lock()[&3].clone();
    ways.hold(*late);
    let put = Op::put(key, definition.to_string());
    other.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();

    let (all, options) =
        (Target::all(&Gvr::new("a.b", "v1", "things"), ""), WriteOptions::default());
    let create = behind.create(&all, json!({"metadata": {"name": "x"}}), &options);
    let created = tokio::join!(create, ways.release()).0.unwrap();
    assert_eq!((&created["b"], &created["metadata"]["labels"]), (&json!(1), &Value::Null));
    masters.stop().await;
}
