//! Collects container logs, events and clusterd's own log into the node's store.
//!
//! One task runs rounds of the [`Collector`] on a blocking thread. Container logs are polled: one `stat` for
//! each costs less than a wake-up for every line, and needs no inotify instance.

mod assemble;
mod collector;
mod container;
mod events;
mod files;
mod level;
mod rate_limit;
mod record;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use collector::Collector;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::{NodeLogs, own_log};
use crate::reconcile::container_logs::ContainerChange;

/// How long a round waits for further entries after one was pushed.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Collects until `stop` is cancelled. The last round stores what has arrived until then.
pub(super) async fn run(logs: NodeLogs, stop: CancellationToken) -> anyhow::Result<()> {
    let opening = logs.clone();
    let opened = spawn_blocking(move || Collector::open(opening)).await?;
    let mut collector = opened
        .inspect_err(|_| logs.0.counts.lock().is_paused = true)
        .with_context(|| format!("cannot open the log store in {}", logs.0.directory.display()))?;
    own_log::IS_COLLECTED.store(true, Ordering::Relaxed);
    let (mut changes, mut received) = (None, Vec::new());
    loop {
        let is_last = stop.is_cancelled();
        changes = changes.or_else(|| logs.0.containers.get().map(|it| it.subscribe()));
        while let Some(change) = changes.as_mut().and_then(|changes| changes.try_recv().ok()) {
            received.push(change);
        }
        let batch = std::mem::take(&mut received);
        let pause;
        (pause, collector) = spawn_blocking(move || (collector.collect(batch), collector)).await?;
        if is_last {
            own_log::IS_COLLECTED.store(false, Ordering::Relaxed);
            return Ok(());
        }
        let accepts_entries = !collector.is_paused();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = std::future::ready(()), if pause.is_zero() => {}
            () = tokio::time::sleep(pause) => {}
            Some(change) = next_change(&mut changes) => received.push(change),
            () = next_entries(&logs), if accepts_entries => {}
        }
    }
}

async fn next_change(
    changes: &mut Option<mpsc::Receiver<ContainerChange>>,
) -> Option<ContainerChange> {
    changes.as_mut()?.recv().await
}

async fn next_entries(logs: &NodeLogs) {
    tokio::select! {
        () = own_log::INBOX.filled.notified() => {}
        () = logs.0.events.filled.notified() => {}
    }
    tokio::time::sleep(BATCH_DELAY).await;
}
