//! Reads the message that an exited container has left in its termination file or its log.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use rustix::fs::{Mode, OFlags};

use super::event::OperationResult;
use super::plan;
use crate::reconcile::Object;
use crate::runtime::engine::{Container, LogQuery, Output, State};
use crate::runtime::pod::container_spec;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::{Host, SharedHost};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Maximum size of a termination message (as upstream).
const TERMINATION_MESSAGE_BYTES_MAX: u64 = 4096;
/// Maximum bytes of log used for `FallbackToLogsOnError`.
const FALLBACK_LOG_BYTES_MAX: usize = 2048;
/// Maximum lines of log used for `FallbackToLogsOnError`.
const FALLBACK_LOG_LINES_MAX: u64 = 80;
/// The pod's status waits for the message, so a stalled engine must not delay it for long.
const FALLBACK_LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a container's termination message.
pub(super) async fn read(
    host: SharedHost,
    model: Arc<PodModel>,
    unit: PodContainer,
    container: Container,
) -> OperationResult {
    let pod_dir = host.config.pod_dir(model.pod.uid());
    let attempt = plan::attempt_of(&container);
    let file = container_spec::termination_file(&pod_dir, unit.name(), attempt);

    let read = spawn_blocking(move || read_file_tail(&file, TERMINATION_MESSAGE_BYTES_MAX)).await;
    let bytes = read.unwrap_or_else(|error| Err(error.into())).unwrap_or_else(|error| {
        // A missing file means an empty message. Other errors are no fault of the node either, because
        // the container controls the file.
        if error.kind() != std::io::ErrorKind::NotFound {
            let id = &container.id;
            tracing::debug!(container = %id, %error, "failed to read the termination message");
        }
        Vec::new()
    });
    let mut text = String::from_utf8_lossy(&bytes).into_owned();

    let failed = !matches!(container.state, State::Exited { code: 0, .. });
    let fall_back =
        unit.spec.termination_message_policy.as_deref() == Some("FallbackToLogsOnError");
    if text.is_empty() && failed && fall_back {
        let tail = read_log_tail(&host, &container.id);
        text = tokio::time::timeout(FALLBACK_LOG_TIMEOUT, tail).await.unwrap_or_default();
    }
    OperationResult::Words { id: container.id, text }
}

/// Reads the last bytes of a file. The container controls its size, which may exceed memory.
fn read_file_tail(path: &Path, limit: u64) -> std::io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let found = file.metadata()?;
    if !found.is_file() {
        return Err(std::io::ErrorKind::InvalidInput.into());
    }

    file.seek(SeekFrom::Start(found.len().saturating_sub(limit)))?;
    let mut end = Vec::new();
    file.take(limit).read_to_end(&mut end)?;
    Ok(end)
}

async fn read_log_tail(host: &Host, id: &str) -> String {
    let query = LogQuery {
        tail: Some(FALLBACK_LOG_LINES_MAX),
        stdout: true,
        stderr: true,
        ..LogQuery::default()
    };
    let mut stream = match host.engine.logs(id, &query).await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(container = %id, %error, "failed to read the log for a termination message");
            return String::new();
        }
    };

    let mut bytes = Vec::new();
    while let Some(Ok(Output::Stdout(chunk) | Output::Stderr(chunk))) = stream.next().await {
        bytes.extend_from_slice(&chunk);
        let excess = bytes.len().saturating_sub(FALLBACK_LOG_BYTES_MAX);
        bytes.drain(..excess);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn only_the_tail_of_a_huge_termination_message_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("words");
        assert!(read_file_tail(&path, 4).is_err());
        std::fs::write(&path, "no").unwrap();
        assert_eq!(read_file_tail(&path, 4).unwrap(), b"no");
        let mut file = File::options().append(true).open(&path).unwrap();
        file.set_len(1 << 40).unwrap();
        file.write_all(b"disk full").unwrap();
        assert_eq!(read_file_tail(&path, 4).unwrap(), b"full");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(read_file_tail(&link, 4).is_err() && read_file_tail(dir.path(), 4).is_err());
    }
}
