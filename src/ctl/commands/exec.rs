//! `ctl exec`: runs a command in a container, connected to the local standard streams.
//!
//! It exits with the command's exit code, so scripts can treat it like a local command.

use clap::Args;

use crate::ctl::output::notice;
use crate::ctl::resource::pods;
use crate::ctl::session::Session;
use crate::ctl::streaming::remote_command;
use crate::ctl::streaming::terminal::{self, RawMode};

/// Arguments of `ctl exec`.
#[derive(Args, Clone, Debug)]
pub struct Exec {
    /// Pod name, or a workload such as deploy/web (uses its first running pod)
    #[arg(value_name = "POD | TYPE/NAME")]
    pod: String,
    /// Container name [default: the pod's default container]
    #[arg(long, short = 'c', value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Forward stdin to the container
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Treat stdin as a TTY
    #[arg(long, short = 't')]
    tty: bool,
    /// Print only the container's output
    #[arg(long, short = 'q')]
    quiet: bool,
    /// Command and arguments, given after --
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Exec {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::resolve_pod_reference(session, &self.pod).await?;
        let pod = &pods[0];
        let phase = &pod.status.phase;
        anyhow::ensure!(
            !pod.is_finished(),
            "cannot exec into a container in a completed pod; current phase is {phase}"
        );
        let container = pods::container(pod, &self.container)?;

        let tty = self.tty && self.stdin && terminal::stdin_is_terminal();
        if self.tty && !tty && !self.quiet {
            notice!("Unable to use a TTY - input is not a terminal or the right kind of file");
        }

        let options = remote_command::StreamOptions { stdin: self.stdin, tty };
        let command = Some(self.command.as_slice());
        let socket = remote_command::connect(session, pod, &container, options, command).await?;

        let raw = if tty { Some(RawMode::new()?) } else { None };
        let result = remote_command::relay_until_exit(
            socket,
            remote_command::Streams::stdio(self.stdin, tty),
        )
        .await;
        drop(raw);

        let code = remote_command::exit_code(&result?)?;
        if code != 0 && !self.quiet {
            notice!("command terminated with exit code {code}");
        }
        Ok(code)
    }
}
