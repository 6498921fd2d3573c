//! Collects container logs, events and clusterd's own log into the node's store.
//!
//! One task runs rounds of the [`Collector`] on a blocking thread. Container logs are polled: one `stat` for
//! each costs less than a wake-up for every line, and needs no inotify instance. The store's slow
//! jobs run one at a time on a second blocking thread, and a round never waits for them.

mod assemble;
mod collector;
mod container;
mod events;
mod level;
mod rate_limit;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use collector::Collector;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use super::index::Outcome;
use super::{NodeLogs, own_log};
use crate::model::container_logs::ContainerChange;
use crate::stdx::tasks::blocking::{BlockingTask, spawn_blocking};

/// How long a round waits for further entries after one was pushed.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Collects until `stop` is cancelled. The last round stores what has arrived until then.
pub(super) async fn run(logs: NodeLogs, stop: CancellationToken) -> anyhow::Result<()> {
    let opening = logs.clone();
    let opened = spawn_blocking(move || Collector::open(opening)).await?;
    let collector = opened
        .inspect_err(|_| logs.0.counts.lock().is_paused = true)
        .with_context(|| format!("cannot open the log store in {}", logs.0.directory.display()))
        .inspect_err(|error| logs.0.storage_job.failed(error))?;

    own_log::IS_COLLECTED.store(true, Ordering::Relaxed);
    let mut job = None;
    let result = run_rounds(&logs, collector, &mut job, &stop).await;
    own_log::IS_COLLECTED.store(false, Ordering::Relaxed);

    // The store must not be opened again while a job changes its files.
    if let Some(job) = job {
        job.await?;
    }
    result
}

async fn run_rounds(
    logs: &NodeLogs,
    mut collector: Collector,
    job: &mut Option<BlockingTask<Outcome>>,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let mut changes = None;
    let mut received = Vec::new();
    loop {
        let is_last = stop.is_cancelled();
        changes = changes.or_else(|| logs.0.containers.get().map(|it| it.subscribe()));
        while let Some(change) = changes.as_mut().and_then(|changes| changes.try_recv().ok()) {
            received.push(change);
        }

        let batch = std::mem::take(&mut received);
        let round = move || (collector.collect(batch), collector.next_job(), collector);
        let (pause, due);
        (pause, due, collector) = spawn_blocking(round).await?;
        if is_last {
            return Ok(());
        }

        if let Some(due) = due {
            *job = Some(spawn_blocking(move || due.run()));
        }

        let accepts_entries = !collector.is_paused();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            Some(outcome) = finished(job) => collector.finish_job(outcome?),
            () = std::future::ready(()), if pause.is_zero() => {}
            () = tokio::time::sleep(pause) => {}
            Some(change) = next_change(&mut changes) => received.push(change),
            () = next_entries(logs), if accepts_entries => {}
        }
    }
}

async fn finished(job: &mut Option<BlockingTask<Outcome>>) -> Option<Result<Outcome, JoinError>> {
    let outcome = job.as_mut()?.await;
    *job = None;
    Some(outcome)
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
