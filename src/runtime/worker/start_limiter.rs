//! Limits concurrent sandbox and container starts; the others wait in FIFO order.
//!
//! Docker works on all requests at once, so with a hundred starts the first finishes as late as the last,
//! and on a slow machine they all time out. With a limit the first pods start immediately and the last no
//! later.
//!
//! Sandboxes and containers have separate queues. With one queue, the first pod's container would wait
//! behind the last pod's sandbox.
//!
//! A start that hangs, for example on an unresponsive mount, gives up its permit so that other pods are not
//! blocked. It counts as hanging once it has taken several times as long as the last successful start.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Concurrent sandbox starts, and container starts, allowed per CPU. More than one, because starting also
/// waits for disk I/O.
const PERMITS_PER_CPU: usize = 2;
/// The bounds of the time for which a start holds its permit. Only a slow machine exceeds the lower one.
const PATIENCE_MIN: Duration = Duration::from_secs(2);
const PATIENCE_MAX: Duration = Duration::from_secs(20);
/// A start may take this many times as long as the last successful one.
const PATIENCE_FACTOR: u32 = 3;

/// Limits the concurrent sandbox and container starts of a node.
#[derive(Debug)]
pub struct StartLimiter {
    sandboxes: Semaphore,
    containers: Semaphore,
    /// How long a start holds its permit.
    patience: Mutex<Duration>,
}

impl StartLimiter {
    /// Creates a limiter sized for this number of CPUs.
    pub fn new(cpus: usize) -> Self {
        let queue = || Semaphore::new(cpus.max(1) * PERMITS_PER_CPU);
        Self { sandboxes: queue(), containers: queue(), patience: Mutex::new(PATIENCE_MIN) }
    }

    /// Waits for a permit to start a sandbox.
    pub async fn sandbox(&self) -> StartPermit<'_> {
        StartPermit { permit: self.sandboxes.acquire().await.ok(), patience: &self.patience }
    }

    /// Waits for a permit to start a container.
    pub async fn container(&self) -> StartPermit<'_> {
        StartPermit { permit: self.containers.acquire().await.ok(), patience: &self.patience }
    }
}

/// A permit to start one sandbox or container, released on drop.
#[derive(Debug)]
#[must_use]
pub struct StartPermit<'a> {
    permit: Option<SemaphorePermit<'a>>,
    patience: &'a Mutex<Duration>,
}

impl StartPermit<'_> {
    /// Runs a sandbox or container start while holding the permit. After a timeout, the permit is
    /// released and the start continues.
    pub async fn run<T, E>(self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let began = Instant::now();
        let limit = *self.patience.lock();
        let mut work = pin!(work);

        let in_time = tokio::time::timeout(limit, &mut work).await;
        drop(self.permit);
        let done = match in_time {
            Ok(done) => done,
            Err(_) => work.await,
        }?;

        // One start that has hung for a while must not make the limiter wait as long for the next.
        let wanted = (began.elapsed() * PATIENCE_FACTOR).min(limit * 2);
        *self.patience.lock() = wanted.clamp(PATIENCE_MIN, PATIENCE_MAX);
        Ok(done)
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
        assert_eq!(time_until_released(&limiter, second).await, PATIENCE_MIN);
    }

    async fn time_until_released(limiter: &StartLimiter, permit: StartPermit<'_>) -> Duration {
        let began = Instant::now();
        tokio::select! {
            _ = permit.run(std::future::pending::<Result<(), ()>>()) => unreachable!("it hangs"),
            _ = limiter.sandbox() => began.elapsed(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_machine_holds_permits_for_longer_until_a_start_is_quick() {
        let limiter = StartLimiter::new(1);
        let _other = limiter.sandbox().await;

        for (seconds, expected) in [(5, 4), (5, 8), (5, 15), (60, 20), (0, 2)] {
            let start = tokio::time::sleep(Duration::from_secs(seconds)).map(Ok::<(), ()>);
            limiter.container().await.run(start).await.unwrap();

            let held = time_until_released(&limiter, limiter.sandbox().await).await;
            assert_eq!(held.as_secs(), expected);
        }
    }
}
