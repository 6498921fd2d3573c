//! Starts a worker process for a job, and makes sure that it leaves no process behind and no pod frozen.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;

use futures::future::{BoxFuture, Fuse};
use futures::{FutureExt, StreamExt, stream};
use rustix::process::{Pid, Signal};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio_util::codec::FramedRead;

use super::frames::{Frame, FrameDecoder, Frames};
use super::job::{Job, Order, Reserve};
use super::{freezer, limits, worker};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Has a receiver for each running job that can wait for memory. The node and the leader both start such
/// jobs, and share the machine.
static MEMORY_SHORTAGE: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
const STOPPED_FOR_MEMORY: &str = "the work was stopped so that no pod is evicted, because the \
                                  node is low on memory; add memory, or move pods to other nodes";

/// Ends the running backups and restore tests and the upkeep of their repository, and returns whether there
/// were any. Restores and transfers continue, because a pod may be waiting for them.
pub(crate) fn stop_backups() -> bool {
    MEMORY_SHORTAGE.send(()).is_ok()
}

fn wait_for_shortage(job: &Job) -> BoxFuture<'static, ()> {
    if !matches!(
        job,
        Job::Backup { .. } | Job::Confirm { .. } | Job::Check { .. } | Job::Forget { .. }
    ) {
        return std::future::pending().boxed();
    }

    memory_shortage()
}

/// Returns a future that ends at the next [`stop_backups`].
pub(crate) fn memory_shortage() -> BoxFuture<'static, ()> {
    let mut shortage = MEMORY_SHORTAGE.subscribe();
    async move { shortage.changed().await.unwrap_or_default() }.boxed()
}

/// Runs `job`, and returns its frames, of which the last is `Done` or `Failed`.
///
/// The data frames of `input` are forwarded while the result is polled. The end of `input` cancels the job,
/// and so does dropping the result.
pub(crate) fn start(job: &Job, reserve: Reserve, input: Frames) -> io::Result<Frames> {
    // After an upgrade, the executable's path may hold another version.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("clusterd").arg(worker::COMMAND);
    start_command(command, &Order { job: job.clone(), reserve }, input)
}

fn start_command(mut command: Command, order: &Order, input: Frames) -> io::Result<Frames> {
    let request = Frame::request(order)?;
    let (to_worker, stdin) = pipe::pipe()?;
    let (stdout, from_worker) = pipe::pipe()?;

    command.stdin(Stdio::from(stdin.into_blocking_fd()?));
    command.stdout(Stdio::from(stdout.into_blocking_fd()?));
    let child = command.process_group(0).spawn()?;

    let running = Running {
        process: Some(Process { child, job: Some(order.job.clone()) }),
        forwarding: forward(request, input, to_worker).boxed().fuse(),
        shortage: wait_for_shortage(&order.job),
        output: FramedRead::new(from_worker, FrameDecoder),
    };
    let frames = stream::unfold(running, |mut running| async {
        running.next().await.map(|frame| (Ok(frame), running))
    });
    Ok(frames.fuse().boxed())
}

/// Returns at the end of `input`, and fails if the worker no longer reads.
async fn forward(request: Frame, mut input: Frames, mut worker: pipe::Sender) -> io::Result<()> {
    worker.write_all(&request.encode()?).await?;

    while let Some(Ok(frame)) = input.next().await {
        if matches!(frame, Frame::Data(_)) {
            worker.write_all(&frame.encode()?).await?;
        }
    }
    Ok(())
}

struct Running {
    /// `None` after the last frame.
    process: Option<Process>,
    forwarding: Fuse<BoxFuture<'static, io::Result<()>>>,
    shortage: BoxFuture<'static, ()>,
    output: FramedRead<pipe::Receiver, FrameDecoder>,
}

impl Running {
    async fn next(&mut self) -> Option<Frame> {
        self.process.as_ref()?;

        // If forwarding fails, the worker has ended, and its output says why.
        let frame = tokio::select! {
            Ok(()) = &mut self.forwarding => {
                let _ = self.process.take()?.stop().await;
                return Some(Frame::Failed("the work was cancelled".to_owned()));
            }
            () = &mut self.shortage => {
                let _ = self.process.take()?.stop().await;
                return Some(Frame::Failed(STOPPED_FOR_MEMORY.to_owned()));
            }
            frame = self.output.next() => frame,
        };

        match frame {
            Some(Ok(last @ (Frame::Done(_) | Frame::Failed(_)))) => {
                // The worker has thawed the pods, and another job may have frozen them since.
                let process = Process { job: None, ..self.process.take()? };
                let _ = process.stop().await;
                Some(last)
            }
            Some(Ok(frame)) => Some(frame),
            Some(Err(_)) | None => {
                Some(Frame::Failed(describe_exit(self.process.take()?.stop().await)))
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(process) = self.process.take() else { return };
        process.kill();

        // The worker may take long to leave a system call, and the runtime may be shutting down.
        let reaper = std::thread::Builder::new().name("volume-reaper".to_owned());
        if let Err(error) = reaper.spawn(|| process.reap()) {
            tracing::warn!("cannot wait for a volume worker: {error}");
        }
    }
}

struct Process {
    child: Child,
    /// The job whose pods may have to be thawed.
    job: Option<Job>,
}

impl Process {
    async fn stop(self) -> io::Result<ExitStatus> {
        self.kill();
        spawn_blocking(|| self.reap()).await?
    }

    fn kill(&self) {
        // The child has not been waited for, so its id cannot be another group's.
        let _ = rustix::process::kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        self.thaw();
    }

    fn reap(mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait();

        // Its last system call may have frozen the pods.
        self.thaw();
        status
    }

    fn thaw(&self) {
        for cgroup in self.job.iter().flat_map(worker::cgroups) {
            if let Err(error) = freezer::thaw(&cgroup) {
                tracing::warn!(cgroup = %cgroup.display(), "cannot thaw a pod: {error}");
            }
        }
    }
}

fn describe_exit(status: io::Result<ExitStatus>) -> String {
    match status {
        Ok(status) if status.signal() == Some(libc::SIGABRT) => {
            format!("the worker aborted, probably at its memory limit; {}", limits::memory_advice())
        }
        Ok(status) => format!("the worker ended without a result ({status})"),
        Err(error) => format!("the worker ended without a result: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use futures::TryStreamExt;

    use super::*;
    use crate::volume_worker::job::{Location, Repository};

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn order() -> Order {
        Order { job: Job::Settle { replica: "replica".into() }, reserve: Reserve::default() }
    }

    async fn failure(script: &str, input: Frames) -> String {
        let frames = start_command(shell(script), &order(), input).unwrap();
        match &frames.try_collect::<Vec<_>>().await.unwrap()[..] {
            [Frame::Failed(message)] => message.clone(),
            _ => panic!("{script} did not just fail"),
        }
    }

    #[tokio::test]
    async fn every_end_of_a_worker_is_explained() {
        let aborted = failure("ulimit -c 0; kill -ABRT $$", stream::pending().boxed()).await;
        assert!(aborted.contains("CLUSTERD_VOLUME_WORKER_MEMORY_MIB"), "{aborted}");

        let exited = failure("exit 3", stream::pending().boxed()).await;
        assert!(exited.contains("exit status: 3"), "{exited}");

        assert_eq!(failure(r"printf '\5\0\0\0\4full'", stream::pending().boxed()).await, "full");
        assert_eq!(failure("sleep 600", stream::empty().boxed()).await, "the work was cancelled");
    }

    #[tokio::test]
    async fn a_memory_shortage_stops_only_running_jobs_that_can_wait() {
        let location = Location::Directory("backups".into());
        let repository = Repository { location, password: String::new() };
        let check = Order { job: Job::Check { repository, part: 1, parts: 1 }, ..order() };
        let frames = start_command(shell("sleep 600"), &check, stream::pending().boxed()).unwrap();
        let urgent = wait_for_shortage(&order().job);

        assert!(stop_backups());
        let frames: Vec<_> = frames.try_collect().await.unwrap();
        assert!(frames == [Frame::Failed(STOPPED_FOR_MEMORY.to_owned())]);
        assert!(urgent.now_or_never().is_none());
        assert!(wait_for_shortage(&check.job).now_or_never().is_none());
    }

    #[tokio::test]
    async fn data_flows_both_ways_until_a_drop_ends_all_processes() {
        let (mut stderr, held_by_all) = io::pipe().unwrap();
        let mut command = shell("(sleep 60; echo survived >&2) & cat");
        command.stderr(held_by_all);

        let data = Frame::Data(vec![1; 1 << 20].into());
        let input = stream::repeat(data.clone()).map(Ok).boxed();
        let frames = start_command(command, &order(), input).unwrap();
        let echoed: Vec<_> = frames.take(3).try_collect().await.unwrap();
        assert!(echoed == [Frame::request(&order()).unwrap(), data.clone(), data]);

        assert_eq!(stderr.read(&mut [0]).unwrap(), 0);
    }
}
