//! `ctl stack`: deploys, lists, rolls back and removes Compose projects, and runs commands in them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{ArgAction, Args, Subcommand};

use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::cli::ctl::stack::control::{Restart, Start, Stop};
use crate::cli::ctl::stack::copy::{Copy, Switches};
use crate::cli::ctl::stack::cp::Cp;
use crate::cli::ctl::stack::deploy::Deploy;
use crate::cli::ctl::stack::exec::Exec;
use crate::cli::ctl::stack::export::Export;
use crate::cli::ctl::stack::git::{Approve, Git};
use crate::cli::ctl::stack::listing::Ps;
use crate::cli::ctl::stack::logs::LogOptions;
use crate::cli::ctl::stack::name::{self, Operands};
use crate::cli::ctl::stack::objects::{self, parse_name};
use crate::cli::ctl::stack::project::ProjectFlags;
use crate::cli::ctl::stack::restore::Restore;
use crate::cli::ctl::stack::rollback::RollBack;
use crate::cli::ctl::stack::run::Run;
use crate::cli::ctl::stack::update::Update;
use crate::cli::ctl::stack::variables::Env;
use crate::cli::ctl::stack::{listing, remove};
use crate::stdx::encoding::duration;

/// Arguments of `ctl stack`.
#[derive(Args, Debug)]
pub(crate) struct Stack {
    #[command(subcommand)]
    action: Action,
}

/// The flags of a command, after the name of its stack.
#[derive(Args, Debug)]
struct Named<T: Args> {
    /// Name of the stack [default: the stack that was deployed from this folder]
    name: Option<String>,
    #[command(flatten)]
    flags: T,
}

/// The flags of a command that takes the name of its stack, and services.
#[derive(Args, Debug)]
struct ForServices<T: Args> {
    /// Name of the stack, which may be left out in the folder that it was deployed from
    name: Option<String>,
    /// Only these services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    flags: T,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create or update a stack from Compose files, and wait until it runs
    #[command(visible_alias = "up")]
    Deploy(Box<ForServices<Deploy>>),
    /// Print the manifests of a stack; with its name, no cluster is contacted
    Config(Named<Config>),
    /// Run a command once, in a new container with the settings of a service
    Run(Box<Run>),
    /// Run a command in a running container of a service
    Exec(Exec),
    /// Make a staging copy of a stack: the same revision on a copy of its data, cut off from the outside
    Copy(Copy),
    /// Turn on the outgoing connections or the schedules of a staging copy
    Allow(Switches),
    /// Turn off the outgoing connections or the schedules of a staging copy
    Deny(Switches),
    /// List the stacks of all namespaces, or of the one given with --namespace
    #[command(visible_alias = "list")]
    Ls,
    #[command(flatten)]
    OnStack(OnStack),
}

#[derive(Args, Debug)]
struct Config {
    #[command(flatten)]
    project: ProjectFlags,
    /// What to print: the manifests, or the merged and interpolated Compose file
    #[arg(long, short, default_value = "manifests", value_parser = ["manifests", "compose"])]
    output: String,
}

/// The commands for a stack that exists.
#[derive(Debug, Subcommand)]
enum OnStack {
    /// List the pods of a stack
    Ps(ForServices<Ps>),
    /// Stop a stack's services, and keep their containers
    Stop(ForServices<Stop>),
    /// Start the stopped services of a stack, and their dependencies
    Start(ForServices<Start>),
    /// Restart the containers of a stack's services in place
    Restart(ForServices<Restart>),
    /// Print the logs of a stack's services
    Logs(ForServices<LogOptions>),
    /// Copy files between this machine and the containers of a service
    Cp(Cp),
    /// List or change the variables of a stack; a change is deployed
    Env(Named<Env>),
    /// Deploy the new images of a stack's tags; a database gets a new major version only if it is named
    Update(ForServices<Update>),
    /// List a stack's revisions: who submitted each, what it changed, and how it ended
    History(Named<NoFlags>),
    /// Restore an earlier revision of a stack, with its images, configs and secrets
    Rollback(Named<RollBack>),
    /// Show the Git branch that a stack follows, print its webhook, or stop following it
    Git(Named<Git>),
    /// Approve the commit that waits because it adds access to the host
    Approve(Named<Approve>),
    /// Bring back a stack's revision and all its data from the backups, in a way that can be undone
    Restore(Named<Restore>),
    /// Write a folder in which `docker compose up` runs the stack with its data; run it as root on its node
    Export(Named<Export>),
    /// Remove a stack, except for its volumes and its namespace
    #[command(visible_aliases = ["remove", "down"])]
    Rm(Named<Remove>),
}

#[derive(Args, Debug)]
struct NoFlags {}

#[derive(Args, Debug)]
struct Remove {
    /// Also delete the stack's volumes and their data
    #[arg(long)]
    volumes: bool,
    /// Maximum time to wait for the pods to end; 0 does not wait
    #[arg(long, default_value = "5m", value_parser = duration::parse_flag)]
    timeout: Duration,
    /// Refused, because it deletes data in Compose, and logs API requests in the other commands
    #[arg(short = 'v', hide = true)]
    is_ambiguous: bool,
    /// Log API requests
    // This replaces the flag that all commands have, whose -v is taken here.
    #[arg(long, action = ArgAction::Count)]
    verbose: u8,
}

/// The words of a command that are no flags, and what they may be.
struct Words {
    all: Vec<String>,
    operands: Operands,
}

impl<T: Args> Named<T> {
    fn words(&self) -> Words {
        Words { all: Vec::from_iter(self.name.clone()), operands: Operands::None }
    }

    /// Takes out the first word if no stack can have that name, so that it is the command's operand.
    fn take_operand(&mut self) -> Option<String> {
        self.name.take_if(|word| parse_name(word).is_err())
    }
}

impl<T: Args> ForServices<T> {
    fn words(&self, operands: Operands) -> Words {
        Words { all: self.name.iter().chain(&self.services).cloned().collect(), operands }
    }
}

impl Stack {
    pub(crate) async fn run(self, global: &GlobalFlags) -> Result<i32> {
        match self.action {
            Action::Deploy(command) => Box::pin(deploy(*command, global)).await?,
            Action::Config(command) => print_config(command, global).await?,
            Action::Run(command) => return Box::pin(command.run(global)).await,
            Action::Exec(command) => return Box::pin(command.run(global)).await,
            Action::Copy(command) => Box::pin(command.run(global)).await?,
            Action::Allow(command) => command.set(global, true).await?,
            Action::Deny(command) => command.set(global, false).await?,
            Action::Ls => listing::print_stacks(global).await?,
            Action::OnStack(action) => Box::pin(action.run(global)).await?,
        }
        Ok(0)
    }
}

async fn deploy(command: ForServices<Deploy>, global: &GlobalFlags) -> Result<()> {
    // The folder's files do not matter to a stack that follows Git.
    let follows_git = command.flags.follows_git();
    ensure!(!follows_git || command.name.is_some(), "--git needs the name of the stack");
    let Words { all, operands } =
        command.words(if follows_git { Operands::None } else { Operands::Project });
    let mut deploy = command.flags;
    let session = &objects::open_session(global)?;
    let chosen = name::choose_for_project(global, session, &all, operands, &deploy.project).await?;

    let global = &chosen.flags(global);
    deploy.project.name = chosen.name;
    deploy.services = chosen.operands;
    deploy.run(global, session).await
}

async fn print_config(command: Named<Config>, global: &GlobalFlags) -> Result<()> {
    let Config { mut project, output } = command.flags;
    let chosen = name::choose_for_files(global, command.name.as_deref(), &project).await?;

    project.name.clone_from(&chosen.name);
    project.print(&chosen.flags(global), output == "compose")
}

impl OnStack {
    fn words(&mut self) -> Result<Words> {
        Ok(match self {
            Self::History(command) => command.words(),
            Self::Ps(command) => command.words(Operands::ServicesToRead),
            Self::Stop(command) => command.words(Operands::Services),
            Self::Start(command) => command.words(Operands::Services),
            Self::Restart(command) => command.words(Operands::Services),
            Self::Update(command) => command.words(Operands::Services),
            Self::Logs(command) => command.words(Operands::ServicesToRead),
            Self::Cp(command) => Words { all: command.name().to_vec(), operands: Operands::None },
            Self::Env(command) => {
                if command.flags.variable.is_none() {
                    command.flags.variable = command.take_operand();
                    let is_edit =
                        command.flags.set_from.is_some() || !command.flags.unset.is_empty();
                    ensure!(
                        !is_edit || command.flags.variable.is_none(),
                        "give either a variable to print, or --set-from and --unset"
                    );
                }
                command.words()
            }
            Self::Export(command) => {
                if command.flags.folder.is_none() {
                    command.flags.folder = command.take_operand().map(PathBuf::from);
                }
                command.words()
            }
            Self::Rollback(command) => command.words(),
            Self::Git(command) => command.words(),
            Self::Approve(command) => command.words(),
            Self::Restore(command) => command.words(),
            Self::Rm(command) => {
                ensure!(
                    !command.flags.is_ambiguous,
                    "in place of -v, write --volumes to delete the stack's data, or --verbose"
                );
                Words { operands: Operands::Project, ..command.words() }
            }
        })
    }

    async fn run(mut self, global: &GlobalFlags) -> Result<()> {
        let global = &match &mut self {
            Self::Logs(command) => command.flags.read_short_flag(global).await?,
            _ => global.clone(),
        };

        let Words { all, operands } = self.words()?;
        let session = &match self {
            Self::Logs(_) | Self::Cp(_) => Session::open(global)?,
            _ => objects::open_session(global)?,
        };
        let chosen = name::choose(global, session, &all, operands).await?;
        let stack = &objects::Stack { session, name: &chosen.name, namespace: &chosen.namespace };
        let services = &chosen.operands;

        match self {
            Self::Ps(command) => command.flags.run(stack, services).await,
            Self::Stop(command) => command.flags.run(stack, services).await,
            Self::Start(command) => command.flags.run(stack, services).await,
            Self::Restart(command) => command.flags.run(stack, services).await,
            Self::Update(command) => Box::pin(command.flags.run(stack, services)).await,
            Self::Logs(command) => command.flags.print(stack, services).await,
            Self::Cp(command) => Box::pin(command.run(stack)).await,
            Self::Env(command) => command.flags.run(stack).await,
            Self::History(_) => listing::print_history(stack).await,
            Self::Rollback(command) => command.flags.run(stack).await,
            Self::Git(command) => Box::pin(command.flags.run(stack)).await,
            Self::Approve(command) => Box::pin(command.flags.run(stack)).await,
            Self::Restore(command) => Box::pin(command.flags.run(stack)).await,
            Self::Export(command) => Box::pin(command.flags.run(stack)).await,
            Self::Rm(Named { flags, .. }) => {
                ensure!(
                    services.is_empty(),
                    "`rm` removes a whole stack; to remove a service, take it out of the file and \
                     run `deploy --prune`"
                );
                remove::run(stack, flags.volumes, flags.timeout).await
            }
        }
    }
}
