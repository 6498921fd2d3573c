//! The hidden command that runs one job, with frames on its standard input and output.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Instant;

use rustix::process::{self, Signal};

use super::channel::{Input, Output};
use super::frames::Frame;
use super::job::{Job, Order};
use super::tree::space;
use super::{checkpoint, deadline, freezer, limits, restic, transfer};

pub(crate) const COMMAND: &str = "volume-worker";
const DEADLINE_CHECK_MILLIS: i32 = 10_000;

/// Runs the job that standard input requests. It fails only if it cannot send the job's outcome.
pub(crate) fn main() -> io::Result<()> {
    // `Stdout` would split the frames at line feeds.
    let output = Output::new(File::from(io::stdout().as_fd().try_clone_to_owned()?));

    let last = serve(&output).unwrap_or_else(|error| Frame::Failed(error.to_string()));
    output.send(&last)
}

fn serve(output: &Output) -> anyhow::Result<Frame> {
    // `top` would show "exe".
    rustix::thread::set_name(c"volume-worker")?;
    limits::confine()?;

    let mut input = Input::new(io::stdin());
    let Order { job, reserve } = input.read_order()?;
    space::set_reserve(reserve);

    let supervised = job.clone();
    let caller = output.clone();
    std::thread::Builder::new().spawn(move || supervise(&supervised, &caller))?;

    run(job, input, output)
}

fn run(job: Job, mut input: Input, output: &Output) -> anyhow::Result<Frame> {
    let done = match job {
        Job::Backup { repository, volumes, options } => {
            Frame::done(&restic::backup(&repository, &volumes, &options, output)?)
        }
        Job::Restore { repository, id, target, allow_damaged } => {
            Frame::done(&restic::restore(&repository, &id, &target, allow_damaged, output)?)
        }
        Job::TestRestore { repository, id, target } => {
            Frame::done(&restic::test_restore(&repository, &id, target.as_deref(), output)?)
        }
        Job::Seed { repository } => Frame::done(&restic::seed(&repository.password)?),
        Job::List { repository } => Frame::done(&restic::list(&repository)?),
        Job::Confirm { repository, ids } => Frame::done(&restic::confirm(&repository, &ids)?),
        Job::Forget { repository, owner, ids, prune } => {
            Frame::done(&restic::forget(&repository, &owner, &ids, prune)?)
        }
        Job::Check { repository, part, parts } => {
            Frame::done(&restic::check(&repository, part, parts)?)
        }
        Job::RebuildIndex { repository, cluster } => {
            Frame::done(&restic::rebuild_index(&repository, &cluster)?)
        }
        Job::Send { sources } => {
            let sent = transfer::send(&sources, &mut input, &mut output.clone(), &mut |progress| {
                output.report(progress)
            });
            Frame::done(&sent?)
        }
        Job::Receive { replicas } => {
            Frame::done(&transfer::receive(&replicas, &mut input, &mut output.clone())?)
        }
        Job::Checkpoint(job) => {
            Frame::done(&checkpoint::run(&job, &mut input, &mut output.clone())?)
        }
        Job::Settle { replica } => Frame::done(&transfer::settle(&replica)?),
    };
    Ok(done?)
}

/// Returns the cgroups that a job may freeze.
pub(super) fn cgroups(job: &Job) -> Vec<PathBuf> {
    match job {
        Job::Backup { volumes, .. } => {
            volumes.iter().flat_map(|it| it.source.cgroups.clone()).collect()
        }
        Job::Send { sources } => sources.iter().flat_map(|it| it.cgroups.clone()).collect(),
        // Without the complete file, the job has frozen nothing.
        Job::Checkpoint(job) => {
            checkpoint::read_cgroups(&job.cgroups_file).unwrap_or_default().concat()
        }
        _ => Vec::new(),
    }
}

/// Returns when the caller closes standard input or dies, and fails at the job's deadline.
fn wait_for_caller() -> Result<(), deadline::Overdue> {
    let started = Instant::now();

    // Unlike a read, this sees the end of a pipe that still holds data.
    let mut stdin = libc::pollfd { fd: libc::STDIN_FILENO, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the pointer is to one `pollfd`, which outlives the call.
    #[allow(unsafe_code)]
    while unsafe { libc::poll(&mut stdin, 1, DEADLINE_CHECK_MILLIS) } < 1 {
        deadline::check(started.elapsed())?;
    }
    Ok(())
}

/// Ends this process with its caller or at its deadline, whatever it is doing.
fn supervise(job: &Job, output: &Output) {
    let waited = wait_for_caller();

    freezer::forbid_freezing();
    for cgroup in cgroups(job) {
        // Nobody is left to hear of a failure.
        let _ = freezer::thaw(&cgroup);
    }

    if let Err(overdue) = waited {
        let _ = output.send(&Frame::Failed(overdue.to_string()));
    }

    // restic has asked the kernel for a signal at its parent's death.
    let _ = process::kill_process(process::getpid(), Signal::KILL);
}
