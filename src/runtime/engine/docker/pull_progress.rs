//! Waits for an image pull, and cancels one that makes no progress.

use std::collections::HashMap;
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::CreateImageInfo;
use futures::{Stream, StreamExt};
use tokio::time::{Instant, timeout_at};

use super::{EngineError, Result, convert};

/// How long a pull may go without progress in any layer.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(300);

/// Reads a pull's progress messages to the end. Docker cancels the pull when the stream is dropped.
pub(super) async fn wait_for_pull(
    mut messages: impl Stream<Item = std::result::Result<CreateImageInfo, Error>> + Unpin,
) -> Result<()> {
    let mut layers = HashMap::new();
    let mut deadline = Instant::now() + PROGRESS_DEADLINE;

    loop {
        let Ok(message) = timeout_at(deadline, messages.next()).await else {
            let seconds = PROGRESS_DEADLINE.as_secs();
            return Err(EngineError::Failed(format!("the pull made no progress for {seconds}s")));
        };
        let Some(message) = message else { return Ok(()) };
        let message = message.map_err(convert::to_engine_error)?;

        let progress = (message.status, message.progress_detail.and_then(|detail| detail.current));
        // With the containerd image store, Docker repeats the last message of a stalled layer.
        if layers.insert(message.id, progress.clone()) != Some(progress) {
            deadline = Instant::now() + PROGRESS_DEADLINE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bollard::models::ProgressDetail;

    /// Simulates an image pull that reports its downloaded bytes once a minute.
    async fn pull_with_byte_counts(counts: Vec<i64>) -> Result<()> {
        let messages = futures::stream::iter(counts).then(|count| async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            let progress_detail = Some(ProgressDetail { current: Some(count), total: None });
            Ok(CreateImageInfo { progress_detail, ..Default::default() })
        });
        wait_for_pull(messages.boxed()).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_pull_completes_and_a_stalled_pull_is_cancelled() {
        assert_eq!(pull_with_byte_counts((0..100).collect()).await, Ok(()));
        let error = pull_with_byte_counts(vec![7; 100]).await.unwrap_err();
        assert_eq!(error.to_string(), "the pull made no progress for 300s");
    }
}
