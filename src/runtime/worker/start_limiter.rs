//! Limits concurrent sandbox and container starts; the others wait in FIFO order.
//!
//! Docker works on all requests at once, so with a hundred starts the first finishes as late as the last,
//! and on a slow machine they all time out. With a limit the first pods start immediately and the last no
//! later.
//!
//! Sandboxes and containers have separate queues. With one queue, the first pod's container would wait
//! behind the last pod's sandbox.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Concurrent sandbox starts, and container starts, allowed per CPU. More than one, because starting also
/// waits for disk I/O.
const PERMITS_PER_CPU: usize = 2;
/// The longest time a permit is held. If starting a sandbox or container hangs, for example on an
/// unresponsive mount, the permit is released so that other pods are not blocked.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Limits the concurrent sandbox and container starts of a node.
#[derive(Debug)]
pub struct StartLimiter {
    sandboxes: Semaphore,
    containers: Semaphore,
}

impl StartLimiter {
    /// Creates a limiter sized for this number of CPUs.
    pub fn new(cpus: usize) -> Self {
        let queue = || Semaphore::new(cpus.max(1) * PERMITS_PER_CPU);
        Self { sandboxes: queue(), containers: queue() }
    }

    /// Waits for a permit to start a sandbox.
    pub async fn sandbox(&self) -> StartPermit<'_> {
        StartPermit { _permit: self.sandboxes.acquire().await.ok() }
    }

    /// Waits for a permit to start a container.
    pub async fn container(&self) -> StartPermit<'_> {
        StartPermit { _permit: self.containers.acquire().await.ok() }
    }
}

/// A permit to start one sandbox or container, released on drop.
#[derive(Debug)]
#[must_use]
pub struct StartPermit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
}

impl StartPermit<'_> {
    /// Runs a sandbox or container start while holding the permit. After a timeout, the permit is
    /// released and the start continues.
    pub async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(PERMIT_TIMEOUT, &mut work).await {
            return done;
        }
        drop(self);
        work.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn starts_queue_at_the_limit_and_a_hanging_start_releases_its_permit() {
        let limiter = StartLimiter::new(1);
        let first = limiter.sandbox().await;
        let second = limiter.sandbox().await;
        assert!(limiter.sandbox().now_or_never().is_none(), "both permits are taken");
        assert!(limiter.container().now_or_never().is_some(), "containers have their own queue");
        drop(first);
        let third = limiter.sandbox().now_or_never();
        assert!(third.is_some());
        let hangs = second.run(std::future::pending::<()>());
        tokio::select! {
            () = hangs => unreachable!("the work never completes"),
            _ = limiter.sandbox() => {}
        }
    }
}
