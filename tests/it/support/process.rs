//! Processes of tests behave the same with plain `cargo test` as with `scripts/test`, and end with
//! their test.

use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;

use rustix::process::{Pid, Signal, kill_process};

use super::wait::text;

/// The executable under test. `scripts/chaos` sets a release build when it checks timings.
pub static CLUSTERD: LazyLock<String> = LazyLock::new(|| {
    std::env::var("CLUSTERD_BIN").unwrap_or_else(|_| env!("CARGO_BIN_EXE_clusterd").to_owned())
});

/// Builds the command for clusterd, for a program that starts it, or for one in `/usr/sbin`.
pub fn test_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    command.env_remove("CLUSTERD_CONFIG").env_remove("CLUSTERD_TOKEN").env_remove("CLUSTERD_JOIN");

    // A node must not depend on how full this machine's disk is, or delay its shutdown.
    command.env("CLUSTERD_EVICTION_HARD", "memory.available<100Mi");
    command.env("CLUSTERD_SHUTDOWN_GRACE_PERIOD", "0");

    // Only if necessary: with another `PATH`, each command forks this large process.
    let path = std::env::var("PATH").unwrap_or_default();
    if !path.split(':').any(|directory| directory == "/usr/sbin") {
        command.env("PATH", path + ":/usr/sbin:/sbin");
    }
    command
}

/// Runs a command. Returns its stdout on success and all of its output on failure.
pub fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(text(&output));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A process that is killed on drop.
pub struct Process(pub Child);

impl Process {
    /// Starts a process that appends its output to a file.
    pub fn logged(command: &mut Command, log: &Path) -> Self {
        let log = File::options().create(true).append(true).open(log).unwrap();
        Self(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    #[track_caller]
    pub fn assert_running(&mut self) {
        assert_eq!(self.0.try_wait().unwrap(), None, "the process has exited");
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    pub fn end(mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        self.0.wait().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
