//! Starts the leader-only components when this master becomes leader, and stops them when it steps down.
//!
//! This uses Raft leadership instead of a Lease, so there is a single source of truth. Every write
//! carries its term, so in-flight writes of a former leader are rejected.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::Leadership;

/// A callback that starts the leader-only components for a Raft term. They stop with the given `Tasks`.
pub type Start = Arc<dyn Fn(u64, Tasks) -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// Returns the current term if this master is the leader.
fn term_if_leader(leadership: &Leadership) -> Option<u64> {
    leadership.is_self.then_some(leadership.term)
}

/// Calls `start` whenever this master becomes the Raft leader, and stops the started components when it
/// steps down. Runs until `tasks` stop.
pub fn spawn(leadership: watch::Receiver<Leadership>, tasks: &Tasks, start: Start) {
    let parent = tasks.clone();
    tasks.spawn("leadership", RESTART, move |stop| {
        let mut leadership = leadership.clone();
        let start = start.clone();
        let parent = parent.clone();
        async move {
            loop {
                let term = term_if_leader(&leadership.borrow_and_update());
                let Some(term) = term else {
                    tokio::select! {
                        changed = leadership.changed() => changed?,
                        () = stop.cancelled() => return Ok(()),
                    }
                    continue;
                };

                tracing::info!(term, "became leader, starting controllers");
                let group = parent.child();
                let running = async {
                    start(term, group.clone()).await?;
                    std::future::pending::<anyhow::Result<()>>().await
                };
                let end = tokio::select! {
                    end = running => end,
                    stepped_down = leadership.wait_for(|now| term_if_leader(now) != Some(term)) => {
                        stepped_down.map(drop).map_err(Into::into)
                    }
                    () = stop.cancelled() => Ok(()),
                };

                group.shutdown().await;
                if stop.is_cancelled() {
                    return Ok(());
                }
                end?;
                tracing::info!(term, "lost leadership, stopped controllers");
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test(start_paused = true)]
    async fn leader_components_restart_with_each_term() {
        let tasks = Tasks::new();
        let (leadership_tx, leadership) = watch::channel(Leadership::default());
        let (sender, mut events) = mpsc::unbounded_channel();
        let start: Start = Arc::new(move |term, group: Tasks| {
            let sender = sender.clone();
            Box::pin(async move {
                sender.send((term, "starts")).unwrap();
                anyhow::ensure!(term != 4, "simulated start failure");
                group.spawn("component", RESTART, move |stop| {
                    let sender = sender.clone();
                    async move {
                        stop.cancelled().await;
                        sender.send((term, "ends")).unwrap();
                        Ok(())
                    }
                });
                // In term 3 the `start` callback hangs. The tasks that it spawned must still be stopped.
                if term == 3 { std::future::pending().await } else { Ok(()) }
            })
        });
        spawn(leadership, &tasks, start);
        let now = |term, is_self| Leadership { leader_id: Some(1), term, is_self };
        for (term, is_self) in [(1, false), (2, true)] {
            leadership_tx.send(now(term, is_self)).unwrap();
        }
        assert_eq!(events.recv().await, Some((2, "starts")));
        leadership_tx.send(now(3, true)).unwrap();
        assert_eq!(events.recv().await, Some((2, "ends")));
        assert_eq!(events.recv().await, Some((3, "starts")));
        leadership_tx.send(now(4, true)).unwrap();
        assert_eq!(events.recv().await, Some((3, "ends")));
        assert_eq!(events.recv().await, Some((4, "starts")));
        assert_eq!(events.recv().await, Some((4, "starts")), "a failed start is retried");
        leadership_tx.send(now(5, true)).unwrap();
        while events.recv().await != Some((5, "starts")) {}
        tasks.shutdown().await;
        assert_eq!(events.recv().await, Some((5, "ends")));
    }
}
