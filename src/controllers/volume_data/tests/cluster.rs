//! A simulated cluster: the controllers, a fake API, nodes whose volume is a counter, and a pod that raises
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::fake::FakeServer;
use crate::client::fan_out::NodeDirectory;
use crate::client::node::NodeBody;
use crate::client::service::stream_body;
use crate::client::{DeleteOptions, WriteOptions};
use crate::controllers::volume_data::{Context, KINDS, start};
use crate::model::local_path::DRIVER;
use crate::model::volume_copies::{KeepReason, LiveData, Request, origin_of};
use crate::model::volume_operations::{VolumeOperation, is_held};
use crate::object::{Status, status, time};
use crate::reconcile::definitions::Definition;
use crate::reconcile::{Informers, Object};
use crate::stdx::clock::{SharedClock, TokioClock};
use crate::stdx::tasks::Tasks;
use crate::volume_data::frames::{self, Frame, Frames};

/// The time between two writes of the pod, and that each half of a call to a node takes.
pub const TICK: Duration = Duration::from_millis(100);

#[derive(Clone, Default)]
pub struct Disk {
    pub live: Option<u64>,
    pub replica: Option<u64>,
    pub kept: Vec<(KeepReason, u64)>,
    pub is_down: bool,
    pub refuses_promotion: bool,
    token: Option<String>,
}

#[derive(Clone, Default)]
pub struct Disks(pub Arc<Mutex<BTreeMap<String, Disk>>>);

#[async_trait]
impl NodeDirectory for Disks {
    fn names(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    fn leader(&self) -> Option<String> {
        None
    }

    async fn call(
        &self,
        node: &str,
        request: http::Request<NodeBody>,
    ) -> status::Result<http::Response<NodeBody>> {
        if self.0.lock()[node].is_down {
            return Err(Status::unavailable("it is down"));
        }

        let input = frames::decode(request.into_body().into_data_stream());
        let output =
            stream::once(self.clone().serve(node.to_owned(), input)).flat_map(stream::iter);
        Ok(http::Response::new(stream_body(output.map(|frame| frame.encode()))))
    }
}

impl Disks {
    async fn serve(self, node: String, mut input: Frames) -> Vec<Frame> {
        let Some(Ok(Frame::Request(json))) = input.next().await else { panic!("no request") };
        let request: Request = serde_json::from_slice(&json).unwrap();

        let mut received = None;
        if matches!(request, Request::Receive { .. })
            && let Some(Ok(Frame::Data(bytes))) = input.next().await
        {
            received = serde_json::from_slice(&bytes).ok();
        }

        // A leader can end before a request takes effect, or before it sees the result.
        sleep(TICK).await;
        let output = self.0.lock().get_mut(&node).unwrap().apply(request, received);
        sleep(TICK).await;
        output.unwrap_or_else(|| vec![Frame::Failed("refused".to_owned())])
    }
}

impl Disk {
    fn apply(&mut self, request: Request, received: Option<u64>) -> Option<Vec<Frame>> {
        let mut output = Vec::new();
        match request {
            Request::Inspect { .. } => {
                let live = LiveData { is_present: self.live.is_some(), token: self.token.clone() };
                return Some(vec![Frame::done(&live).unwrap()]);
            }
            Request::Send { .. } => output.push(Frame::Data(self.live?.to_string().into())),
            Request::Receive { .. } => self.replica = Some(received?),
            Request::Promote { .. } if self.refuses_promotion => return None,
            Request::Promote { token, .. } if self.token.as_ref() == Some(&token) => {}
            Request::Promote { token, displaced, .. } => {
                let former = self.live.replace(self.replica.take()?);
                self.kept.extend(former.map(|data| (displaced.reason, data)));
                self.token = Some(token);
            }
            Request::Retire(keep) => {
                self.kept.extend(self.live.take().map(|data| (keep.reason, data)));
                self.token = None;
            }
            other => panic!("unexpected {other:?}"),
        }

        output.push(Frame::done(&()).unwrap());
        Some(output)
    }
}

pub struct Cluster {
    pub server: FakeServer,
    pub disks: Disks,
    /// The writes that the pod has made.
    pub writes: u64,
    clock: SharedClock,
    leader: Tasks,
}

impl Cluster {
    /// Starts the nodes "a" and "b". The claim "data" is on "a", and its class has these parameters.
    pub async fn start(parameters: Value) -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let server = FakeServer::new(clock.clone());
        let disks = Disks::default();
        let mut cluster = Self { server, disks, writes: 0, clock, leader: Tasks::new() };

        for kind in KINDS {
            let mut definition: Value = serde_json::from_str(kind.definition).unwrap();
            definition["status"] =
                json!({"conditions": [{"type": "Established", "status": "True"}]});
            cluster.server.put(&Definition::gvr(), definition);
        }
        cluster.put::<StorageClass>(
            json!({"metadata": {"name": "c"}, "provisioner": DRIVER, "parameters": parameters}),
        );
        cluster.put_volume();

        cluster.set_node("a", "Ready", &[]);
        cluster.set_node("b", "Ready", &[]);
        cluster.change_disk("a", |disk| disk.live = Some(0));

        cluster.replace_leader().await;
        cluster.run_for(Duration::from_secs(2)).await;
        cluster
    }

    pub fn put<T: Object>(&self, mut object: Value) -> Value {
        object["apiVersion"] = T::API_VERSION.into();
        object["kind"] = T::KIND.into();
        self.server.put(&T::gvr(), object)
    }

    fn put_volume(&self) {
        let claim = self.put::<PersistentVolumeClaim>(json!({
            "metadata": {"namespace": "ns", "name": "data"},
            "spec": {"volumeName": "v"},
            "status": {"phase": "Bound"},
        }));

        self.put::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "c",
            "claimRef": {"namespace": "ns", "name": "data", "uid": claim["metadata"]["uid"]},
            "csi": {"driver": DRIVER, "volumeHandle": "v", "volumeAttributes": {"node": "a"}},
        }}));
    }

    /// Gives a node one true condition. It answers only if that is `Ready`.
    pub fn set_node(&self, name: &str, condition: &str, taints: &[&str]) {
        self.change_disk(name, |disk| disk.is_down = condition != "Ready");

        let taints: Vec<_> =
            taints.iter().map(|it| json!({"key": it, "effect": "NoExecute"})).collect();
        let now = time::seconds(self.clock.now());
        self.put::<Node>(json!({
            "metadata": {"name": name, "uid": name},
            "spec": {"taints": taints},
            "status": {"conditions": [{"type": condition, "status": "True", "lastTransitionTime": now}]},
        }));
    }

    pub fn change_disk(&self, node: &str, change: impl FnOnce(&mut Disk)) {
        change(self.disks.0.lock().entry(node.to_owned()).or_default());
    }

    pub fn disk(&self, node: &str) -> Disk {
        self.disks.0.lock()[node].clone()
    }

    pub async fn replace_leader(&mut self) {
        std::mem::take(&mut self.leader).shutdown().await;

        let context = Context {
            client: self.server.client(),
            informers: Informers::new(self.server.client(), &self.leader),
            clock: self.clock.clone(),
            directory: Arc::new(self.disks.clone()),
            backups: None,
        };
        start(context, &self.leader);
    }

    pub async fn stop(self) {
        self.leader.shutdown().await;
    }

    pub fn first<T: Object>(&self) -> Option<T> {
        self.server.all(&T::gvr()).into_iter().next().map(|it| T::from_value(it).unwrap())
    }

    pub fn volume_node(&self) -> String {
        origin_of(&self.first().unwrap()).unwrap().node
    }

    pub fn request(&self, spec: Value) {
        self.put::<VolumeOperation>(
            json!({"metadata": {"namespace": "ns", "name": "o"}, "spec": spec}),
        );
    }

    pub async fn delete<T: Object>(&self, object: &T) {
        let now = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        self.server.client().delete(&object.target(), &now).await.unwrap();
    }

    pub async fn orphan_pod(&self) {
        let mut pod: Pod = self.first().unwrap();
        pod.metadata.owner_references = None;
        self.server
            .client()
            .update(&pod.target(), pod.to_value(), &WriteOptions::default())
            .await
            .unwrap();
    }

    /// Plays the pod's controller, the scheduler and the kubelets.
    pub async fn run_for(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / TICK.as_millis() {
            sleep(TICK).await;
            let Some(pod) = self.first::<Pod>() else {
                self.start_pod();
                continue;
            };

            let node = pod.spec.as_ref().unwrap().node_name.clone().unwrap();
            if self.disk(&node).is_down {
                continue;
            }

            // A pod also writes while it terminates.
            self.change_disk(&node, |disk| *disk.live.as_mut().expect("the pod has data") += 1);
            self.writes += 1;
            if pod.is_deleting() {
                self.delete(&pod).await;
            }
        }
    }

    fn start_pod(&self) {
        if is_held(&self.first().unwrap()) {
            return;
        }

        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "s",
            "controller": true});
        self.put::<Pod>(json!({
            "metadata": {"namespace": "ns", "name": "p", "ownerReferences": [owner]},
            "spec": {"nodeName": self.volume_node(), "containers": [],
                "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]},
            "status": {"phase": "Running"},
        }));
    }
}
