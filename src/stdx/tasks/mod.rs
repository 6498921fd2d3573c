//! The task supervisor, which is the only place that calls `tokio::spawn`.
//!
//! A bare spawn swallows panics and outlives its owner. Here, each task has a name, an exit policy
//! (restart with backoff, or run once) and a shutdown deadline. A panic in one feature is logged
//! and restarts only that feature. Shutdown waits for the tasks in reverse start order.
//!
//! | module | contents |
//! |---|---|
//! | `backoff`, `retry` | the delays between attempts, and waiting for them |
//! | `background_job` | an event, metrics and an alert for work that nobody waits for |
//! | `data_plane` | the tasks that keep serving clients during a reload |
//! | `blocking` | blocking work on the thread pool |
//! | `subtasks` | a connection and its streams in one task |
//! | `thread_safety` | proves `Send` and `Sync` once, to shorten the build |

pub(crate) mod background_job;
pub(crate) mod backoff;
pub(crate) mod blocking;
pub(crate) mod data_plane;
pub(crate) mod retry;
pub(crate) mod subtasks;
pub(crate) mod thread_safety;

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::limits::DRAIN_DEADLINE;
use super::tasks::backoff::Backoff;
use super::tasks::data_plane::DataPlane;

/// What happens when a task returns or panics.
#[derive(Clone, Copy, Debug)]
pub enum Policy {
    /// Restart the task after a backoff.
    Restart(Backoff),
    /// Let the task end. An error or panic is logged.
    Once,
}

/// The restart policy, with backoff, that suits most long-running tasks.
pub(crate) const RESTART: Policy =
    Policy::Restart(Backoff::new(Duration::from_millis(100), Duration::from_secs(30)));

/// The restart backoff is reset after a task has run for this long.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);

/// A group of supervised tasks. Clones refer to the same group.
#[derive(Clone)]
pub struct Tasks {
    inner: Arc<TaskGroupState>,
}

struct TaskGroupState {
    stop: CancellationToken,
    fatal: Mutex<Option<String>>,
    running: Mutex<Vec<(String, JoinHandle<()>)>>,
    parent: Option<Tasks>,
    children: Mutex<Vec<Weak<TaskGroupState>>>,
    /// Only a top-level group has one.
    data_plane: Option<Box<DataPlane>>,
}

impl Default for Tasks {
    fn default() -> Self {
        Self::new()
    }
}

impl Tasks {
    /// Creates an empty top-level task group.
    pub fn new() -> Self {
        Self::build(CancellationToken::new(), None, None)
    }

    /// Creates a top-level task group whose components put their servers on `data_plane`.
    pub(crate) fn with_data_plane(data_plane: DataPlane) -> Self {
        Self::build(CancellationToken::new(), None, Some(Box::new(data_plane)))
    }

    fn build(
        stop: CancellationToken,
        parent: Option<Tasks>,
        data_plane: Option<Box<DataPlane>>,
    ) -> Self {
        let inner = TaskGroupState {
            stop,
            fatal: Mutex::new(None),
            running: Mutex::new(Vec::new()),
            parent,
            children: Mutex::new(Vec::new()),
            data_plane,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Creates a child group, which stops with this group or earlier. Fatal errors propagate to the
    /// parent. Only the child's own `shutdown` waits for its tasks, so that an idle client connection
    /// cannot delay process exit.
    pub fn child(&self) -> Self {
        let child = Self::build(self.inner.stop.child_token(), Some(self.clone()), None);

        let mut children = self.inner.children.lock();
        if children.len() == children.capacity() {
            children.retain(|child| child.strong_count() > 0);
            let alive = children.len();
            children.shrink_to(2 * alive);
            children.reserve_exact(alive);
        }
        children.push(Arc::downgrade(&child.inner));
        child
    }

    /// Returns the data plane of the top-level group. Without one, servers run in this group.
    pub(crate) fn data_plane(&self) -> DataPlane {
        let mut ancestors = std::iter::successors(Some(self), |group| group.inner.parent.as_ref());
        let found = ancestors.find_map(|group| group.inner.data_plane.as_deref().cloned());
        found.unwrap_or_else(|| DataPlane::serving(self.clone()))
    }

    /// Returns the token that is cancelled on shutdown.
    pub fn stop_token(&self) -> CancellationToken {
        self.inner.stop.clone()
    }

    /// Spawns a supervised task with the given restart policy; `make` creates the future for each run.
    /// The future should finish soon after its stop token is cancelled, and is aborted after
    /// [`DRAIN_DEADLINE`].
    pub fn spawn<F, Fut>(&self, name: impl Into<String>, policy: Policy, mut make: F)
    where
        F: FnMut(CancellationToken) -> Fut + Send + 'static,
        Fut: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        self.supervise(name.into(), policy, Box::new(move |stop| make(stop).boxed()));
    }

    /// Spawns a supervised task. This function is not generic, so that the supervisor and tokio's task
    /// code are compiled once instead of per caller.
    fn supervise(&self, name: String, policy: Policy, mut make: Factory) {
        let tasks = self.clone();
        let label = name.clone();

        let run = async move {
            let mut failures = 0_u32;
            loop {
                let started = tokio::time::Instant::now();
                let stop = tasks.inner.stop.clone();
                let result = AssertUnwindSafe(make(stop.clone())).catch_unwind().await;
                if stop.is_cancelled() {
                    return;
                }

                let reason = stringify_task_error(result);
                if started.elapsed() > HEALTHY_AFTER {
                    failures = 0;
                }
                failures += 1;

                match policy {
                    Policy::Once => {
                        if let Err(reason) = reason {
                            tracing::error!(task = %label, "task failed: {reason}");
                        }
                        return;
                    }
                    Policy::Restart(backoff) => {
                        let delay = backoff.delay(failures);
                        let reason = reason.err().unwrap_or_else(|| "ended".to_owned());
                        tracing::warn!(task = %label, ?delay, "restarting task: {reason}");
                        tokio::select! {
                            () = tokio::time::sleep(delay) => {}
                            () = stop.cancelled() => return,
                        }
                    }
                }
            }
        };

        #[allow(clippy::disallowed_methods)] // This is the supervisor.
        let handle = tokio::spawn(run);

        let mut running = self.inner.running.lock();
        // Finished tasks are removed only when the list is full, so that a spawn takes constant time on
        // average even beside thousands of connections.
        if running.len() == running.capacity() {
            running.retain(|(_, handle)| !handle.is_finished());
            let unfinished = running.len();
            running.shrink_to(2 * unfinished);
            running.reserve_exact(unfinished);
        }
        running.push((name, handle));
    }

    /// Spawns a supervised task like [`Self::spawn`], but drops its future on shutdown, so the future
    /// must be cancel-safe.
    pub fn spawn_loop<F, Fut>(&self, name: impl Into<String>, policy: Policy, mut make: F)
    where
        F: FnMut() -> Fut + Send + 'static,
        Fut: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        self.spawn(name, policy, move |stop| run_until_stopped(make().boxed(), stop));
    }

    /// Spawns a supervised task that is never restarted ([`Policy::Once`]).
    pub fn spawn_once<Fut>(&self, name: impl Into<String>, future: Fut)
    where
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.supervise_once(name.into(), future.boxed());
    }

    fn supervise_once(&self, name: String, future: BoxFuture<'static, ()>) {
        let mut slot = Some(future);
        self.spawn(name, Policy::Once, move |_| {
            let future = slot.take();
            async move {
                if let Some(future) = future {
                    future.await;
                }
                Ok(())
            }
        });
    }

    /// Records a fatal error and stops this task group and its ancestors.
    pub fn fail(&self, reason: String) {
        tracing::error!("fatal: {reason}");
        self.inner.fatal.lock().get_or_insert(reason.clone());
        self.inner.stop.cancel();
        if let Some(parent) = &self.inner.parent {
            parent.fail(reason);
        }
    }

    /// Returns the first fatal error, if any.
    pub fn failure(&self) -> Option<String> {
        self.inner.fatal.lock().clone()
    }

    /// Cancels all tasks and waits for them, newest first, for up to [`DRAIN_DEADLINE`] each.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        loop {
            let Some((name, mut handle)) = self.inner.running.lock().pop() else { return };
            if tokio::time::timeout(DRAIN_DEADLINE, &mut handle).await.is_err() {
                tracing::warn!(task = %name, "task did not stop within {DRAIN_DEADLINE:?}; aborting it");
                handle.abort();
            }
        }
    }

    /// Ends the tasks of this group and of all its descendants at once, as the exit of the process would.
    pub(crate) fn abort(&self) {
        self.inner.stop.cancel();
        let running = std::mem::take(&mut *self.inner.running.lock());
        running.iter().for_each(|(_, handle)| handle.abort());

        let children = std::mem::take(&mut *self.inner.children.lock());
        for inner in children.iter().filter_map(Weak::upgrade) {
            Self { inner }.abort();
        }
    }
}

async fn run_until_stopped(run: TaskFuture, stop: CancellationToken) -> anyhow::Result<()> {
    tokio::select! {
        biased;
        () = stop.cancelled() => Ok(()),
        result = run => result,
    }
}

type TaskFuture = BoxFuture<'static, anyhow::Result<()>>;
type Factory = Box<dyn FnMut(CancellationToken) -> TaskFuture + Send>;
type TaskResult = Result<anyhow::Result<()>, Box<dyn std::any::Any + Send>>;

fn stringify_task_error(result: TaskResult) -> Result<(), String> {
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(format!("{error:#}")),
        Err(panic) => {
            let text = panic
                .downcast_ref::<&str>()
                .map(|text| (*text).to_owned())
                .or_else(|| panic.downcast_ref::<String>().cloned());
            Err(format!("panicked: {}", text.unwrap_or_else(|| "no message".to_owned())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test(start_paused = true)]
    async fn a_panic_restarts_the_task_and_nothing_else() {
        let tasks = Tasks::new();
        let runs = Arc::new(AtomicU32::new(0));
        let counter = runs.clone();
        tasks.spawn("panics twice", RESTART, move |stop| {
            let run = counter.fetch_add(1, Ordering::SeqCst);
            async move {
                assert!(run >= 2, "not yet");
                stop.cancelled().await;
                Ok(())
            }
        });
        while runs.load(Ordering::SeqCst) < 3 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(tasks.failure().is_none());
        tasks.shutdown().await;
        assert_eq!(runs.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn finished_tasks_do_not_accumulate() {
        let tasks = Tasks::new();
        for _ in 0..10 {
            tasks.spawn_loop("stays", RESTART, std::future::pending);
        }
        for _ in 0..1000 {
            tasks.spawn_once("ends", async {});
            tokio::task::yield_now().await;
            assert!(tasks.inner.running.lock().len() <= 32);
        }
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn an_abort_ends_the_tasks_of_descendants_that_ignore_the_shutdown() {
        let tasks = Tasks::new();
        let (held, dropped) = tokio::sync::oneshot::channel::<()>();
        tasks.child().child().spawn_once("connection", async move {
            let _held = held;
            std::future::pending().await
        });

        tasks.shutdown().await;
        tasks.abort();
        assert!(dropped.await.is_err());
    }

    #[tokio::test]
    async fn fatal_error_in_a_child_group_stops_the_parent() {
        let tasks = Tasks::new();
        let child = tasks.child();
        child.fail("no disk".to_owned());
        tasks.stop_token().cancelled().await;
        assert_eq!(tasks.failure().as_deref(), Some("no disk"));
        tasks.shutdown().await;
    }
}
