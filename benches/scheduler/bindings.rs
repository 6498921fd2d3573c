//! Measures the whole scheduler against an in-process API server whose store syncs its writes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use async_trait::async_trait;
use bytes::Bytes;
use clusterd::api::authn::{Authenticator, Credentials};
use clusterd::api::authz::{Authorizer, Decision as Permission};
use clusterd::api::context::Attributes;
use clusterd::api::local::LocalClient;
use clusterd::api::object_store::ObjectStore;
use clusterd::api::resources;
use clusterd::api::server::{Api, Parts};
use clusterd::client::{DeleteOptions, PatchKind, SharedClient, Target, User, WriteOptions};
use clusterd::object::status::{Result as ApiResult, Status};
use clusterd::object::{Gvr, Value};
use clusterd::reconcile::Informers;
use clusterd::reconcile::reflector::{self, Scope, Sink};
use clusterd::scheduler::run;
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::tasks::Tasks;
use clusterd::store::{Config, Store};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use crate::shapes::{self, LABEL, NAMESPACE, Shape};

/// The number of concurrent requests that create objects.
const CREATORS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(600);
const CSI_DRIVER: &str = "csi.example.com";

/// Authenticates and authorizes every request, since auth is not being measured.
struct AllowAll;

#[async_trait]
impl Authenticator for AllowAll {
    async fn authenticate(&self, _: &Credentials) -> ApiResult<Option<User>> {
        Ok(Some(User::default()))
    }
}

#[async_trait]
impl Authorizer for AllowAll {
    async fn authorize(&self, _: &Attributes) -> Permission {
        Permission::Allow(String::new())
    }
}

async fn api(directory: &std::path::Path, tasks: &Tasks) -> Result<SharedClient> {
    let store = Store::open(Config::new(directory.join("store")), tasks).await?;
    let api = Api::new(Parts {
        data: ObjectStore::new(store),
        kinds: resources::all(),
        virtuals: resources::VIRTUAL.to_vec(),
        authenticator: Arc::new(AllowAll),
        authorizers: vec![Arc::new(AllowAll)],
        admission: Vec::new(),
        create_only: HashMap::new(),
        post_only: HashMap::new(),
        documents: HashMap::new(),
        endpoints: HashMap::new(),
        nodes: None,
        checks: Vec::new(),
        metrics: Vec::new(),
        clock: SystemClock::shared(),
        tasks: tasks.clone(),
    });
    Ok(Arc::new(LocalClient::new(api, User { name: "bench".into(), ..User::default() }, "bench")))
}

fn failure(status: Status) -> anyhow::Error {
    anyhow!("{status}")
}

fn gvr(resource: &str) -> Gvr {
    Gvr::new(if resource == "csinodes" { "storage.k8s.io" } else { "" }, "v1", resource)
}

fn target_of(resource: &str, object: &Value) -> Target {
    let field = |name: &str| object["metadata"][name].as_str().unwrap_or("");
    Target::object(&gvr(resource), field("namespace"), field("name"))
}

async fn create(client: &SharedClient, resource: &str, object: Value) -> Result<Value> {
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or("");
    let target = Target::all(&gvr(resource), namespace);
    client.create(&target, object, &WriteOptions::default()).await.map_err(failure)
}

async fn run_all(writes: impl Iterator<Item = impl Future<Output = Result<Value>>>) -> Result<()> {
    futures::stream::iter(writes).buffer_unordered(CREATORS).map_ok(drop).try_collect().await
}

/// Creates a pod with a claim that is bound to a volume of its own.
async fn create_with_claim(client: &SharedClient, mut pod: Value) -> Result<Value> {
    let name = pod["metadata"]["name"].clone();
    let (modes, size) = (json!(["ReadOnlyMany"]), json!({"storage": "1Gi"}));
    let claim = json!({"metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {"accessModes": modes, "resources": {"requests": size}, "volumeName": name}});
    let claim = create(client, "persistentvolumeclaims", claim).await?;
    let status = target_of("persistentvolumeclaims", &claim).sub("status");
    let (bound, options) = (json!({"status": {"phase": "Bound"}}), WriteOptions::default());
    client.patch(&status, PatchKind::Merge, bound, &options).await.map_err(failure)?;
    let reference = json!({"namespace": NAMESPACE, "name": name, "uid": claim["metadata"]["uid"]});
    let volume = json!({"metadata": {"name": name}, "spec": {"accessModes": modes, "capacity": size,
        "claimRef": reference, "csi": {"driver": CSI_DRIVER, "volumeHandle": name}}});
    create(client, "persistentvolumes", volume).await?;
    pod["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
    create(client, "pods", pod).await
}

async fn populate(client: &SharedClient, shape: &Shape, existing: Vec<Value>) -> Result<()> {
    for name in shape.namespace_names() {
        let namespace = json!({"metadata": {"name": name, "labels": {LABEL.0: LABEL.1}}});
        create(client, "namespaces", namespace).await?;
    }
    if shape.has_service {
        create(client, "services", shapes::service()).await?;
    }
    run_all(shape.node_objects().into_iter().map(|node| create(client, "nodes", node))).await?;
    let pods = existing.into_iter().chain(shape.measured_pods());
    if !shape.has_claims {
        return run_all(pods.map(|pod| create(client, "pods", pod))).await;
    }
    let csi_node = |node: Value| {
        let name = &node["metadata"]["name"];
        let driver = json!({"name": CSI_DRIVER, "nodeID": name, "allocatable": {"count": 39}});
        create(
            client,
            "csinodes",
            json!({"metadata": {"name": name}, "spec": {"drivers": [driver]}}),
        )
    };
    run_all(shape.node_objects().into_iter().map(csi_node)).await?;
    run_all(pods.map(|pod| create_with_claim(client, pod))).await
}

/// Runs until a write fails.
async fn run_churn(client: &SharedClient, shape: &Shape, counter: &BindingCounter) -> Result<()> {
    let Some((churn, period)) = shape.churn_with_period() else {
        return std::future::pending().await;
    };
    for round in 1..usize::MAX {
        let name = format!("churn-{round}");
        let mut objects = vec![("pods", shapes::named(&churn.pod, NAMESPACE, &name))];
        if churn.with_node_and_service {
            objects.extend([("nodes", shapes::node(&name, 0, 0)), ("services", shapes::service())]);
        }
        for (resource, object) in &objects {
            create(client, resource, object.clone()).await?;
        }
        while counter.bound.lock().len() < round * period {
            counter.progressed.notified().await;
        }
        for (resource, object) in objects.iter().filter(|_| churn.deletes) {
            let (target, options) = (target_of(resource, object), DeleteOptions::default());
            client.delete(&target, &options).await.map_err(failure)?;
        }
    }
    Ok(())
}

/// Counts the bindings of the measured pods, without decoding them.
#[derive(Default)]
struct BindingCounter {
    expected: usize,
    /// `progressed` is notified after this many bindings.
    churn_period: Option<usize>,
    /// The numbers in the names of the bound pods.
    bound: Mutex<HashSet<String>>,
    listed: Notify,
    progressed: Notify,
    done: Notify,
}

impl Sink for BindingCounter {
    fn replace(&self, objects: Vec<Bytes>, _: u64) {
        objects.into_iter().for_each(|object| self.upsert(object));
        self.listed.notify_one();
    }

    fn upsert(&self, object: Bytes) {
        let json = std::str::from_utf8(&object).unwrap_or("");
        let Some((_, rest)) = json.split_once(r#""name":"measured-"#) else { return };
        let mut bound = self.bound.lock();
        bound.extend(
            rest.split('"').next().filter(|_| json.contains(r#""nodeName":"#)).map(String::from),
        );
        if self.churn_period.is_some_and(|period| bound.len().is_multiple_of(period)) {
            self.progressed.notify_one();
        }
        if bound.len() == self.expected {
            self.done.notify_one();
        }
    }

    fn remove(&self, _: Bytes) {}

    fn progress(&self, _: u64) {}

    fn revision(&self) -> u64 {
        0
    }
}

/// Returns the pods per second from the scheduler's start until all measured pods are bound.
pub async fn measure(shape: &Shape, existing: Vec<Value>) -> Result<f64> {
    let directory = tempfile::tempdir()?;
    let tasks = Tasks::new();
    let client = api(directory.path(), &tasks).await?;
    populate(&client, shape, existing).await?;
    let counter = Arc::new(BindingCounter {
        expected: shape.measured.0,
        churn_period: shape.churn_with_period().map(|(_, period)| period),
        ..Default::default()
    });
    let scope = Scope {
        target: Target::all(&gvr("pods"), NAMESPACE),
        label_selector: String::new(),
        field_selector: String::new(),
    };
    reflector::start(&tasks, client.clone(), scope, counter.clone());
    counter.listed.notified().await;
    let (start, informers) = (Instant::now(), Informers::new(client.clone(), &tasks));
    let context = run::Context { client: client.clone(), informers, clock: SystemClock::shared() };
    run::start(context, &tasks);
    tokio::select! {
        () = counter.done.notified() => {}
        failed = run_churn(&client, shape, &counter) => failed?,
        () = tokio::time::sleep(TIMEOUT) => {
            let bound = counter.bound.lock().len();
            bail!("{}: only {bound} pods were bound in {TIMEOUT:?}", shape.name);
        }
    }
    let rate = shape.measured.0 as f64 / start.elapsed().as_secs_f64();
    tasks.shutdown().await;
    Ok(rate)
}
