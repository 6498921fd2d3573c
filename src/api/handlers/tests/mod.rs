//! Tests the handlers in states that requests alone cannot produce, such as a stored object that exceeds
//! a limit, or a master that lags behind the leader.

mod custom;
mod gate;
mod lists;
mod patches;
mod server;
mod wire;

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
use crate::api::object_store::ObjectStore;
use crate::api::objects::{SharedObjects, StoreObjects};
use crate::api::state::{Api, Parts};
use crate::api::{body, chain, resources, storage};
use crate::client::{
    Client, DeleteOptions, ListOptions, PatchKind, Target, User, WatchEvent, WriteOptions,
};
use crate::object::status::Result;
use crate::object::{Gvr, Value};
use crate::stdx::clock::{SharedClock, SystemClock};
use crate::stdx::tasks::Tasks;
use crate::store::{Config, Keyspace, Op, Store, Transport, Txn};

/// Treats every request as anonymous and authorizes it.
struct AllowAllAuth;

#[async_trait]
impl Authenticator for AllowAllAuth {
    async fn authenticate(&self, _credentials: &Credentials) -> Result<Option<User>> {
        Ok(None)
    }
}

#[async_trait]
impl Authorizer for AllowAllAuth {
    async fn authorize(&self, _attributes: &Attributes) -> Decision {
        tracing::debug!("test authorizer called");
        Decision::Allow(String::new())
    }
}

/// Creates an API server on the given store and returns an in-process client for it.
pub(super) fn new_local_client(store: &Store, tasks: &Tasks) -> LocalClient {
    LocalClient::new(new_api_server(store, tasks), User::default(), "test")
}

pub(super) fn new_api_server(store: &Store, tasks: &Tasks) -> Arc<Api> {
    new_api_server_with_clock(store, tasks, SystemClock::shared())
}

pub(super) fn new_api_server_with_clock(
    store: &Store,
    tasks: &Tasks,
    clock: SharedClock,
) -> Arc<Api> {
    let objects: SharedObjects = Arc::new(StoreObjects::new(store.clone()));
    let authorizer: Arc<dyn Authorizer> = Arc::new(AllowAllAuth);
    let rbac = Arc::new(Rbac::load(&objects));
    let mut plugins = admission::plugins(&objects, &authorizer, &rbac);
    plugins.retain(|plugin| plugin.name() == "NamespaceLifecycle");
    Api::new(Parts {
        data: ObjectStore::new(store.clone()),
        kinds: resources::all(),
        virtuals: Vec::new(),
        authenticator: Arc::new(AllowAllAuth),
        authorizers: vec![authorizer],
        admission: plugins,
        create_only: HashMap::new(),
        post_only: HashMap::new(),
        documents: HashMap::new(),
        endpoints: HashMap::new(),
        nodes: None,
        checks: Vec::new(),
        metrics: Vec::new(),
        clock,
        tasks: tasks.clone(),
    })
}

/// Creates the namespace for the tests' objects.
pub(super) async fn make_namespace(client: &LocalClient) -> Target {
    let namespaces = Gvr::new("", "v1", "namespaces");
    let object = json!({"metadata": {"name": "a"}});
    let all = Target::all(&namespaces, "");
    client.create(&all, object, &WriteOptions::default()).await.unwrap();
    Target::object(&namespaces, "", "a")
}

#[tokio::test]
async fn too_deeply_nested_object_is_skipped_and_can_be_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let client = new_local_client(&store, &tasks);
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

/// An in-memory network of three masters, which can delay the messages to one of them.
#[derive(Default)]
struct InMemoryRaftNetwork {
    masters: Mutex<BTreeMap<u64, Store>>,
    held: Mutex<Option<(u64, Vec<(u64, Vec<u8>)>)>>,
}

/// One master's connection to the network.
struct MasterConnection {
    id: u64,
    network: Arc<InMemoryRaftNetwork>,
}

impl Transport for MasterConnection {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let target = self.network.masters.lock().get(&to).cloned();
        let mut held = self.network.held.lock();
        if let Some((id, waiting)) = &mut *held
            && *id == to
        {
            waiting.push((self.id, message));
            return true;
        }
        target.is_some_and(|target| target.deliver(self.id, &message).is_ok())
    }
}

impl InMemoryRaftNetwork {
    fn delay_messages_to(&self, id: u64) {
        *self.held.lock() = Some((id, Vec::new()));
    }

    /// Delivers the delayed messages in order.
    async fn deliver_delayed(&self) {
        let mut held = self.held.lock();
        let Some((id, waiting)) = held.take() else { return };
        let target = self.masters.lock()[&id].clone();
        for (from, message) in waiting {
            target.deliver(from, &message).unwrap();
        }
    }

    async fn start_master(self: &Arc<Self>, dir: &Path, id: u64, tasks: &Tasks) {
        let config = Config {
            node_id: id,
            cluster_id: "three".to_owned(),
            voters: vec![1, 2, 3],
            transport: Some(Arc::new(MasterConnection { id, network: self.clone() })),
            ballast_bytes: 0,
            tick: Duration::from_millis(50),
            ..Config::new(dir.join(id.to_string()))
        };
        let store = Store::open(config, tasks).await.unwrap();
        self.masters.lock().insert(id, store);
    }
}

/// Three masters, one of which can be made to lag.
struct ThreeMasterCluster {
    network: Arc<InMemoryRaftNetwork>,
    /// A client of the leader.
    leader: LocalClient,
    /// A client of the follower that can lag.
    lagging: LocalClient,
    lagging_id: u64,
    /// An existing namespace.
    namespace: Target,
    tasks: [Tasks; 3],
    _dir: tempfile::TempDir,
}

impl ThreeMasterCluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let network = Arc::new(InMemoryRaftNetwork::default());
        let tasks = [Tasks::new(), Tasks::new(), Tasks::new()];
        for (id, tasks) in (1..).zip(&tasks) {
            network.start_master(dir.path(), id, tasks).await;
        }
        let masters = network.masters.lock().clone();
        let mut leadership = masters[&1].leadership();
        let known = leadership.wait_for(|known| known.leader_id.is_some()).await.unwrap().leader_id;
        let lagging_id = if known == Some(1) { 2 } else { 1 };
        let leader = new_local_client(&masters[&known.unwrap()], &tasks[0]);
        let lagging = new_local_client(&masters[&lagging_id], &tasks[0]);
        let namespace = make_namespace(&leader).await;
        lagging.get(&namespace).await.unwrap();
        Self { network, leader, lagging, lagging_id, namespace, tasks, _dir: dir }
    }

    async fn stop(self) {
        futures::future::join_all(self.tasks.iter().map(Tasks::shutdown)).await;
        self.network.masters.lock().clear();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_master_neither_skips_nor_rejects_a_write() {
    let masters = ThreeMasterCluster::start().await;
    let ThreeMasterCluster { network, leader, lagging, .. } = &masters;
    let lagging_id = masters.lagging_id;
    let map = Target::object(&Gvr::new("", "v1", "configmaps"), "a", "m");
    let object = |text: &str| json!({"metadata": {"name": "m"}, "data": {"a": text}});
    let options = WriteOptions::default();
    leader.create(&map, object("1"), &options).await.unwrap();
    lagging.get(&map).await.unwrap();

    // On the lagging master, this update looks like a no-op.
    network.delay_messages_to(lagging_id);
    leader.update(&map, object("2"), &options).await.unwrap();
    let (same, ()) =
        tokio::join!(lagging.update(&map, object("1"), &options), network.deliver_delayed());
    same.unwrap();
    assert_eq!(leader.get(&map).await.unwrap()["data"]["a"], "1");

    // On the lagging master, the `test` operation of this JSON patch fails.
    network.delay_messages_to(lagging_id);
    leader.update(&map, object("3"), &options).await.unwrap();
    let patch = json!([{"op": "test", "path": "/data/a", "value": "3"},
        {"op": "replace", "path": "/data/a", "value": "4"}]);
    let patched = lagging.patch(&map, PatchKind::Json, patch, &options);
    let (patched, ()) = tokio::join!(patched, network.deliver_delayed());
    assert_eq!(patched.unwrap()["data"]["a"], "4");
    masters.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_master_creates_nothing_in_a_deleted_namespace() {
    let masters = ThreeMasterCluster::start().await;
    let ThreeMasterCluster { network, leader, lagging, namespace, .. } = &masters;
    let options = WriteOptions::default();
    let map = |name: &str| Target::object(&Gvr::new("", "v1", "configmaps"), "a", name);
    let object = |name: &str| json!({"metadata": {"name": name}});

    // A concurrent update of the Namespace must not prevent creating an object in it.
    network.delay_messages_to(masters.lagging_id);
    let label = json!({"metadata": {"labels": {"is": "new"}}});
    leader.patch(namespace, PatchKind::Merge, label, &options).await.unwrap();
    let (first, second) = (map("first"), map("second"));
    let (created, ()) =
        tokio::join!(lagging.create(&first, object("first"), &options), network.deliver_delayed());
    created.unwrap();

    network.delay_messages_to(masters.lagging_id);
    leader.delete(&first, &DeleteOptions::default()).await.unwrap();
    let mut terminating = leader.delete(namespace, &DeleteOptions::default()).await.unwrap();
    terminating["spec"]["finalizers"] = json!([]);
    leader.update(&namespace.clone().sub("finalize"), terminating, &options).await.unwrap();
    let (created, ()) = tokio::join!(
        lagging.create(&second, object("second"), &options),
        network.deliver_delayed()
    );
    assert_eq!(created.unwrap_err().message, "namespaces \"a\" not found");
    assert!(leader.get(&second).await.unwrap_err().is_not_found());
    masters.stop().await;
}

#[tokio::test]
async fn starting_master_delays_a_request_before_returning_503() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let api = new_api_server(&store, &tasks);
    let peer = Arc::new(chain::Peer { address: None, certificates: Vec::new() });
    let send = async || {
        let request = http::Request::get("/api/v1/pods").body(body::full("")).unwrap();
        chain::handle(api.clone(), peer.clone(), request).await.status()
    };
    let usual = send().await;
    api.hold();
    assert_eq!(send().await, 503);
    let mut waiting = Box::pin(send());
    assert!(futures::poll!(&mut waiting).is_pending());
    api.release();
    assert_eq!(waiting.await, usual);
    tasks.shutdown().await;
}

#[tokio::test]
async fn lease_renewal_shares_an_fsync_and_events_are_not_delayed() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    // Use a long Raft tick interval, so that no tick flushes the delayed write.
    let config = Config { tick: Duration::from_secs(3_600), ..Config::new(dir.path()) };
    let store = Store::open(config, &tasks).await.unwrap();
    let client = new_local_client(&store, &tasks);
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
async fn round_trip_through_a_typed_client_keeps_the_template() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let client = new_local_client(&store, &tasks);
    make_namespace(&client).await;
    let web = Target::object(&Gvr::new("apps", "v1", "deployments"), "a", "web");
    let labels = json!({"app": "web"});
    let object = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"hostNetwork": false,
            "containers": [{"name": "c", "image": "i"}]}}}});
    let options = WriteOptions::default();
    let created = client.create(&web, object, &options).await.unwrap();
    let mut back = created.clone();
    back["spec"]["template"]["spec"].as_object_mut().unwrap().remove("hostNetwork");
    back["metadata"]["labels"] = json!({"lock": "held"});
    let changed = client.update(&web, back, &options).await.unwrap();
    assert_eq!(changed["spec"], created["spec"]);
    assert_eq!(changed["metadata"]["generation"], 1);
    tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_master_serves_an_established_crd_even_if_invalid() {
    let masters = ThreeMasterCluster::start().await;
    let ThreeMasterCluster { network, lagging, lagging_id, .. } = &masters;
    let metadata = json!({"type": "object", "properties": {"labels": {"default": 5}}});
    let properties = json!({"metadata": metadata, "a": {"type": "No Such!"}, "b": {"default": 1}});
    let version = json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}});
    let definition = json!({"metadata": {"name": "things.a.b", "uid": "u"},
        "spec": {"group": "a.b", "scope": "Cluster", "versions": [version],
            "names": {"plural": "things", "kind": "Thing"}},
        "status": {"conditions": [{"type": "Established", "status": "True"}]}});
    let key = storage::key("customresourcedefinitions", "apiextensions.k8s.io", "", "things.a.b");
    let other = network.masters.lock()[&3].clone();
    network.delay_messages_to(*lagging_id);
    let put = Op::put(key, definition.to_string());
    other.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();

    let (all, options) =
        (Target::all(&Gvr::new("a.b", "v1", "things"), ""), WriteOptions::default());
    let create = lagging.create(&all, json!({"metadata": {"name": "x"}}), &options);
    let created = tokio::join!(create, network.deliver_delayed()).0.unwrap();
    assert_eq!((&created["b"], &created["metadata"]["labels"]), (&json!(1), &Value::Null));
    masters.stop().await;
}

#[tokio::test]
async fn log_lines_carry_the_request_span_without_query_or_headers() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
    let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
    let api = new_api_server(&store, &tasks);
    let log_path = dir.path().join("log");
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        .with_writer(std::fs::File::create(&log_path).unwrap());
    // With a single tracing dispatcher, a thread without one can disable call sites globally.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _default = tracing::subscriber::set_default(subscriber.finish());

    let peer = Arc::new(chain::Peer { address: None, certificates: Vec::new() });
    let request = http::Request::get("/api/v1/namespaces/a/pods/p?x=secret").header("x", "secret");
    let reply = chain::handle(api.clone(), peer, request.body(body::full("")).unwrap()).await;
    let user = User { name: "ada".to_owned(), ..User::default() };
    let node = Target::object(&Gvr::new("", "v1", "nodes"), "", "n");
    LocalClient::new(api, user, "test").get(&node).await.unwrap_err();

    let log = std::fs::read_to_string(log_path).unwrap();
    let audit_id = format!("audit_id={:?}", reply.headers()["audit-id"].to_str().unwrap());
    let over_http =
        [r#"verb="get" resource="pods" namespace="a" name="p""#, "system:anonymous", &audit_id];
    let in_process = [r#"verb="get" resource="nodes" name="n""#, r#"user="ada""#, "audit_id="];
    for fields in [over_http, in_process] {
        let mut lines = log.lines().filter(|line| line.contains("test authorizer called"));
        assert!(lines.any(|line| fields.iter().all(|field| line.contains(field))), "{log}");
    }
    assert!(!log.contains("secret"), "{log}");
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_full_disk_refuses_new_objects_but_takes_statuses_events_and_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let write = WriteOptions::default();
    let pods = Gvr::new("", "v1", "pods");
    let target = Target::object(&pods, "a", "web");
    let mut pod = json!({"metadata": {"name": "web", "finalizers": ["example.org/hold"]},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});

    let tasks = Tasks::new();
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let client = new_local_client(&store, &tasks);
    make_namespace(&client).await;
    client.create(&Target::all(&pods, "a"), pod.clone(), &write).await.unwrap();
    tasks.shutdown().await;
    drop((client, store));

    let disk = rustix::fs::statvfs(dir.path()).unwrap();
    let disk_free_bytes_min = disk.f_bavail * disk.f_frsize * 4;
    let tasks = Tasks::new();
    let config = Config { disk_free_bytes_min, ..Config::new(dir.path()) };
    let store = Store::open(config, &tasks).await.unwrap();
    let client = new_local_client(&store, &tasks);

    pod["metadata"]["name"] = json!("other");
    assert_eq!(client.create(&Target::all(&pods, "a"), pod, &write).await.unwrap_err().code, 507);
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(client.patch(&target, PatchKind::Merge, label, &write).await.unwrap_err().code, 507);

    let status = json!({"status": {"message": "stopped"}});
    client.patch(&target.clone().sub("status"), PatchKind::Merge, status, &write).await.unwrap();
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "a"}});
    client.create(&Target::all(&Gvr::new("", "v1", "events"), "a"), event, &write).await.unwrap();

    client.delete(&target, &DeleteOptions::default()).await.unwrap();
    let release = json!({"metadata": {"finalizers": null}});
    client.patch(&target, PatchKind::Merge, release, &write).await.unwrap();
    let now = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    client.delete(&target, &now).await.unwrap();
    assert!(client.get(&target).await.unwrap_err().is_not_found());
    tasks.shutdown().await;
}
