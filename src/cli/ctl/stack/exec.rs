//! `stack exec`: runs a command in a container of a service, and exits with the command's code.

use anyhow::{Result, ensure};
use clap::Args;

use super::containers::{SessionRequest, instance};
use super::name::{self, Operands};
use super::objects::Stack;
use super::process::{self, ProcessFlags, parse_later_flags, service_and_command};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::cli::ctl::streaming::remote_command;
use crate::model::stack::{command, pods};
use crate::object::container_commands::{DETACH, PRIVILEGED, USER, WORKING_DIR};

#[derive(Args, Debug)]
#[command(override_usage = "clusterd ctl stack exec [OPTIONS] [NAME] SERVICE [--] COMMAND...")]
pub(crate) struct Exec {
    #[command(flatten)]
    process: ProcessFlags,
    /// The number of the service's container, counted from the oldest [default: one that is ready]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    index: Option<u32>,
    /// Give the command all capabilities
    #[arg(long)]
    privileged: bool,
    /// The stack's name, which may be left out in its folder; the service; and the command
    #[arg(required = true, trailing_var_arg = true, value_name = "WORD")]
    words: Vec<String>,
}

impl Exec {
    pub(crate) async fn run(mut self, global: &GlobalFlags) -> Result<i32> {
        let session = &Session::open(global)?;
        let chosen = name::choose(global, session, &self.words, Operands::Command).await?;
        let stack = &Stack { session, name: &chosen.name, namespace: &chosen.namespace };

        let later: Self = parse_later_flags("exec", &chosen.operands);
        self.process.merge(later.process);
        self.index = later.index.or(self.index);
        self.privileged |= later.privileged;

        let (service, words) = service_and_command(&later.words)?;
        ensure!(!words.is_empty(), "give a command to run in the service {service:?}");
        self.run_in(stack, service, words).await
    }

    async fn run_in(&self, stack: &Stack<'_>, service: &str, words: &[String]) -> Result<i32> {
        let streams = self.process.streams()?;
        let variables = &self.process.variables()?;

        let all = stack.pods_of_service(service).await?;
        let pod = instance(&all, service, self.index)?;
        ensure!(
            pods::is_running(pod),
            "the service {service:?} is not running; see `{}`",
            command("ps", stack.name, stack.namespace)
        );

        let mut options = Vec::new();
        options.extend(self.process.user.as_deref().map(|user| (USER, user)));
        options.extend(self.process.workdir.as_deref().map(|path| (WORKING_DIR, path)));
        options.extend(self.privileged.then_some((PRIVILEGED, "true")));
        options.extend(self.process.detach.then_some((DETACH, "true")));

        let request = SessionRequest { pod, streams, command: words, options, variables };
        let status = process::relay(stack.open(&request).await?, streams).await?;
        remote_command::exit_code(&status)
    }
}
