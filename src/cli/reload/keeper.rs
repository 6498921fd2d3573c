//! The first process of a service, after it has been replaced, unless systemd follows the reloads.
//!
//! A shell, a container runtime or another supervisor knows only that process. So it stays, passes on the
//! signals to stop, and exits with the service.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::Context as _;
use rustix::io::FdFlags;
use rustix::process::WaitOptions;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::channel::{self, Channel, Message};
use super::launch::restore_process_name;
use crate::cli::process::ShutdownSignals;
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::stdx::os::files::RUNNING_EXECUTABLE;
use crate::stdx::os::systemd;

pub(super) const COMMAND: &str = "reload-wait";

/// Whether the service would look dead without this process.
pub(super) fn is_needed() -> bool {
    !systemd::is_supervising() || rustix::process::getpid().is_init()
}

pub(super) struct Keeper {
    /// To whichever process is the service now.
    service: Channel,
    child_exits: Signal,
    /// A service that is killed reports none.
    exit_code: Option<i32>,
}

impl Keeper {
    pub(super) fn new(service: Channel) -> io::Result<Self> {
        Ok(Self { service, child_exits: signal(SignalKind::child())?, exit_code: None })
    }

    /// Waits until the service has exited, and returns its exit code.
    pub(super) async fn run(&mut self, signals: &mut ShutdownSignals) -> i32 {
        loop {
            // Process 1 inherits the replaced processes.
            while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}

            tokio::select! {
                () = signals.next() => drop(self.service.send(&Message::Stop).await),
                _ = self.child_exits.recv() => {}
                received = self.service.receive() => match received.map(|it| it.message) {
                    Ok(Message::Exit { code }) => self.exit_code = Some(code),
                    Ok(_) => {}
                    Err(_) => return self.exit_code.unwrap_or(EXIT_FAILURE),
                },
            }
        }
    }

    /// Frees the memory of the former service by executing [`COMMAND`]. Returns only if it cannot.
    pub(super) fn shrink(&self, program: &OsStr) -> io::Result<()> {
        if self.exit_code.is_some() {
            return Ok(());
        }

        let mut command = Command::new(RUNNING_EXECUTABLE);
        command.arg0(program).arg(COMMAND);
        command.env(channel::VARIABLE, channel::describe(self.service.as_fd())?);
        rustix::io::fcntl_setfd(&self.service, FdFlags::empty())?;

        crate::cli::process::log_output::flush();
        Err(command.exec())
    }
}

/// Runs [`COMMAND`].
pub(super) async fn main() -> anyhow::Result<i32> {
    let mut signals = ShutdownSignals::new()?;
    restore_process_name(&std::env::args_os().next().unwrap_or_default());

    let service = channel::inherited().context("only clusterd itself runs this command")?;
    Ok(Keeper::new(Channel::new(service)?)?.run(&mut signals).await)
}
