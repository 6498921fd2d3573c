//! Runs the user's command. The server outlives it even after a signal, because tests clean up through the
//! API.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt as _;

use rustix::process::{Pid, Signal, getpgrp, kill_process};
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};

// The exit codes of a shell.
const NOT_EXECUTABLE: i32 = 126;
const NOT_FOUND: i32 = 127;
const SIGNAL_BASE: i32 = 128;

/// The signals that ask a process to end. They are caught before there is anything to remove.
pub(super) struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    quit: unix::Signal,
    hangup: Option<unix::Signal>,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        let under_nohup = ignores_hangup().unwrap_or(false);

        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            interrupt: unix::signal(SignalKind::interrupt())?,
            quit: unix::signal(SignalKind::quit())?,
            hangup: if under_nohup { None } else { Some(unix::signal(SignalKind::hangup())?) },
        })
    }

    pub(super) async fn next(&mut self) -> Signal {
        let Self { terminate, interrupt, quit, hangup } = self;

        tokio::select! {
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::INT,
            _ = quit.recv() => Signal::QUIT,
            Some(()) = async { hangup.as_mut()?.recv().await } => Signal::HUP,
        }
    }
}

fn ignores_hangup() -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;

    // SIGHUP is the first signal.
    Some(u64::from_str_radix(mask.trim(), 16).ok()? & 1 == 1)
}

/// Passes signals on to the command, and returns its exit code.
pub(super) async fn run(mut command: Command, mut signals: Signals) -> io::Result<i32> {
    let mut child = match command.kill_on_drop(true).spawn() {
        Ok(child) => child,
        Err(error) => {
            eprintln!("error: cannot run {}: {error}", command.as_std().get_program().display());
            return Ok(if error.kind() == ErrorKind::NotFound {
                NOT_FOUND
            } else {
                NOT_EXECUTABLE
            });
        }
    };

    let status = loop {
        let signal = tokio::select! {
            status = child.wait() => break status?,
            signal = signals.next() => signal,
        };

        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        if let Some(pid) = pid.filter(|_| !is_from_terminal(signal)) {
            kill_process(pid, signal)?;
        }
    };
    Ok(status.code().unwrap_or(SIGNAL_BASE + status.signal().unwrap_or_default()))
}

/// Whether a signal probably came from the terminal, and so must not be passed on. A terminal signals the
/// command too, and a second Ctrl-C makes test runners skip their cleanup.
fn is_from_terminal(signal: Signal) -> bool {
    [Signal::INT, Signal::QUIT].contains(&signal)
        && File::open("/dev/tty").is_ok_and(|tty| rustix::termios::tcgetpgrp(tty) == Ok(getpgrp()))
}
