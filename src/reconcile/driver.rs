//! Runs a controller: waits for cache sync, then reconciles queued keys and retries failures with
//! backoff.
//!
//! Informer events give low latency and the periodic resync guarantees convergence: a key dropped by a
//! full queue, or a missed event, only causes a delay. A reconcile never sleeps; it returns when it wants
//! to be requeued.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::join_all;
use tracing::Instrument;

use super::ObjectKey;
use super::change::{Executor, Pass};
use super::errors::log_failure;
use super::informer::{CacheSync, Subscription};
use super::queue::Queue;
use crate::object::status::{Result, Status};
use crate::stdx::clock::CLOCK_WAS_SET;
use crate::stdx::tasks::{RESTART, Tasks};

/// Default number of keys that a controller reconciles concurrently (upstream's default).
const WORKERS: usize = 5;
/// Default resync period.
const PERIOD: Duration = Duration::from_secs(10 * 60);
/// After this many consecutive failures of a key (about 10 s of backoff), transient errors are logged as
/// warnings.
const PERSISTENT_FAILURES: u32 = 12;
/// What a reconcile uses of the 128 units after which Tokio makes a task yield. All controllers resync at the
/// same time, and a request waits for one turn of each.
const RECONCILE_BUDGET: usize = 32;

/// Whether to requeue a key after a successful reconcile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Do not requeue; wait for the next event or resync.
    Await,
    /// Requeue after this delay.
    After(Duration),
}

/// A controller that reconciles objects by namespace and name. Durable state lives in the API; in-memory
/// state may be lost at any time.
#[async_trait]
pub trait Controller: Send + Sync + 'static {
    /// The controller's name, the same as upstream's.
    fn name(&self) -> &'static str;

    /// The number of keys that are reconciled concurrently.
    fn workers(&self) -> usize {
        WORKERS
    }

    /// The resync period: how often all keys are enqueued.
    fn period(&self) -> Duration {
        PERIOD
    }

    /// The informer caches that must sync before the controller starts.
    fn reads(&self) -> Vec<Arc<dyn CacheSync>>;

    /// Registers the event handlers that enqueue keys.
    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription>;

    /// The object keys to add to the work queue at each periodic resync.
    fn keys(&self) -> Vec<ObjectKey>;

    /// Moves the actual state of the object at `key` towards its desired state.
    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action>;
}

/// Runs a controller until `tasks` shut down. A panic in a reconcile counts as a failure of that key; a
/// panic elsewhere restarts the controller.
pub fn start(tasks: &Tasks, controller: Arc<dyn Controller>, executor: Executor) {
    let name = format!("controller {}", controller.name());
    tasks.spawn(name, RESTART, move |stop| {
        let controller = controller.clone();
        let executor = executor.clone();
        async move {
            tokio::select! {
                            () = run(&*controller, &executor) => {}
            () = stop.cancelled() => {}
                        }
            Ok(())
        }
    });
}

async fn run(controller: &dyn Controller, executor: &Executor) {
    for informer in controller.reads() {
        informer.synced().await;
    }

    let queue = Queue::named(controller.name());
    let _subscriptions = controller.watch(&queue);

    let workers = (0..controller.workers()).map(|_| run_worker(controller, executor, &queue));
    let periodic = async {
        let mut ticks = tokio::time::interval(controller.period());
        loop {
            // The delays that a controller has asked for were computed from the former time.
            tokio::select! {
                _ = ticks.tick() => {}
                () = CLOCK_WAS_SET.notified() => {}
            }
            queue.resync(controller.keys());
        }
    };

    tokio::select! {
        _ = join_all(workers) => {}
        () = periodic => {}
    }
}

async fn run_worker(controller: &dyn Controller, executor: &Executor, queue: &Queue<ObjectKey>) {
    loop {
        let key = queue.next().await;

        // The span has warn level, so that every log filter that shows a warning also shows the
        // controller and key.
        let span = tracing::warn_span!("reconcile", controller = controller.name(), %key);
        reconcile_and_requeue(controller, executor, queue, &key).instrument(span).await;
        queue.done(&key);

        // A resync may have thousands of keys that need no write, and so never wait.
        for _ in 0..RECONCILE_BUDGET {
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// Reconciles one object, and requeues its key after a failure or a requested delay.
async fn reconcile_and_requeue(
    controller: &dyn Controller,
    executor: &Executor,
    queue: &Queue<ObjectKey>,
    key: &ObjectKey,
) {
    let pass = executor.pass().with_busy(queue.is_busy());

    // One object that causes a panic must not block all other keys.
    let result = AssertUnwindSafe(controller.reconcile(key, &pass)).catch_unwind().await;

    queue.record_objects(pass.recorded_objects());
    pass.wait_for_caches().await;

    match result.unwrap_or_else(|_| Err(Status::internal("reconcile panicked"))) {
        Ok(Action::Await) => {
            tracing::debug!("reconciled; waiting for the next change");
            queue.forget(key);
        }
        Ok(Action::After(delay)) => {
            tracing::debug!(?delay, "reconciled; checking again after a delay");
            queue.forget(key);
            queue.add_after(key.clone(), delay);
        }
        Err(error) => {
            let delay = queue.retry(key.clone());
            let failures = queue.failures(key);
            let is_persistent = failures >= PERSISTENT_FAILURES;
            log_failure!(&error, is_persistent, %error, failures, ?delay, "reconcile failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::client::{Target, WriteOptions};
    use crate::reconcile::{Change, Informer, Informers, Object, Recorder};
    use crate::stdx::clock::SystemClock;
    use k8s_openapi::api::core::v1::{ConfigMap, Secret};
    use parking_lot::Mutex;
    use serde_json::json;
    use std::sync::atomic::{AtomicU32, Ordering};

    /// A test controller that creates a Secret with a generated name for each ConfigMap. Reconciling from
    /// a stale cache would create a duplicate.
    struct ConfigMapToSecretController {
        maps: Informer<ConfigMap>,
        secrets: Informer<Secret>,
        fail: Mutex<u32>,
    }

    #[async_trait]
    impl Controller for ConfigMapToSecretController {
        fn name(&self) -> &'static str {
            "mirror"
        }
        fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
            vec![Arc::new(self.maps.clone()), Arc::new(self.secrets.clone())]
        }
        fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
            let queue = queue.clone();
            vec![self.maps.subscribe(move |event| {
                queue.add(event.newest().map(|map| map.key()).unwrap_or_default());
            })]
        }
        fn keys(&self) -> Vec<ObjectKey> {
            self.maps.keys()
        }
        async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
            if *self.fail.lock() > 0 {
                *self.fail.lock() -= 1;
                return Err(Status::unavailable("not yet"));
            }
            let Some(map) = self.maps.get_by_key(key) else { return Ok(Action::Await) };
            if self.secrets.owned_by(map.uid()).is_empty() {
                let mut secret = Secret::default();
                secret.metadata.generate_name = Some("s-".to_owned());
                secret.metadata.namespace = Some(key.namespace.clone());
                secret.metadata.owner_references = Some(vec![map.owner_reference()]);
                pass.apply(Change::create(&secret)).await?;
            }
            Ok(Action::After(Duration::from_secs(1)))
        }
        fn workers(&self) -> usize {
            2
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reconcile_sees_its_own_writes_and_failures_are_retried() {
        let clock = SystemClock::shared();
        let server = FakeServer::new(clock.clone());
        let tasks = Tasks::new();
        let informers = Informers::new(server.client(), &tasks);
        let recorder = Recorder::new(server.client(), clock, &tasks, "mirror", "");
        let mirror = ConfigMapToSecretController {
            maps: informers.of(),
            secrets: informers.of(),
            fail: Mutex::new(3),
        };
        let executor = Executor::new(server.client(), informers.clone(), recorder);
        let group = tasks.child();
        start(&group, Arc::new(mirror), executor);
        for name in ["a", "b"] {
            let target = Target::all(&ConfigMap::gvr(), "default");
            let body = json!({"metadata": {"name": name}});
            server.client().create(&target, body, &WriteOptions::default()).await.unwrap();
        }
        // Sleep in simulated time, long enough for the retries and several reconciles per object.
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(server.all(&Secret::gvr()).len(), 2);
        group.shutdown().await;
        tasks.shutdown().await;
    }

    /// A test controller that panics when it reconciles one of its two objects.
    #[derive(Default)]
    struct PanickingController {
        starts: AtomicU32,
        bad: AtomicU32,
        good: AtomicU32,
    }

    #[async_trait]
    impl Controller for PanickingController {
        fn name(&self) -> &'static str {
            "panicking"
        }
        fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
            Vec::new()
        }
        fn watch(&self, _queue: &Queue<ObjectKey>) -> Vec<Subscription> {
            self.starts.fetch_add(1, Ordering::Relaxed);
            Vec::new()
        }
        fn keys(&self) -> Vec<ObjectKey> {
            vec![ObjectKey::new("", "bad"), ObjectKey::new("", "good")]
        }
        async fn reconcile(&self, key: &ObjectKey, _pass: &Pass) -> Result<Action> {
            let count = if key.name == "good" { &self.good } else { &self.bad };
            count.fetch_add(1, Ordering::Relaxed);
            assert!(key.name == "good", "simulated bug");
            Ok(Action::Await)
        }
        fn workers(&self) -> usize {
            1
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_delays_only_its_own_key() {
        let clock = SystemClock::shared();
        let server = FakeServer::new(clock.clone());
        let tasks = Tasks::new();
        let informers = Informers::new(server.client(), &tasks);
        let recorder = Recorder::new(server.client(), clock, &tasks, "panicking", "");
        let executor = Executor::new(server.client(), informers, recorder);
        let panicking = Arc::new(PanickingController::default());
        start(&tasks, panicking.clone(), executor);
        // Sleep in simulated time, for less than the resync period.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let count = |of: &AtomicU32| of.load(Ordering::Relaxed);
        assert_eq!((count(&panicking.starts), count(&panicking.good)), (1, 1));
        assert!(count(&panicking.bad) > 1, "the failed key is retried");
        tasks.shutdown().await;
    }
}
