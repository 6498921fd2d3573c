//! `ctl exec`: a command in a container, with this one's streams.
//!
//! Why the exit code is the command's: a script must not see a difference between here and there.

use clap::Args;

use crate::ctl::resource::pods;
use crate::ctl::session::Session;
use crate::ctl::streaming::remote_command;
use crate::ctl::streaming::terminal::{self, Raw};
use crate::object::meta;

/// Run a command in a container
#[derive(Args, Clone, Debug)]
pub struct Exec {
    /// The pod, or a workload whose first running pod is meant, as in deploy/web
    #[arg(value_name = "POD | TYPE/NAME")]
    pod: String,
    /// The container
    #[arg(long, short = 'c', value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Pass standard input on
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Standard input is a terminal
    #[arg(long, short = 't')]
    tty: bool,
    /// Say nothing of our own
    #[arg(long, short = 'q')]
    quiet: bool,
    /// The command with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Exec {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::meant(session, &self.pod).await?;
        let pod = &pods[0];
        let phase = meta::text(pod, &["status", "phase"]);
        anyhow::ensure!(
            !["Succeeded", "Failed"].contains(&phase),
            "cannot exec into a container in a completed pod; current phase is {phase}"
        );
        let container = pods::container(pod, &self.container)?;
        let tty = self.tty && self.stdin && terminal::is_input();
        if self.tty && !tty && !self.quiet {
            eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
        }
        let wanted = (self.stdin, tty);
        let command = Some(self.command.as_slice());
        let socket = remote_command::connect(session, pod, &container, wanted, command).await?;
        let raw = if tty { Some(Raw::new()?) } else { None };
        let result = remote_command::talk(socket, remote_command::Ends::own(self.stdin, tty)).await;
        drop(raw);
        let code = remote_command::exit_code(&result?)?;
        if code != 0 && !self.quiet {
            eprintln!("command terminated with exit code {code}");
        }
        Ok(code)
    }
}
