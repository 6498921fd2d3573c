//! Simulated nodes, on which a pod's image name decides what happens to it.
//!
//! `bad…` is never pulled, `rejected…` fails admission, `done…` succeeds and `fail…` fails after a
//! second, `sick…` runs but never becomes ready, and all others become ready after a second. Without a
//! scheduler, a pod is bound to the emptiest node that its affinity and tolerations allow. A stopped node
//! sends no heartbeats and does not update its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crate::fake_api::FakeServer;
use async_trait::async_trait;
use clusterd::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use clusterd::model::predicates;
use clusterd::object::status::Result;
use clusterd::object::{Gvr, Value, time};
use clusterd::reconcile::change::Pass;
use clusterd::reconcile::informer::{CacheSync, Subscription};
use clusterd::reconcile::{
    Action, Change, Controller, Executor, Informer, Informers, Object, ObjectKey, Queue, Recorder,
    driver,
};
use clusterd::stdx::clock::SharedClock;
use clusterd::stdx::tasks::Tasks;
use k8s_openapi::api::core::v1::{Node, Pod};
use parking_lot::Mutex;
use serde_json::json;

/// The time between two state changes of a pod.
const STEP: Duration = Duration::from_secs(1);
/// How often nodes renew their leases.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(10);
const HARD_TAINT_EFFECTS: [&str; 2] = ["NoSchedule", "NoExecute"];

struct Inner {
    server: FakeServer,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    clock: SharedClock,
    addresses: AtomicU32,
    scheduled: AtomicBool,
    running: Mutex<BTreeSet<String>>,
    queue: Mutex<Option<Queue<ObjectKey>>>,
}

/// All simulated nodes of a cluster.
#[derive(Clone)]
pub struct Nodes {
    inner: Arc<Inner>,
}

fn nodes() -> Gvr {
    Gvr::new("", "v1", "nodes")
}

impl Nodes {
    /// Starts with one node, `node-1`.
    pub fn start(
        server: &FakeServer,
        informers: &Informers,
        clock: &SharedClock,
        tasks: &Tasks,
    ) -> Self {
        let client = server.client_as("system:node");
        let recorder = Recorder::new(client.clone(), clock.clone(), tasks, "kubelet", "");
        let inner = Inner {
            server: server.clone(),
            nodes: informers.of(),
            pods: informers.of(),
            clock: clock.clone(),
            addresses: AtomicU32::new(u32::from(Ipv4Addr::new(10, 42, 0, 1))),
            scheduled: AtomicBool::new(false),
            running: Mutex::default(),
            queue: Mutex::default(),
        };
        let all = Self { inner: Arc::new(inner) };
        // It has no allocatable resources, so the real scheduler never uses it.
        all.put("node-1", &[], json!({}));
        let executor = Executor::new(client, informers.clone(), recorder);
        driver::start(tasks, Arc::new(all.clone()), executor);
        let (cluster, stop) = (all.clone(), tasks.stop_token());
        tasks.spawn_once("leases", async move {
            while !stop.is_cancelled() {
                let names: Vec<String> = cluster.inner.running.lock().iter().cloned().collect();
                names.iter().for_each(|name| cluster.renew(name));
                tokio::select! {
                    () = tokio::time::sleep(HEARTBEAT_PERIOD) => {}
                    () = stop.cancelled() => {}
                }
            }
        });
        all
    }

    /// Adds a running node with 4 CPUs.
    pub fn add(&self, name: &str, labels: &[(&str, &str)]) {
        self.put(name, labels, json!({"cpu": "4", "memory": "8Gi", "pods": "110"}));
    }

    fn put(&self, name: &str, labels: &[(&str, &str)], allocatable: Value) {
        let labels: BTreeMap<&str, &str> = labels.iter().copied().collect();
        let mut status = self.status();
        status["allocatable"] = allocatable;
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name,
            "labels": labels}, "status": status});
        self.inner.server.put(&nodes(), node);
        self.inner.running.lock().insert(name.to_owned());
        self.renew(name);
    }

    /// Stops binding pods, because the real scheduler does.
    pub fn leave_to_scheduler(&self) {
        self.inner.scheduled.store(true, Ordering::Relaxed);
    }

    /// Stops a node's heartbeats and pod updates.
    pub fn stop(&self, name: &str) {
        self.inner.running.lock().remove(name);
    }

    /// Resumes a node's heartbeats and pod updates.
    pub async fn resume(&self, name: &str) {
        self.inner.running.lock().insert(name.to_owned());
        self.renew(name);
        let target = Target::object(&nodes(), "", name).sub("status");
        let (body, options) = (json!({"status": self.status()}), WriteOptions::default());
        let client = self.inner.server.client();
        client.patch(&target, PatchKind::Merge, body, &options).await.unwrap();
        let queue = self.inner.queue.lock().clone().unwrap();
        self.inner.pods.keys().into_iter().for_each(|key| queue.add(key));
    }

    fn status(&self) -> Value {
        let now = time::seconds(self.inner.clock.now());
        json!({"conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady",
            "lastHeartbeatTime": now, "lastTransitionTime": now}]})
    }

    fn renew(&self, name: &str) {
        let gvr = Gvr::new("coordination.k8s.io", "v1", "leases");
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "namespace": "kube-node-lease"},
            "spec": {"renewTime": time::micros(self.inner.clock.now())}});
        self.inner.server.put(&gvr, lease);
    }

    async fn bind(&self, pod: &Pod, pass: &Pass) -> Result<()> {
        let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
        let mut fitting = self.inner.nodes.list("");
        fitting.retain(|node| {
            let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref());
            let (taints, tolerations) =
                (taints.unwrap_or_default(), tolerations.unwrap_or_default());
            predicates::node_affinity_matches(pod, node)
                && predicates::untolerated(taints, tolerations, &HARD_TAINT_EFFECTS).is_none()
        });
        let on = |node: &str| {
            let pods = self.inner.pods.list("");
            pods.iter().filter(|pod| node_of(pod) == node).count()
        };
        let Some(node) = fitting.iter().min_by_key(|node| on(node.name())) else { return Ok(()) };
        let body = json!({"target": {"kind": "Node", "name": node.name()}});
        let target = pod.target().sub("binding");
        pass.client().create(&target, body, &WriteOptions::default()).await.map(|_| ())
    }

    /// The pod's next status, one [`STEP`] after its last change.
    fn next(&self, pod: &Pod) -> Option<Value> {
        let spec = pod.spec.as_ref()?;
        let image = spec.containers.first()?.image.clone().unwrap_or_default();
        let is = |kinds: &[&str]| kinds.iter().any(|kind| image.starts_with(kind));
        let phase = pod.status.as_ref()?.phase.clone().unwrap_or_default();
        let now = time::seconds(self.inner.clock.now());
        let ready = |ready: bool| {
            let status = if ready { "True" } else { "False" };
            json!([{"type": "Ready", "status": status, "lastTransitionTime": now}])
        };
        let terminated = |phase: &str, code: i32| {
            let state = json!({"terminated": {"exitCode": code, "finishedAt": now}});
            let container = json!({"name": "c", "image": image, "imageID": "", "ready": false,
                "restartCount": 0, "state": state});
            json!({"phase": phase, "conditions": ready(false), "containerStatuses": [container]})
        };
        let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_ready = conditions.into_iter().any(|it| it.type_ == "Ready" && it.status == "True");
        match phase.as_str() {
            "Pending" if is(&["bad"]) => None,
            "Pending" if is(&["rejected"]) => {
                Some(json!({"phase": "Failed", "reason": "OutOfcpu"}))
            }
            "Pending" => {
                let next = self.inner.addresses.fetch_add(1, Ordering::Relaxed) + 1;
                let ip = Ipv4Addr::from(next).to_string();
                Some(json!({"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                    "conditions": ready(!is(&["done", "fail", "sick"]))}))
            }
            "Running" if is(&["done"]) => Some(terminated("Succeeded", 0)),
            "Running" if is(&["fail"]) => Some(terminated("Failed", 1)),
            "Running" if !is_ready && !is(&["sick"]) => Some(json!({"conditions": ready(true)})),
            _ => None,
        }
    }

    async fn set_status(&self, pod: &Pod, status: Value, pass: &Pass) -> Result<()> {
        let target = pod.target().sub("status");
        let body = json!({ "status": status });
        let change = Change::Patch { target, kind: PatchKind::Merge, body };
        match pass.apply(change).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(()),
        }
    }

    async fn finish(&self, pod: &Pod, pass: &Pass) -> Result<()> {
        let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        let target = Target::object(&Pod::gvr(), pod.namespace(), pod.name());
        pass.apply(Change::Delete { target, options }).await.map(|_| ())
    }
}

fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or("")
}

#[async_trait]
impl Controller for Nodes {
    fn name(&self) -> &'static str {
        "node"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.inner.pods.clone()), Arc::new(self.inner.nodes.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        Vec::new()
    }

    /// A bound pod is reconciled one [`STEP`] after each change, to simulate the image pull and the
    /// process.
    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        *self.inner.queue.lock() = Some(queue.clone());
        let own = queue.clone();
        let pods = self.inner.pods.subscribe(move |event| {
            if let Some(pod) = event.new {
                own.add_after(
                    pod.key(),
                    if node_of(pod).is_empty() { Duration::ZERO } else { STEP },
                );
            }
        });
        // Retry the unscheduled pods.
        let (all, queue) = (self.inner.pods.clone(), queue.clone());
        let nodes = self.inner.nodes.subscribe(move |_| {
            let waiting = all.list("").into_iter().filter(|pod| node_of(pod).is_empty());
            waiting.for_each(|pod| queue.add(pod.key()));
        });
        vec![pods, nodes]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(pod) = self.inner.pods.get_by_key(key) else { return Ok(Action::Await) };
        let node = node_of(&pod);
        if !node.is_empty() && !self.inner.running.lock().contains(node) {
            return Ok(Action::Await);
        }
        if pod.is_deleting() {
            // A finalizer may keep the object, but the pod has already stopped.
            if pod.metadata.deletion_grace_period_seconds != Some(0) {
                self.finish(&pod, pass).await?;
            }
        } else if node.is_empty() {
            if !self.inner.scheduled.load(Ordering::Relaxed) {
                self.bind(&pod, pass).await?;
            }
        } else if let Some(status) = self.next(&pod) {
            self.set_status(&pod, status, pass).await?;
        }
        Ok(Action::Await)
    }
}
