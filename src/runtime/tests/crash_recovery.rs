//! A node that is killed at each of its steps: the next process must find neither leak nor double.
//!
//! How: everything that leaves the node passes a counter, before and after it takes effect. When
//! the count is over the process is dead: nothing it says arrives any more. The test goes on with a
//! longer life each time, until one life is long enough for the whole story.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1 as core;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::client::fake::FakeServer;
use crate::client::node::{PodAddresses, PodNetwork, PodRef, PortMapping};
use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WriteOptions,
};
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::reconcile::{Informers, Object};
use crate::runtime::engine::fake::{FakeEngine, FakeNetwork};
use crate::runtime::engine::{
    Container, ContainerSpec, Credentials, Engine, EngineEvent, EngineInfo, ExecSpec, Image,
    LogQuery, OutputStream, Resources, Session, State, Usage,
};
use crate::runtime::{Node, NodeConfig, engine, labels};
use crate::stdx::clock::{SharedClock, TokioClock};
use crate::stdx::tasks::Tasks;

/// Steps that no story here needs.
const FOREVER: i64 = 1_000_000;
/// How long anything may take, in the test's own time.
const PATIENCE: Duration = Duration::from_secs(600);

/// The steps that a process has left.
struct Life {
    left: AtomicI64,
    over: CancellationToken,
}

impl Life {
    async fn step(&self) {
        if self.left.fetch_sub(1, Ordering::SeqCst) <= 0 {
            self.over.cancel();
            std::future::pending::<()>().await;
        }
    }
}

/// Something outside of the node, as a process reaches it that will die.
struct Mortal<T: ?Sized> {
    life: Arc<Life>,
    real: Arc<T>,
}

macro_rules! mortal {
    ($trait:ident, $real:ty { $($name:ident($($arg:ident: $type:ty),*) -> $out:ty;)* }) => {
        #[async_trait]
        impl $trait for Mortal<$real> {
            $(async fn $name(&self, $($arg: $type),*) -> $out {
                self.life.step().await;
                let done = self.real.$name($($arg),*).await;
                self.life.step().await;
                done
            })*
        }
    };
}

mortal!(Engine, FakeEngine {
    info() -> engine::Result<EngineInfo>;
    list(label: &str, value: &str) -> engine::Result<Vec<Container>>;
    inspect(id: &str) -> engine::Result<Container>;
    create(spec: &ContainerSpec) -> engine::Result<String>;
    start(id: &str) -> engine::Result<()>;
    stop(id: &str, grace: Duration) -> engine::Result<()>;
    remove(id: &str) -> engine::Result<()>;
    update(id: &str, resources: &Resources) -> engine::Result<()>;
    events(label: &str, value: &str)
        -> engine::Result<BoxStream<'static, engine::Result<EngineEvent>>>;
    logs(id: &str, query: &LogQuery) -> engine::Result<OutputStream>;
    exec(id: &str, spec: &ExecSpec) -> engine::Result<Session>;
    exec_exit(exec: &str) -> engine::Result<i32>;
    exec_unread(exec: &str, tty: bool) -> engine::Result<()>;
    exec_kill(exec: &str) -> engine::Result<()>;
    exec_resize(exec: &str, width: u16, height: u16) -> engine::Result<()>;
    attach(id: &str, stdin: bool, tty: bool) -> engine::Result<Session>;
    attach_resize(id: &str, width: u16, height: u16) -> engine::Result<()>;
    usage(id: &str) -> engine::Result<Usage>;
    image(name: &str) -> engine::Result<Option<Image>>;
    images() -> engine::Result<Vec<Image>>;
    pull(name: &str, credentials: Option<&Credentials>) -> engine::Result<()>;
    load(archive: Bytes) -> engine::Result<()>;
    remove_image(name: &str) -> engine::Result<()>;
});

mortal!(PodNetwork, FakeNetwork {
    attach(pod: &PodRef, netns: &std::path::Path, ports: &[PortMapping])
        -> anyhow::Result<PodAddresses>;
    detach(uid: &str) -> anyhow::Result<()>;
    list() -> Vec<String>;
});

mortal!(Client, dyn Client {
    get(target: &Target) -> Result<Value>;
    list(target: &Target, options: &ListOptions) -> Result<List>;
    watch(target: &Target, options: &ListOptions) -> Result<Watch>;
    create(target: &Target, body: Value, options: &WriteOptions) -> Result<Value>;
    update(target: &Target, body: Value, options: &WriteOptions) -> Result<Value>;
    patch(target: &Target, kind: PatchKind, body: Value, options: &WriteOptions) -> Result<Value>;
    delete(target: &Target, options: &DeleteOptions) -> Result<Value>;
    delete_collection(target: &Target, options: &DeleteOptions, which: &ListOptions) -> Result<()>;
});

/// What outlives a process.
struct World {
    client: SharedClient,
    engine: Arc<FakeEngine>,
    network: Arc<FakeNetwork>,
    clock: SharedClock,
    dir: tempfile::TempDir,
}

impl World {
    fn new() -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let client = FakeServer::new(clock.clone()).client();
        let engine = Arc::new(FakeEngine::new(clock.clone(), &["app:1"]));
        let dir = tempfile::tempdir().unwrap();
        Self { client, engine, network: Arc::default(), clock, dir }
    }

    /// A process with so many steps to live; the token tells its end.
    fn process(&self, steps: i64) -> (Tasks, CancellationToken) {
        let tasks = Tasks::new();
        let config = NodeConfig {
            name: "n1".into(),
            ip: "192.0.2.1".parse().unwrap(),
            data_dir: self.dir.path().to_owned(),
            cluster_dns: None,
            cluster_domain: "cluster.local".into(),
            annotations: BTreeMap::new(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            port: 10250,
            version: "v1.36.2".into(),
        };
        let over = CancellationToken::new();
        let life = Arc::new(Life { left: AtomicI64::new(steps), over: over.clone() });
        let client = Arc::new(Mortal { life: life.clone(), real: self.client.clone() });
        let engine = Arc::new(Mortal { life: life.clone(), real: self.engine.clone() });
        let network = Arc::new(Mortal { life, real: self.network.clone() });
        let (reads, clock) = (Informers::new(client.clone(), &tasks), self.clock.clone());
        let node = Node::build(config, client, &reads, engine, network, clock, &tasks);
        node.unwrap().start();
        (tasks, over)
    }

    fn target() -> Target {
        Target::object(&core::Pod::gvr(), "default", "web")
    }

    async fn create(&self) {
        let container = |name: &str| {
            json!({"name": name, "image": "app:1",
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]})
        };
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"nodeName": "n1", "restartPolicy": "Never",
                "volumes": [{"name": "v", "emptyDir": {}}],
                "containers": [container("a"), container("b")]}});
        let all = Target::all(&core::Pod::gvr(), "default");
        self.client.create(&all, pod, &WriteOptions::default()).await.unwrap();
    }

    async fn is_ready(&self) -> bool {
        let pod = self.client.get(&Self::target()).await.unwrap();
        let phase = meta::text(&pod, &["status", "phase"]).to_owned();
        assert!(["", "Pending", "Running"].contains(&phase.as_str()), "{:#}", pod["status"]);
        let statuses = pod["status"]["containerStatuses"].as_array().cloned().unwrap_or_default();
        phase == "Running" && statuses.len() == 2 && statuses.iter().all(|one| one["ready"] == true)
    }

    async fn is_gone(&self) -> bool {
        let folders = std::fs::read_dir(self.dir.path().join("pods")).unwrap().count();
        self.client.get(&Self::target()).await.is_err()
            && self.engine.containers().is_empty()
            && self.network.attached().is_empty()
            && folders == 0
    }

    /// Waits for `wanted`, or for the process's end: false.
    async fn until(&self, wanted: impl AsyncFn(&Self) -> bool, over: &CancellationToken) -> bool {
        let look = async {
            while !wanted(self).await {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            found = tokio::time::timeout(PATIENCE, look) => {
                assert!(found.is_ok(), "stuck with {:#?}", self.engine.containers());
                true
            }
            () = over.cancelled() => false,
        }
    }

    /// One sandbox and one container of each name, all running.
    fn assert_single(&self, life: i64) {
        let mut running = Vec::new();
        for (name, (spec, container)) in self.engine.containers() {
            assert!(matches!(container.state, State::Running { .. }), "{name} after {life} steps");
            running.push(spec.labels[labels::CONTAINER].clone());
        }
        running.sort();
        assert_eq!(running, [labels::SANDBOX_NAME, "a", "b"], "after {life} steps");
        assert_eq!(self.network.attached().len(), 1, "after {life} steps");
    }
}

#[tokio::test(start_paused = true)]
async fn killed_at_any_step_of_a_pods_start_it_goes_on() {
    for steps in 1.. {
        let world = World::new();
        world.create().await;
        let (process, over) = world.process(steps);
        let whole = world.until(World::is_ready, &over).await;
        process.shutdown().await;
        let (process, over) = world.process(FOREVER);
        assert!(world.until(World::is_ready, &over).await);
        world.assert_single(steps);
        process.shutdown().await;
        if whole {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn killed_at_any_step_of_a_pods_end_it_leaves_nothing() {
    for steps in 1.. {
        let world = World::new();
        world.create().await;
        let (process, over) = world.process(FOREVER);
        assert!(world.until(World::is_ready, &over).await);
        process.shutdown().await;
        world.client.delete(&World::target(), &DeleteOptions::default()).await.unwrap();
        let (process, over) = world.process(steps);
        let whole = world.until(World::is_gone, &over).await;
        process.shutdown().await;
        let (process, over) = world.process(FOREVER);
        assert!(world.until(World::is_gone, &over).await);
        process.shutdown().await;
        if whole {
            return;
        }
    }
}
