//! Waits for image pulls, and cancels one that makes no progress, unless it waits for others that do.
//!
//! Docker downloads three layers at a time, for all pulls together. The containerd image store does not
//! report that a pull is queued, so any pull that has no layer under way counts as queued.

use std::collections::HashMap;
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::CreateImageInfo;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{EngineError, Result, convert};

/// How long a pull may go without progress in any layer.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(300);
/// A pull from a silent registry looks queued too, and must end on a node that is always pulling.
const QUEUE_DEADLINE: Duration = Duration::from_secs(3600);

/// The pulls of one Docker Engine.
#[derive(Default)]
pub(super) struct Pulls {
    /// When a layer of any pull last advanced.
    last_transfer: Mutex<Option<Instant>>,
}

#[derive(PartialEq)]
struct LayerProgress {
    status: Option<String>,
    /// Set only while the layer is downloaded or extracted.
    position: Option<i64>,
}

impl Pulls {
    /// Reads a pull's progress messages to the end. Docker cancels the pull when the stream is dropped.
    pub(super) async fn wait_for(
        &self,
        mut messages: BoxStream<'_, std::result::Result<CreateImageInfo, Error>>,
    ) -> Result<()> {
        let mut layers: HashMap<Option<String>, LayerProgress> = HashMap::new();
        let mut last_progress = Instant::now();

        loop {
            let is_queued = layers.values().all(|layer| layer.position.is_none());
            let deadline = self.deadline(last_progress, is_queued);
            if deadline <= Instant::now() {
                let seconds = (deadline - last_progress).as_secs();
                let text = format!("the pull made no progress for {seconds}s");
                return Err(EngineError::Failed(text));
            }

            // Other pulls may have moved the deadline meanwhile.
            let Ok(message) = timeout_at(deadline, messages.next()).await else { continue };
            let Some(message) = message else { return Ok(()) };
            let message = message.map_err(convert::to_engine_error)?;

            let position = message.progress_detail.and_then(|detail| detail.current);
            let progress = LayerProgress { status: message.status, position };
            // With the containerd image store, Docker repeats the last message of a stalled layer.
            if layers.get(&message.id) == Some(&progress) {
                continue;
            }

            layers.insert(message.id, progress);
            last_progress = Instant::now();
            if position.is_some() {
                *self.last_transfer.lock() = Some(last_progress);
            }
        }
    }

    fn deadline(&self, last_progress: Instant, is_queued: bool) -> Instant {
        let own = last_progress + PROGRESS_DEADLINE;
        match *self.last_transfer.lock() {
            Some(transfer) if is_queued => {
                (transfer + PROGRESS_DEADLINE).clamp(own, last_progress + QUEUE_DEADLINE)
            }
            _ => own,
        }
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::ProgressDetail;

    use super::*;

    /// Simulates an image pull that reports its downloaded bytes once a minute.
    async fn pull(pulls: &Pulls, counts: Vec<Option<i64>>) -> Result<()> {
        let messages = futures::stream::iter(counts).then(|current| async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            let progress_detail = Some(ProgressDetail { current, total: None });
            Ok(CreateImageInfo { progress_detail, ..Default::default() })
        });
        pulls.wait_for(messages.boxed()).await
    }

    fn cancelled_after(seconds: u64) -> Result<()> {
        Err(EngineError::Failed(format!("the pull made no progress for {seconds}s")))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_queued_pull_waits_for_a_slow_one() {
        for (slow_minutes, counts, expected) in [
            (20, vec![None; 22], Ok(())),
            (20, vec![Some(7); 22], cancelled_after(300)),
            (0, vec![None; 22], cancelled_after(300)),
            (11, vec![None; 22], cancelled_after(900)),
            (100, vec![None; 100], cancelled_after(3600)),
        ] {
            let pulls = Pulls::default();
            let slow = pull(&pulls, (0..slow_minutes).map(Some).collect());

            assert_eq!(tokio::join!(slow, pull(&pulls, counts)), (Ok(()), expected));
        }
    }
}
