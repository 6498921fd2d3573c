//! `ctl exec`: runs a command in a container, connected to the local standard streams.
//!
//! It exits with the command's exit code, so scripts can treat it like a local command.

use clap::Args;

use super::attach::Attach;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::streaming::remote_command;
use crate::cli::ctl::streaming::terminal::{self, RawMode};

/// Arguments of `ctl exec`.
#[derive(Args, Clone, Debug)]
pub struct Exec {
    #[command(flatten)]
    attach: Attach,
    /// Command and arguments, given after --
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Exec {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::resolve_pod_reference(session, &self.attach.pod).await?;
        let pod = &pods[0];
        let phase = &pod.status.phase;
        anyhow::ensure!(
            !pod.is_finished(),
            "cannot exec into a container in a completed pod; current phase is {phase}"
        );
        let container = pods::container(pod, &self.attach.container)?;

        let tty = self.attach.tty && self.attach.stdin && terminal::stdin_is_terminal();
        if self.attach.tty && !tty && !self.attach.quiet {
            notice!("Unable to use a TTY - input is not a terminal or the right kind of file");
        }

        let options = remote_command::StreamOptions { stdin: self.attach.stdin, tty };
        let command = Some(self.command.as_slice());
        let socket = remote_command::connect(session, pod, &container, options, command).await?;

        let raw = if tty { Some(RawMode::new()?) } else { None };
        let result = remote_command::relay_until_exit(
            socket,
            remote_command::Streams::stdio(self.attach.stdin, tty),
        )
        .await;
        drop(raw);

        let code = remote_command::exit_code(&result?)?;
        if code != 0 && !self.attach.quiet {
            notice!("command terminated with exit code {code}");
        }
        Ok(code)
    }
}
