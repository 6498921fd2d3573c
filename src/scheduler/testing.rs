//! Test fixtures: nodes, pods and a scheduler cache built from short JSON.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::config::SchedulerConfig;
use super::cycle::{Decision, Rules, Unschedulable, schedule};
use super::framework::Plugin;
use super::plugins;
use super::pod::PodInfo;
use super::run::{Context, Scheduler, recorders, start_in_slot};
use crate::client::fake::FakeServer;
use crate::reconcile::{CachedPod, Informers, Object};
use crate::stdx::clock::{SystemClock, TokioClock};
use crate::stdx::tasks::Tasks;

thread_local! {
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// Called whenever the scheduler reads a node or a node's domain, or tests a pod against a selector.
pub(crate) fn count_visit() {
    VISITS.set(VISITS.get() + 1);
}

/// Returns the number of nodes and pods that `work` visits.
pub(crate) fn count_visits(work: impl FnOnce()) -> usize {
    let before = VISITS.get();
    work();
    VISITS.get() - before
}

/// A node with a hostname label, ten pod slots and 1 GiB. `more` replaces top-level fields.
pub fn node(name: &str, cpu: &str, more: Value) -> Arc<Node> {
    let mut node = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {"allocatable": {"cpu": cpu, "memory": "1Gi", "pods": "10"}},
    });
    node.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    Arc::new(serde_json::from_value(node).unwrap())
}

/// A pod in the namespace "default" whose uid and `name` label equal its name.
pub fn pod(name: &str, cpu: &str, spec: Value) -> Arc<PodInfo> {
    pod_with_labels(name, cpu, json!({"name": name}), spec)
}

/// A pod with these labels.
pub(crate) fn pod_with_labels(name: &str, cpu: &str, labels: Value, spec: Value) -> Arc<PodInfo> {
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}});
    let mut full_spec = json!({"containers": [container]});
    full_spec.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    let meta = json!({"name": name, "namespace": "default", "uid": name, "labels": labels});
    pod_from_json(json!({"metadata": meta, "spec": full_spec}))
}

/// Builds a pod from a complete JSON object.
pub(crate) fn pod_from_json(pod: Value) -> Arc<PodInfo> {
    Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
}

/// Builds a pod as the informer delivers it.
pub(crate) fn cached_pod(pod: Value) -> Arc<CachedPod> {
    Arc::new(serde_json::from_value(pod).unwrap())
}

/// A scheduler whose loop is not running, so that a test can call its event handlers directly.
pub(super) fn idle_scheduler(tasks: &Tasks) -> Scheduler {
    let clock = SystemClock::shared();
    let client = FakeServer::new(clock.clone()).client();
    let informers = Informers::new(client.clone(), tasks);
    let context = Context { informers, client, clock };
    let config = SchedulerConfig::default();
    Scheduler::new(context.clone(), &config, &recorders(&context, &config, tasks))
}

/// Parses a KubeSchedulerConfiguration that lacks its first two lines.
pub(super) fn config(body: &str) -> anyhow::Result<SchedulerConfig> {
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    SchedulerConfig::parse(&format!("{head}{body}"))
}

/// A running scheduler on a fake server with the 4-CPU nodes "a" and "b".
pub(super) struct LiveScheduler {
    pub server: FakeServer,
    pub context: Context,
    pub tasks: Tasks,
}

impl LiveScheduler {
    pub fn start(configuration: &str) -> Self {
        let clock = TokioClock::from(jiff::Timestamp::now());
        let server = FakeServer::new(clock.clone());
        for name in ["a", "b"] {
            server.put(&Node::gvr(), node(name, "4", json!({})).to_value());
        }

        let tasks = Tasks::new();
        let informers = Informers::new(server.client(), &tasks);
        let context = Context { client: server.client(), informers, clock };
        start_in_slot(context.clone(), config(configuration).unwrap(), Arc::default(), &tasks);
        Self { server, context, tasks }
    }

    pub fn add_pod(&self, name: &str, cpu: &str, spec: Value) -> Value {
        self.server.put(&Pod::gvr(), pod(name, cpu, spec).pod.to_value())
    }

    /// Returns null if the object does not exist.
    pub fn get<T: Object>(&self, name: &str) -> Value {
        let mut all = self.server.all(&T::gvr()).into_iter();
        all.find(|object| object["metadata"]["name"] == name).unwrap_or_default()
    }

    /// The pod's node, or else the scheduler's message, or else "".
    pub fn outcome(&self, name: &str) -> String {
        let pod = self.get::<Pod>(name);
        let message = pod["status"]["conditions"][0]["message"].as_str();
        pod["spec"]["nodeName"].as_str().or(message).unwrap_or_default().to_owned()
    }

    /// Adds a pod and waits for its first outcome.
    pub async fn place(&self, name: &str, cpu: &str, spec: Value) -> String {
        self.add_pod(name, cpu, spec);
        self.wait_until(|| !self.outcome(name).is_empty()).await;
        self.outcome(name)
    }

    pub async fn wait_until(&self, is_done: impl Fn() -> bool) {
        let wait = async {
            while !is_done() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(60), wait).await;
        assert!(waited.is_ok(), "timed out: {}", json!(self.server.all(&Pod::gvr())));
    }
}

/// A scheduler cache with the default plugins.
pub(crate) struct SchedulerFixture {
    pub cluster: Cluster,
    plugins: Vec<Box<dyn Plugin>>,
}

impl SchedulerFixture {
    /// Creates a cluster of 4-CPU nodes. The name "a/x" is the node "x" in zone "a".
    pub fn with(nodes: &[&str]) -> Self {
        let mut world = Self { cluster: Cluster::default(), plugins: plugins::all() };
        for name in nodes {
            let (zone, name) = name.split_once('/').unwrap_or(("", name));
            let mut labels = json!({"kubernetes.io/hostname": name});
            if !zone.is_empty() {
                labels["topology.kubernetes.io/zone"] = json!(zone);
            }
            let more = json!({"metadata": {"name": name, "labels": labels}});
            world.cluster.set_node(node(name, "4", more));
        }
        world
    }

    /// Adds a running pod to a node.
    pub fn run(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.cluster.add_pod(pod, node);
    }

    /// Runs one scheduling cycle.
    pub(crate) fn run_cycle(&mut self, pod: &Arc<PodInfo>, tie_break: u64) -> Decision {
        schedule(pod, &mut self.cluster, &Rules::new(&self.plugins), tie_break)
    }

    /// Returns the node that wins for every tie-break, or "" if there is a tie.
    pub(crate) fn best_node_unless_tied(&mut self, pod: &Arc<PodInfo>) -> String {
        let choose = |tie_break| match self.run_cycle(pod, tie_break) {
            Decision::Bind(node) => node,
            Decision::Unschedulable(why) => panic!("{}", why.message()),
        };
        let mut nodes: Vec<String> = (0..12).map(choose).collect();
        nodes.sort();
        nodes.dedup();
        if nodes.len() == 1 { nodes.remove(0) } else { String::new() }
    }

    /// Schedules a pod and assumes it on the selected node.
    pub(crate) fn schedule_and_assume(&mut self, pod: Arc<PodInfo>, tie_break: u64) -> String {
        match self.run_cycle(&pod, tie_break) {
            Decision::Bind(node) => {
                self.run(pod, &node);
                node
            }
            Decision::Unschedulable(why) => panic!("{}", why.message()),
        }
    }

    /// Runs a cycle that must find the pod unschedulable.
    pub(crate) fn expect_unschedulable(&mut self, pod: &Arc<PodInfo>) -> Unschedulable {
        match self.run_cycle(pod, 0) {
            Decision::Unschedulable(why) => why,
            Decision::Bind(node) => panic!("bound to {node}"),
        }
    }
}
