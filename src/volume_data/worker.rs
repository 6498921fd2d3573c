//! The hidden command that runs one job, with frames on its standard input and output.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

use rustix::process::{self, Signal};

use super::channel::{Input, Output};
use super::frames::Frame;
use super::job::Job;
use super::{freezer, limits, restic, transfer};

pub(crate) const COMMAND: &str = "volume-worker";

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
    let job = input.read_job()?;

    let cgroups = cgroups(&job).to_vec();
    std::thread::Builder::new().spawn(move || end_with_caller(&cgroups))?;

    run(job, input, output)
}

fn run(job: Job, mut input: Input, output: &Output) -> anyhow::Result<Frame> {
    let done = match job {
        Job::Backup { repository, source, origin, is_manual } => {
            Frame::done(&restic::backup(&repository, &source, &origin, is_manual, output)?)
        }
        Job::Restore { repository, id, target } => {
            Frame::done(&restic::restore(&repository, &id, &target, output)?)
        }
        Job::Seed { repository } => Frame::done(&restic::seed(&repository.password)?),
        Job::List { repository } => Frame::done(&restic::list(&repository)?),
        Job::Forget { repository, ids, prune } => {
            Frame::done(&restic::forget(&repository, &ids, prune)?)
        }
        Job::Check { repository, part, parts } => {
            Frame::done(&restic::check(&repository, part, parts)?)
        }
        Job::Send { source } => {
            let sent = transfer::send(&source, &mut input, &mut output.clone(), &mut |progress| {
                output.report(progress)
            });
            Frame::done(&sent?)
        }
        Job::Receive { replica } => {
            Frame::done(&transfer::receive(&replica, &mut input, &mut output.clone())?)
        }
        Job::Settle { replica } => Frame::done(&transfer::settle(&replica)?),
    };
    Ok(done?)
}

/// Returns the cgroups that a job may freeze.
pub(super) fn cgroups(job: &Job) -> &[PathBuf] {
    match job {
        Job::Backup { source, .. } | Job::Send { source } => &source.cgroups,
        _ => &[],
    }
}

/// Waits until the caller closes standard input or dies, and then ends this process, whatever it is doing.
fn end_with_caller(cgroups: &[PathBuf]) {
    // Unlike a read, this sees the end of a pipe that still holds data.
    let mut stdin = libc::pollfd { fd: libc::STDIN_FILENO, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the pointer is to one `pollfd`, which outlives the call.
    #[allow(unsafe_code)]
    while unsafe { libc::poll(&mut stdin, 1, -1) } < 1 {}

    freezer::forbid_freezing();
    for cgroup in cgroups {
        // Nobody is left to hear of a failure.
        let _ = freezer::thaw(cgroup);
    }

    // restic has asked the kernel for a signal at its parent's death.
    let _ = process::kill_process(process::getpid(), Signal::KILL);
}
