//! Pods scheduled per second on 5,000 nodes, for workloads from upstream's `scheduler_perf`.
//!
//! The first part measures scheduling cycles in memory, broken down by phase. The second measures the
//! whole loop against an in-process API server whose store syncs each write. Each result is compared with
//! upstream's threshold, the minimum that its scheduler must reach on 16 cores. Run `cargo bench --bench
//! scheduler [-- WORKLOAD…]`; the argument `small` uses 200 nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use clusterd::api::authn::{Authenticator, Credentials};
use clusterd::api::authz::{Authorizer, Decision as Permission};
use clusterd::api::context::Attributes;
use clusterd::api::local::LocalClient;
use clusterd::api::object_store::ObjectStore;
use clusterd::api::resources;
use clusterd::api::server::{Api, Parts};
use clusterd::client::{SharedClient, Target, User, WriteOptions};
use clusterd::object::selector::Selector;
use clusterd::object::status::Result;
use clusterd::object::{Gvr, Value};
use clusterd::reconcile::Informers;
use clusterd::scheduler::cluster::Cluster;
use clusterd::scheduler::cycle::{Decision, schedule};
use clusterd::scheduler::pod::PodInfo;
use clusterd::scheduler::{plugins, run};
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::tasks::Tasks;
use clusterd::store::{Config, Store};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tikv_jemallocator::Jemalloc;
use tokio::sync::Notify;

/// The same allocator as the executable.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

const ZONES: usize = 3;
/// The number of concurrent requests that create pods and nodes.
const CREATORS: usize = 64;

/// One benchmark case.
struct Workload {
    name: &'static str,
    /// The pods per second that upstream's scheduler must reach.
    threshold: f64,
    /// The number of pods to schedule per node.
    pods_per_node: f64,
    /// Extra fields of the pods' `spec`.
    spec: Value,
    /// The CPU request of each pod.
    cpu: &'static str,
    /// The number of low-priority pods that already run on each node.
    existing_per_node: usize,
}

fn workloads() -> Vec<Workload> {
    let host = "kubernetes.io/hostname";
    let selector = json!({"matchLabels": {"app": "bench"}});
    let spread = json!([{"maxSkew": 5, "topologyKey": "topology.kubernetes.io/zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}]);
    let term = json!({"topologyKey": host, "labelSelector": selector});
    let required = json!({"podAntiAffinity":
        {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let preferred = json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution":
        [{"weight": 1, "podAffinityTerm": term}]}});
    let workload = |name, threshold, pods_per_node, spec| Workload {
        name,
        threshold,
        pods_per_node,
        spec,
        cpu: "100m",
        existing_per_node: 0,
    };
    vec![
        workload("basic", 680.0, 2.0, json!({})),
        workload("spread", 460.0, 1.0, json!({"topologySpreadConstraints": spread})),
        workload("default-spread", 160.0, 2.0, json!({})),
        workload("anti-affinity", 90.0, 0.8, json!({"affinity": required})),
        workload("preferred-anti-affinity", 90.0, 1.0, json!({"affinity": preferred})),
        Workload {
            cpu: "3",
            existing_per_node: 4,
            ..workload("preemption", 570.0, 0.2, json!({"priority": 10}))
        },
    ]
}

fn node(at: usize) -> Value {
    let zone = format!("zone{}", at % ZONES);
    let name = format!("node-{at}");
    let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone});
    let resources = json!({"cpu": "4", "memory": "32Gi", "pods": "110"});
    json!({"metadata": {"name": name, "labels": labels},
        "status": {"capacity": resources, "allocatable": resources}})
}

fn pod(name: &str, cpu: &str, spec: &Value) -> Value {
    let resources = json!({"requests": {"cpu": cpu, "memory": "500Mi"}});
    let container = json!({"name": "pause", "image": "pause", "resources": resources});
    let mut full_spec = json!({"containers": [container]});
    if let (Some(full_spec), Some(more)) = (full_spec.as_object_mut(), spec.as_object()) {
        full_spec.extend(more.clone());
    }
    json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": "bench"}},
        "spec": full_spec})
}

fn info(name: &str, cpu: &str, spec: &Value) -> anyhow::Result<Arc<PodInfo>> {
    let mut value = pod(name, cpu, spec);
    value["metadata"]["uid"] = json!(name);
    Ok(Arc::new(PodInfo::new(Arc::new(serde_json::from_value(value)?))))
}

/// Measures scheduling cycles without an API server.
fn decisions(workload: &Workload, nodes: usize) -> anyhow::Result<()> {
    let (mut cluster, plugins) = (Cluster::default(), plugins::all());
    for at in 0..nodes {
        cluster.set_node(Arc::new(serde_json::from_value(node(at))?));
        for low in 0..workload.existing_per_node {
            let low = info(&format!("low-{at}-{low}"), "900m", &json!({}))?;
            cluster.add_pod(low, &format!("node-{at}"));
        }
    }
    if workload.name == "default-spread" {
        let labels = Selector::from_pairs([("app", "bench")]);
        cluster.workloads.set_service(
            "default",
            "bench",
            Some(&[("app".into(), "bench".into())].into()),
        );
        cluster.workloads.set_owner("ReplicaSet", "default", "bench", Some(labels));
    }
    let pods = (nodes as f64 * workload.pods_per_node) as usize;
    let (mut preparing, mut deciding, mut counting) =
        (Duration::ZERO, Duration::ZERO, Duration::ZERO);
    let (mut placed, mut preempted) = (0, 0);
    for at in 0..pods {
        let start = Instant::now();
        let pod = info(&format!("pod-{at}"), workload.cpu, &workload.spec)?;
        let prepared = Instant::now();
        let mut decision = schedule(&pod, &mut cluster, &plugins, at as u64);
        if let Decision::Unschedulable(why) = &decision
            && !why.victims.is_empty()
        {
            preempted += why.victims.len();
            why.victims.iter().for_each(|victim| drop(cluster.remove_pod(&victim.uid)));
            decision = schedule(&pod, &mut cluster, &plugins, at as u64);
        }
        let decided = Instant::now();
        if let Decision::Bind(node) = decision {
            cluster.add_pod(pod, &node);
            placed += 1;
        }
        preparing += prepared - start;
        deciding += decided - prepared;
        counting += decided.elapsed();
    }
    let rate = pods as f64 / (preparing + deciding + counting).as_secs_f64();
    let each = |time: Duration| time.as_secs_f64() * 1e6 / pods as f64;
    println!(
        "RESULT {}: {rate:.0} decisions/s ({:.0}x upstream's threshold); a pod: {:.1} us to \
         prepare, {:.1} to decide, {:.1} to count; {placed} of {pods} placed, {preempted} preempted",
        workload.name,
        rate / workload.threshold,
        each(preparing),
        each(deciding),
        each(counting),
    );
    Ok(())
}

/// Authenticates and authorizes every request, since auth is not being measured.
struct AllowAll;

#[async_trait]
impl Authenticator for AllowAll {
    async fn authenticate(&self, _: &Credentials) -> Result<Option<User>> {
        Ok(Some(User::default()))
    }
}

#[async_trait]
impl Authorizer for AllowAll {
    async fn authorize(&self, _: &Attributes) -> Permission {
        Permission::Allow(String::new())
    }
}

async fn api(directory: &std::path::Path, tasks: &Tasks) -> anyhow::Result<SharedClient> {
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

async fn create(client: &SharedClient, resource: &str, bodies: Vec<Value>) -> anyhow::Result<()> {
    let namespace = if resource == "pods" { "default" } else { "" };
    let target = Target::all(&Gvr::new("", "v1", resource), namespace);
    let options = WriteOptions::default();
    let writes = bodies.into_iter().map(|body| client.create(&target, body, &options));
    let mut writes = futures::stream::iter(writes).buffer_unordered(CREATORS);
    while let Some(done) = writes.next().await {
        done.map_err(|status| anyhow::anyhow!("{status}"))?;
    }
    Ok(())
}

/// Measures the time from the scheduler's start until all pending pods are bound.
async fn bindings(workload: &Workload, nodes: usize) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let tasks = Tasks::new();
    let client = api(directory.path(), &tasks).await?;
    create(&client, "namespaces", vec![json!({"metadata": {"name": "default"}})]).await?;
    create(&client, "nodes", (0..nodes).map(node).collect()).await?;
    let pods = (nodes as f64 * workload.pods_per_node) as usize;
    let waiting = (0..pods).map(|at| pod(&format!("pod-{at}"), workload.cpu, &workload.spec));
    create(&client, "pods", waiting.collect()).await?;
    let informers = Informers::new(client.clone(), &tasks);
    let (bound, done) = (Arc::new(AtomicUsize::new(0)), Arc::new(Notify::new()));
    let (count, finished) = (bound.clone(), done.clone());
    let _subscription = informers.of::<Pod>().subscribe(move |event| {
        let placed =
            |pod: &&Arc<Pod>| pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
        let newly_bound = event.new.filter(placed).is_some() && event.old.filter(placed).is_none();
        if newly_bound && count.fetch_add(1, Ordering::Relaxed) + 1 == pods {
            finished.notify_one();
        }
    });
    let start = Instant::now();
    run::start(run::Context { client, informers, clock: SystemClock::shared() }, &tasks);
    done.notified().await;
    let rate = pods as f64 / start.elapsed().as_secs_f64();
    println!(
        "RESULT {}: {rate:.0} durable bindings/s ({:.0}x upstream's threshold)",
        workload.name,
        rate / workload.threshold
    );
    tasks.shutdown().await;
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    // `cargo test --benches` also runs this, as a smoke test.
    let measured = args.iter().any(|arg| arg == "--bench");
    args.retain(|arg| arg != "--bench");
    let small = !measured || args.iter().any(|arg| arg == "small");
    let nodes = if small { 200 } else { 5_000 };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let names: Vec<&String> = args.iter().filter(|arg| *arg != "small").collect();
    for workload in workloads() {
        if names.is_empty() || names.iter().any(|name| *name == workload.name) {
            decisions(&workload, nodes)?;
            if workload.existing_per_node == 0 && workload.name != "default-spread" {
                runtime.block_on(bindings(&workload, nodes))?;
            }
        }
    }
    Ok(())
}
