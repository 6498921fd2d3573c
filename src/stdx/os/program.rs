//! Runs a third party's program, such as a plug-in, with limits on its time and output.

use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use crate::stdx::encoding::duration;

/// The `PATH` of a program that does not inherit our environment.
pub(crate) const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Further output is discarded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Which part of each of a program's outputs to keep, and how many bytes of it.
#[derive(Clone, Copy)]
pub(crate) enum Keep {
    Start(usize),
    End(usize),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("cannot run it: {0}")]
    Io(#[from] io::Error),
    #[error("it did not finish within {} and was killed", duration::format(*.0))]
    Timeout(Duration),
}

pub(crate) async fn run(
    program: Command,
    input: String,
    timeout: Duration,
) -> Result<Output, RunError> {
    run_and_keep(program, input, timeout, Keep::Start(OUTPUT_BYTES_MAX)).await
}

pub(crate) async fn run_and_keep(
    mut program: Command,
    input: String,
    timeout: Duration,
    keep: Keep,
) -> Result<Output, RunError> {
    program.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut group = ProcessGroup(program.process_group(0).spawn()?);

    match tokio::time::timeout(timeout, communicate(&mut group.0, input, keep)).await {
        Ok(output) => Ok(output?),
        Err(_) => Err(RunError::Timeout(timeout)),
    }
}

/// A program with its children. They are killed if it has not finished, because they could otherwise
/// allocate an address or mount a volume after the caller has cleaned up.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // There is no ID once the process has been waited for.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn communicate(child: &mut Child, input: String, keep: Keep) -> io::Result<Output> {
    let stdin = child.stdin.take();
    let write = async move {
        // A program may exit without reading. Its exit status then tells more than the broken pipe.
        if let Some(mut stdin) = stdin {
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };

    let ((), stdout, stderr) =
        tokio::join!(write, read(child.stdout.take(), keep), read(child.stderr.take(), keep));
    Ok(Output { stdout: stdout?, stderr: stderr?, status: child.wait().await? })
}

async fn read(pipe: Option<impl AsyncRead + Unpin>, keep: Keep) -> io::Result<Vec<u8>> {
    let mut kept = Vec::new();
    let Some(mut pipe) = pipe else { return Ok(kept) };

    while (&mut pipe).take(64 << 10).read_to_end(&mut kept).await? > 0 {
        match keep {
            Keep::Start(bytes) => kept.truncate(bytes),
            Keep::End(bytes) => drop(kept.drain(..kept.len().saturating_sub(bytes))),
        }
    }
    Ok(kept)
}
