//! Saves the last output of a process for a client that reads slowly.
//!
//! Docker waits only two seconds for the output of a process that has exited, and then drops what is still in
//! its pipes. A dump that is piped into a slow program would lose its end, although the command succeeds. So
//! once the process is gone, the rest is read at once, whether or not the client is ready for it.

use std::time::Duration;

use futures::StreamExt;
use rustix::process::{Pid, test_kill_process};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::session::Process;
use crate::runtime::SharedHost;
use crate::runtime::engine::{Output, OutputStream, Result, State};

/// How often the process is looked for while the client takes no output.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long the engine may take to answer. It does not while it waits for the last output.
const ENGINE_PATIENCE: Duration = Duration::from_millis(400);
/// More than Docker's buffers and pipes hold together.
const READ_AHEAD_BYTES_MAX: usize = 8 << 20;

/// Tells whether the process of a session still exists.
pub(super) struct Watched<'a> {
    pub host: &'a SharedHost,
    pub process: &'a Process,
    /// The ID of the exec, or of the container.
    pub id: &'a str,
}

impl Watched<'_> {
    /// Returns `None` for a process that has exited, and if the engine does not tell.
    async fn pid(&self) -> Option<Pid> {
        let pid = match self.process {
            Process::New { .. } => self.host.engine.exec_pid(self.id).await.ok()??,
            Process::Own { .. } => match self.host.engine.inspect(self.id).await.ok()?.state {
                State::Running { pid, .. } => pid,
                _ => return None,
            },
        };
        Pid::from_raw(i32::try_from(pid).ok().filter(|pid| *pid > 0)?)
    }

    /// Copies the output to `sender` until it ends. The stream must be fused.
    pub(super) async fn pump(
        &self,
        output: &mut OutputStream,
        sender: mpsc::Sender<Result<Output>>,
    ) {
        let known = parking_lot::Mutex::new(None);
        let is_gone = || async {
            if known.lock().is_none() {
                let found = timeout(ENGINE_PATIENCE, self.pid()).await.ok().flatten();
                *known.lock() = found;
            }
            known.lock().is_none_or(|pid| test_kill_process(pid).is_err())
        };
        pump(output, sender, is_gone).await;
    }
}

/// Returns a queue for [`Watched::pump`], and the stream that reads it.
pub(super) fn queue() -> (mpsc::Sender<Result<Output>>, OutputStream) {
    let (sender, receiver) = mpsc::channel(4);
    (sender, ReceiverStream::new(receiver).boxed())
}

async fn pump<F: Future<Output = bool>>(
    output: &mut OutputStream,
    sender: mpsc::Sender<Result<Output>>,
    is_gone: impl Fn() -> F,
) -> Option<()> {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            biased;
            permit = sender.reserve() => permit.ok()?.send(output.next().await?),
            _ = checks.tick() => if is_gone().await {
                for chunk in read_rest(output).await {
                    sender.send(chunk).await.ok()?;
                }
            },
        }
    }
}

/// Reads until the output ends or pauses, or has reached the limit.
async fn read_rest(output: &mut OutputStream) -> Vec<Result<Output>> {
    let mut rest = Vec::new();
    let mut length = 0;
    while length < READ_AHEAD_BYTES_MAX
        && let Ok(Some(chunk)) = timeout(ENGINE_PATIENCE, output.next()).await
    {
        length += size_of_val(&chunk);
        if let Ok(Output::Stdout(bytes) | Output::Stderr(bytes)) = &chunk {
            length += bytes.len();
        }
        rest.push(chunk);
    }
    rest
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::stream;

    use super::*;

    /// Returns how many of 100 chunks are read before a client that starts late takes them all.
    async fn read_early(is_gone: bool) -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let counter = count.clone();
        let output = stream::iter(0..100).map(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(Output::Stdout("chunk".into()))
        });

        let (sender, queued) = queue();
        let client = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let early = count.load(Ordering::Relaxed);
            assert_eq!(queued.count().await, 100);
            early
        };
        let mut output = output.fuse().boxed();
        tokio::join!(pump(&mut output, sender, || async { is_gone }), client).1
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_output_of_a_process_that_is_gone_is_read_ahead() {
        assert_eq!(read_early(false).await, 4);
        assert_eq!(read_early(true).await, 100);
    }
}
