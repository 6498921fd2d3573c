//! Runs what only the leader runs: starts it when this master has taken over, stops it when it leads
//! no more.
//!
//! Why the store's own leadership and no lease: there is one truth about who leads, it is known in
//! the same moment on all masters, and every write names the term that it belongs to. What a stopped
//! component still has under way comes too late, and changes nothing.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::Leadership;

/// Starts the leader's components for a term, under these tasks.
pub type Start = Arc<dyn Fn(u64, Tasks) -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// The term in which this master leads, if it does.
fn own_term(leadership: &Leadership) -> Option<u64> {
    leadership.is_self.then_some(leadership.term)
}

/// Follows the leadership for as long as `tasks` run.
pub fn follow(leadership: watch::Receiver<Leadership>, tasks: &Tasks, start: Start) {
    let parent = tasks.clone();
    tasks.spawn("leadership", RESTART, move |stop| {
        let (mut leadership, start, parent) = (leadership.clone(), start.clone(), parent.clone());
        async move {
            loop {
                let term = own_term(&leadership.borrow_and_update());
                let Some(term) = term else {
                    tokio::select! {
                        changed = leadership.changed() => changed?,
                        () = stop.cancelled() => return Ok(()),
                    }
                    continue;
                };
                tracing::info!(term, "this master leads");
                let group = parent.child();
                let led = async {
                    start(term, group.clone()).await?;
                    std::future::pending::<anyhow::Result<()>>().await
                };
                let end = tokio::select! {
                    end = led => end,
                    over = leadership.wait_for(|now| own_term(now) != Some(term)) => {
                        over.map(drop).map_err(Into::into)
                    }
                    () = stop.cancelled() => Ok(()),
                };
                group.shutdown().await;
                if stop.is_cancelled() {
                    return Ok(());
                }
                end?;
                tracing::info!(term, "this master does not lead any more");
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test(start_paused = true)]
    async fn components_live_for_one_term_of_this_master() {
        let tasks = Tasks::new();
        let (lead, leadership) = watch::channel(Leadership::default());
        let (tell, mut told) = mpsc::unbounded_channel();
        let start: Start = Arc::new(move |term, group: Tasks| {
            let tell = tell.clone();
            Box::pin(async move {
                tell.send((term, "starts")).unwrap();
                anyhow::ensure!(term != 4, "not the first time");
                group.spawn("component", RESTART, move |stop| {
                    let tell = tell.clone();
                    async move {
                        stop.cancelled().await;
                        tell.send((term, "ends")).unwrap();
                        Ok(())
                    }
                });
                // It must not hinder the end that others of its group still start.
                if term == 3 { std::future::pending().await } else { Ok(()) }
            })
        });
        follow(leadership, &tasks, start);
        let now = |term, is_self| Leadership { leader_id: Some(1), term, is_self };
        for (term, is_self) in [(1, false), (2, true)] {
            lead.send(now(term, is_self)).unwrap();
        }
        assert_eq!(told.recv().await, Some((2, "starts")));
        lead.send(now(3, true)).unwrap();
        assert_eq!(told.recv().await, Some((2, "ends")));
        assert_eq!(told.recv().await, Some((3, "starts")));
        lead.send(now(4, true)).unwrap();
        assert_eq!(told.recv().await, Some((3, "ends")));
        assert_eq!(told.recv().await, Some((4, "starts")));
        assert_eq!(told.recv().await, Some((4, "starts")), "a failed start is tried again");
        lead.send(now(5, true)).unwrap();
        while told.recv().await != Some((5, "starts")) {}
        tasks.shutdown().await;
        assert_eq!(told.recv().await, Some((5, "ends")));
    }
}
