//! Runs requests with large bodies off the async worker threads.
//!
//! Decoding, validating and merging a body of megabytes takes up to seconds. Once a handler has read
//! such a body, the runtime's other tasks move to another thread each time the handler is polled.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::LazyLock;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::api::pacer;
use crate::stdx::budget::{Tenant, Turns};

/// Request bodies up to this size are handled on the async worker threads.
const INLINE_BYTES_MAX: usize = 64 * 1024;

/// Limits how many handlers of large requests run at once, which bounds threads and memory. A handler
/// holds a permit only while it is polled.
static THREADS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cores()));
/// The part of [`THREADS`] that clients over their CPU budget may use. It leaves a core to the others.
static HEAVY_THREADS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new((cores() - 1).max(1)));
/// A namespace compiles on one thread at a time, so that its requests cannot fill the queue of [`THREADS`].
static COMPILERS: LazyLock<Turns> = LazyLock::new(|| Turns::new(2));

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// What a handler has found out about its request.
#[derive(Default)]
struct Weight {
    is_large: Cell<bool>,
    compiles_for: RefCell<Option<Tenant>>,
}

tokio::task_local! {
    static WEIGHT: Weight;
}

/// Runs a request's handler to completion. After [`offload_if_large`] has flagged the request, the handler is
/// polled in `block_in_place`.
pub(crate) async fn run<T>(mut handler: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> T {
    let driver = async {
        loop {
            let polled = if WEIGHT.with(|weight| weight.is_large.get()) {
                let _permits = pacer::without_turns(pin!(wait_for_thread())).await;
                poll_fn(|context| {
                    Poll::Ready(tokio::task::block_in_place(|| handler.as_mut().poll(context)))
                })
                .await
            } else {
                futures::poll!(handler.as_mut())
            };

            match polled {
                Poll::Ready(output) => return output,
                Poll::Pending => futures::pending!(),
            }
        }
    };

    WEIGHT.scope(Weight::default(), driver).await
}

/// Returns the permits for one poll of a large request.
async fn wait_for_thread() -> impl Send {
    let tenant = WEIGHT.with(|weight| weight.compiles_for.borrow().clone());
    let turn = match &tenant {
        Some(tenant) => Some(COMPILERS.acquire(tenant).await),
        None => None,
    };

    let heavy = if pacer::is_heavy() { Some(HEAVY_THREADS.acquire().await) } else { None };
    (turn, heavy, THREADS.acquire().await)
}

/// Treats the current request as large, because compiling can take long however small the body is.
pub(super) async fn offload_compilation(namespace: &str) {
    let tenant = Some(Tenant::namespace(namespace));
    if WEIGHT.try_with(|weight| weight.compiles_for.replace(tenant)).is_ok() {
        offload_if_large(usize::MAX).await;
    }
}

/// Moves the rest of the current request off the async worker threads if `bytes` exceeds
/// `INLINE_BYTES_MAX`.
pub(crate) async fn offload_if_large(bytes: usize) {
    if bytes > INLINE_BYTES_MAX
        && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
        && WEIGHT.try_with(|weight| weight.is_large.set(true)).is_ok()
    {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::api::body;
    use crate::stdx::tasks::Tasks;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_large_body_is_processed() {
        let tasks = Tasks::new();
        let (done, result) = tokio::sync::oneshot::channel();
        let others = tasks.clone();
        let handler = async move {
            body::read(body::full(vec![0; INLINE_BYTES_MAX + 1]), usize::MAX).await.unwrap();
            let (ran, wait) = std::sync::mpsc::channel();
            others.spawn_once("other", async move { ran.send(()).unwrap() });
            // Block the thread that was the runtime's only worker, to check that other tasks still run.
            done.send(wait.recv_timeout(Duration::from_secs(60))).unwrap();
        };
        tasks.spawn_once("request", async move { run(pin!(handler)).await });
        assert_eq!(result.await.unwrap(), Ok(()));
    }
}
