//! Starts the process that replaces this one, and watches it until it is ready.

use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::io::FdFlags;
use rustix::process::{Pid, Signal};

use super::channel::{self, Channel, Message};
use super::launch::CommandLine;
use crate::stdx::net::sockets;
use crate::stdx::os::files::RUNNING_EXECUTABLE;
use crate::stdx::os::systemd;

/// How long a process gets to exit after each signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a successor runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    /// The executable and the configuration that are on disk.
    OnDisk,
    /// This process's executable and settings.
    Running,
}

/// Why a new process did not become ready.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error("could not be started: {0}")]
    Spawn(#[from] io::Error),
    #[error("failed to start: {0}")]
    Failed(String),
    #[error("exited before it was ready (see the log)")]
    Exited,
    #[error("was not ready after {} s (see the log)", .0.as_secs())]
    Timeout(Duration),
}

/// A new process. Until it has taken over, it stops when this is dropped.
pub(super) struct Successor {
    pub pid: Pid,
    pub channel: Channel,
    version: Version,
}

impl Successor {
    pub(super) fn spawn(command_line: &CommandLine, version: Version) -> io::Result<Self> {
        let executable = match version {
            Version::OnDisk => &command_line.executable,
            Version::Running => Path::new(RUNNING_EXECUTABLE),
        };
        let (channel, other_end) = Channel::pair()?;

        let mut command = Command::new(executable);
        if let Some((program, arguments)) = command_line.arguments.split_first() {
            command.arg0(program).args(arguments);
        }
        command.env(channel::VARIABLE, channel::describe(other_end.as_fd())?);
        for name in systemd::LISTEN_VARIABLES {
            command.env_remove(name);
        }

        Ok(Self { pid: spawn_detached(command, other_end)?, channel, version })
    }

    /// Passes the sockets, and waits until the process is ready to take over.
    pub(super) async fn start(&self, command_line: &CommandLine) -> Result<(), StartError> {
        for inherited in sockets::duplicate_all()? {
            let message = Message::Socket { purpose: inherited.purpose };
            let sent = self.channel.send_with(&message, &inherited.socket).await;
            sent.map_err(|_| StartError::Exited)?;
        }

        let executable = command_line.executable.clone();
        let settings = (self.version == Version::Running).then(|| command_line.settings.clone());
        let sent = self.channel.send(&Message::Start { executable, settings }).await;
        sent.map_err(|_| StartError::Exited)?;

        loop {
            match self.channel.receive().await.map_err(|_| StartError::Exited)?.message {
                Message::Ready => return Ok(()),
                Message::Failed { reason } => return Err(StartError::Failed(reason)),
                _ => {}
            }
        }
    }

    /// Stops the process, and waits until it has released the data directory.
    pub(super) async fn stop(self) {
        for signal in [Signal::TERM, Signal::KILL] {
            // After its exit, the id may be another process's.
            if self.channel.is_closed() {
                return;
            }

            let _ = rustix::process::kill_process_group(self.pid, signal);
            let _ = tokio::time::timeout(EXIT_TIMEOUT, self.channel.closed()).await;
        }
    }
}

/// Starts `command` in a session of its own, with the descriptor `inherited`, and returns its id.
///
/// The process is not a child of this one, but of init. systemd could otherwise neither see it exit nor
/// wait for it to stop, for as long as this process drains.
fn spawn_detached(mut command: Command, inherited: OwnedFd) -> io::Result<Pid> {
    let (mut pid_reader, pid_writer) = io::pipe()?;

    let detach = move || {
        // SAFETY: the process has one thread here, and both sides go on with system calls only.
        #[allow(unsafe_code)]
        match unsafe { libc::fork() } {
            -1 => return Err(io::Error::last_os_error()),
            0 => {}
            _ => unsafe { libc::_exit(0) },
        }

        let pid = rustix::process::setsid()?;
        rustix::io::write(&pid_writer, &pid.as_raw_pid().to_ne_bytes())?;
        Ok(rustix::io::fcntl_setfd(&inherited, FdFlags::empty())?)
    };
    // SAFETY: `detach` neither allocates nor takes a lock.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(detach);
    }

    // This returns once the grandchild has executed the program, or with the error of that.
    command.spawn()?.wait()?;
    drop(command);

    let mut pid = [0; 4];
    pid_reader.read_exact(&mut pid)?;
    Pid::from_raw(i32::from_ne_bytes(pid)).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
