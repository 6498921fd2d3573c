//! Runs requests with large bodies off the async worker threads.
//!
//! Decoding, validating and merging a body of megabytes takes up to seconds. Once a handler has read
//! such a body, the runtime's other tasks move to another thread each time the handler is polled.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::LazyLock;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::api::context::Attributes;
use crate::api::pacer;

/// Request bodies up to this size are handled on the async worker threads.
const INLINE_BYTES_MAX: usize = 64 * 1024;

/// Limits how many handlers of large requests run at once, which bounds threads and memory. A handler
/// holds a permit only while it is polled.
static THREADS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cores()));
/// The part of [`THREADS`] that clients over their CPU budget may use. It leaves a core to the others.
static HEAVY_THREADS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new((cores() - 1).max(1)));

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

tokio::task_local! {
    static LARGE: Cell<bool>;
}

/// Runs a request's handler to completion. After [`offload_if_large`] has flagged the request, the handler is
/// polled in `block_in_place`.
pub(crate) async fn run<T>(mut handler: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> T {
    let driver = async {
        loop {
            let polled = if LARGE.with(Cell::get) {
                let _permits = pacer::without_turns(pin!(async {
                    let heavy =
                        if pacer::is_heavy() { Some(HEAVY_THREADS.acquire().await) } else { None };
                    (heavy, THREADS.acquire().await)
                }))
                .await;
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

    LARGE.scope(Cell::new(false), driver).await
}

/// Moves the rest of the current request off the async worker threads if `bytes` exceeds
/// `INLINE_BYTES_MAX`.
pub(crate) async fn offload_if_large(bytes: usize) {
    if bytes > INLINE_BYTES_MAX
        && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
        && LARGE.try_with(|large| large.set(true)).is_ok()
    {
        tokio::task::yield_now().await;
    }
}

/// Treats a request as large if it makes the server compile a namespace's expressions. Those take
/// long however small the body is, so only a few may run at once.
pub(super) async fn offload_if_compiling(request: &Attributes) {
    let resource = request.gvr.as_ref().map_or("", |gvr| gvr.resource.as_str());
    if matches!(resource, "resourceclaims" | "resourceclaimtemplates")
        && matches!(request.verb.as_str(), "create" | "patch")
        && request.subresource.is_empty()
    {
        offload_if_large(usize::MAX).await;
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
