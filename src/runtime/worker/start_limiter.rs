//! Whose containers are made now: as many as the machine makes well, the others in their order.
//!
//! Why: an engine that is asked for a hundred containers at once works on all of them, so the first
//! runs when the last one does, and on a slow machine each takes longer than a request may. In turns
//! the first pods run at once, and the last no later.
//!
//! Why two rows: a pod needs its sandbox and then its containers. In one row the first container
//! would wait for the last sandbox.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Turns in each row for each processor: what waits for a disk leaves its processor to another.
const TURNS_PER_CPU: usize = 2;
/// The longest turn. A start may hang (on a mount that doesn't answer); it goes on then, but must
/// not hold up the pods that have nothing to do with it.
const TURN_MAX: Duration = Duration::from_secs(20);

/// The turns of a node.
#[derive(Debug)]
pub struct Turns {
    sandboxes: Semaphore,
    containers: Semaphore,
}

impl Turns {
    /// For a machine with so many processors.
    pub fn new(cpus: usize) -> Self {
        let row = || Semaphore::new(cpus.max(1) * TURNS_PER_CPU);
        Self { sandboxes: row(), containers: row() }
    }

    /// Waits for the turn to make a sandbox.
    pub async fn sandbox(&self) -> Turn<'_> {
        Turn { _permit: self.sandboxes.acquire().await.ok() }
    }

    /// Waits for the turn to make a container.
    pub async fn container(&self) -> Turn<'_> {
        Turn { _permit: self.containers.acquire().await.ok() }
    }
}

/// The right to make something now. It ends when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Turn<'a> {
    _permit: Option<SemaphorePermit<'a>>,
}

impl Turn<'_> {
    /// Does the work of this turn. Work that takes too long is finished without it.
    pub async fn spend<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(TURN_MAX, &mut work).await {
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
    async fn who_comes_late_waits_but_not_for_work_that_hangs() {
        let turns = Turns::new(1);
        let first = turns.sandbox().await;
        let second = turns.sandbox().await;
        assert!(turns.sandbox().now_or_never().is_none(), "both turns are taken");
        assert!(turns.container().now_or_never().is_some(), "containers have a row of their own");
        drop(first);
        let third = turns.sandbox().now_or_never();
        assert!(third.is_some());
        let hangs = second.spend(std::future::pending::<()>());
        tokio::select! {
            () = hangs => unreachable!("it hangs"),
            _ = turns.sandbox() => {}
        }
    }
}
