//! Kills the kubelet at every step, and checks that its successor leaks and duplicates nothing.
//!
//! Each call to the API, engine or network decrements a counter before and after it takes effect. At zero
//! the process counts as crashed, and all its calls hang. Each iteration allows one more step, until the
//! scenario completes without a crash.

use std::net::IpAddr;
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
use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WriteOptions,
};
use crate::interfaces::node::{PodRef, PortMapping, SandboxNetwork};
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::reconcile::{Informers, Object};
use crate::runtime::engine::fake::{FakeEngine, FakeNetwork};
use crate::runtime::engine::{
    ArchiveStream, Container, ContainerEngine, ContainerSpec, Credentials, EngineEvent,
    EngineFeatures, EngineInfo, ExecSpec, Image, LogQuery, OutputStream, Resources, Session, State,
    Usage,
};
use crate::runtime::kubelet::{Dependencies, Settings};
use crate::runtime::{Node, engine, labels};
use crate::stdx::clock::{SharedClock, TokioClock};
use crate::stdx::tasks::Tasks;

/// A crash countdown so high that no test scenario reaches the simulated crash.
const UNLIMITED: i64 = 1_000_000;
/// Timeout on the simulated clock.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The number of steps until the simulated crash.
struct CrashCountdown {
    remaining: AtomicI64,
    crashed: CancellationToken,
}

impl CrashCountdown {
    async fn count_step_or_crash(&self) {
        if self.remaining.fetch_sub(1, Ordering::SeqCst) <= 0 {
            self.crashed.cancel();
            std::future::pending::<()>().await;
        }
    }
}

/// Wraps a dependency so that its calls hang after the simulated crash.
struct CrashInjector<T: ?Sized> {
    budget: Arc<CrashCountdown>,
    inner: Arc<T>,
}

macro_rules! crashing {
    ($trait:ident, $inner:ty { $($name:ident($($arg:ident: $type:ty),*) -> $out:ty;)* }) => {
        #[async_trait]
        impl $trait for CrashInjector<$inner> {
            $(async fn $name(&self, $($arg: $type),*) -> $out {
                self.budget.count_step_or_crash().await;
                let done = self.inner.$name($($arg),*).await;
                self.budget.count_step_or_crash().await;
                done
            })*
        }
    };
}

crashing!(ContainerEngine, FakeEngine {
    info() -> engine::Result<EngineInfo>;
    list(label: &str, value: &str) -> engine::Result<Vec<Container>>;
    inspect(id: &str) -> engine::Result<Container>;
    create(spec: &ContainerSpec) -> engine::Result<String>;
    features() -> engine::Result<EngineFeatures>;
    disk_usage(id: &str) -> engine::Result<u64>;
    log_disk_usage(id: &str) -> engine::Result<u64>;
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
    load(archive: ArchiveStream) -> engine::Result<Vec<String>>;
    tag_image(image: &str, name: &str) -> engine::Result<()>;
    container_image_ids() -> engine::Result<std::collections::BTreeSet<String>>;
    export(id: &str) -> engine::Result<ArchiveStream>;
    image_healthcheck(image: &str) -> engine::Result<Vec<String>>;
    read_image_files(reader: &ContainerSpec, paths: &[&str]) -> engine::Result<Vec<Bytes>>;
    registry_digest(name: &str, login: Option<&Credentials>) -> engine::Result<String>;
    remove_image(name: &str) -> engine::Result<()>;
});

crashing!(SandboxNetwork, FakeNetwork {
    attach(pod: &PodRef, netns: &std::path::Path, ports: &[PortMapping])
        -> anyhow::Result<Vec<IpAddr>>;
    detach(uid: &str) -> anyhow::Result<()>;
    list() -> Vec<String>;
});

crashing!(Client, dyn Client {
    get(target: &Target) -> Result<Value>;
    list(target: &Target, options: &ListOptions) -> Result<List>;
    watch(target: &Target, options: &ListOptions) -> Result<Watch>;
    create(target: &Target, body: Value, options: &WriteOptions) -> Result<Value>;
    update(target: &Target, body: Value, options: &WriteOptions) -> Result<Value>;
    patch(target: &Target, kind: PatchKind, body: Value, options: &WriteOptions) -> Result<Value>;
    delete(target: &Target, options: &DeleteOptions) -> Result<Value>;
    delete_collection(target: &Target, options: &DeleteOptions, which: &ListOptions) -> Result<()>;
});

/// The state that survives a kubelet restart.
struct Fixture {
    client: SharedClient,
    engine: Arc<FakeEngine>,
    network: Arc<FakeNetwork>,
    clock: SharedClock,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let client = FakeServer::new(clock.clone()).client();
        let engine = Arc::new(FakeEngine::new(clock.clone(), &["app:1"]));
        let dir = tempfile::tempdir().unwrap();
        Self { client, engine, network: Arc::default(), clock, dir }
    }

    /// Starts a kubelet that crashes after `steps` steps. The returned cancellation token signals the
    /// crash.
    fn start_crashing_kubelet(&self, steps: i64) -> (Tasks, CancellationToken) {
        let tasks = Tasks::new();
        let config = super::node_config(self.dir.path().to_owned());
        let crashed = CancellationToken::new();
        let budget =
            Arc::new(CrashCountdown { remaining: AtomicI64::new(steps), crashed: crashed.clone() });
        let client = Arc::new(CrashInjector { budget: budget.clone(), inner: self.client.clone() });
        let engine = Arc::new(CrashInjector { budget: budget.clone(), inner: self.engine.clone() });
        let network = Arc::new(CrashInjector { budget, inner: self.network.clone() });
        let (informers, clock) = (Informers::new(client.clone(), &tasks), self.clock.clone());
        let dependencies =
            Dependencies { client, informers: &informers, engine, network, clock, tasks: &tasks };
        Node::new(Settings::new(config), dependencies).unwrap().start();
        (tasks, crashed)
    }

    fn pod_target() -> Target {
        Target::object(&core::Pod::gvr(), "default", "web")
    }

    async fn create_pod(&self) {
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

    async fn is_pod_ready(&self) -> bool {
        let pod = self.client.get(&Self::pod_target()).await.unwrap();
        let phase = meta::text(&pod, &["status", "phase"]).to_owned();
        assert!(["", "Pending", "Running"].contains(&phase.as_str()), "{:#}", pod["status"]);
        let statuses = pod["status"]["containerStatuses"].as_array().cloned().unwrap_or_default();
        phase == "Running" && statuses.len() == 2 && statuses.iter().all(|one| one["ready"] == true)
    }

    async fn is_pod_gone(&self) -> bool {
        let dirs = std::fs::read_dir(self.dir.path().join("pods")).unwrap().count();
        self.client.get(&Self::pod_target()).await.is_err()
            && self.engine.containers().is_empty()
            && self.network.attached().is_empty()
            && dirs == 0
    }

    /// Waits until the condition holds; returns false if the kubelet crashes first.
    async fn wait_unless_crashed(
        &self,
        wanted: impl AsyncFn(&Self) -> bool,
        crashed: &CancellationToken,
    ) -> bool {
        let poll = async {
            while !wanted(self).await {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            found = tokio::time::timeout(TIMEOUT, poll) => {
                assert!(found.is_ok(), "stuck with {:#?}", self.engine.containers());
                true
            }
            () = crashed.cancelled() => false,
        }
    }

    /// Asserts that exactly one sandbox and one container of each name exist, all running.
    fn assert_no_duplicates(&self, budget: i64) {
        let mut running = Vec::new();
        for (name, (spec, container)) in self.engine.containers() {
            assert!(
                matches!(container.state, State::Running { .. }),
                "{name} after {budget} steps"
            );
            running.push(spec.labels[labels::CONTAINER].clone());
        }
        running.sort();
        assert_eq!(running, [labels::SANDBOX_NAME, "a", "b"], "after {budget} steps");
        assert_eq!(self.network.attached().len(), 1, "after {budget} steps");
    }
}

#[tokio::test(start_paused = true)]
async fn pod_start_resumes_after_a_crash_at_any_step() {
    for steps in 1.. {
        let fixture = Fixture::new();
        fixture.create_pod().await;
        let (process, crashed) = fixture.start_crashing_kubelet(steps);
        let completed = fixture.wait_unless_crashed(Fixture::is_pod_ready, &crashed).await;
        process.shutdown().await;
        let (process, crashed) = fixture.start_crashing_kubelet(UNLIMITED);
        assert!(fixture.wait_unless_crashed(Fixture::is_pod_ready, &crashed).await);
        fixture.assert_no_duplicates(steps);
        process.shutdown().await;
        if completed {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pod_deletion_leaks_nothing_after_a_crash_at_any_step() {
    for steps in 1.. {
        let fixture = Fixture::new();
        fixture.create_pod().await;
        let (process, crashed) = fixture.start_crashing_kubelet(UNLIMITED);
        assert!(fixture.wait_unless_crashed(Fixture::is_pod_ready, &crashed).await);
        process.shutdown().await;
        fixture.client.delete(&Fixture::pod_target(), &DeleteOptions::default()).await.unwrap();
        let (process, crashed) = fixture.start_crashing_kubelet(steps);
        let completed = fixture.wait_unless_crashed(Fixture::is_pod_gone, &crashed).await;
        process.shutdown().await;
        let (process, crashed) = fixture.start_crashing_kubelet(UNLIMITED);
        assert!(fixture.wait_unless_crashed(Fixture::is_pod_gone, &crashed).await);
        process.shutdown().await;
        if completed {
            return;
        }
    }
}
