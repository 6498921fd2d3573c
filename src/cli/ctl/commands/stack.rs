//! `ctl stack`: deploys, lists, rolls back and removes Compose projects.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::cli::ctl::stack::deploy::{Deploy, RollBack};
use crate::cli::ctl::stack::export::Export;
use crate::cli::ctl::stack::logs::LogOptions;
use crate::cli::ctl::stack::objects::{self, namespace_of, parse_name};
use crate::cli::ctl::stack::project::ProjectFlags;
use crate::cli::ctl::stack::restore::Restore;
use crate::cli::ctl::stack::variables::Env;
use crate::cli::ctl::stack::{listing, remove};
use crate::stdx::encoding::duration;

/// Arguments of `ctl stack`.
#[derive(Args, Debug)]
pub(crate) struct Stack {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create or update a stack from Compose files, and wait until it runs
    #[command(visible_alias = "up")]
    Deploy(Deploy),
    /// Print the manifests of a stack, without contacting a cluster
    Config {
        #[command(flatten)]
        project: ProjectFlags,
        /// What to print: the manifests, or the merged and interpolated Compose file
        #[arg(long, short, default_value = "manifests", value_parser = ["manifests", "compose"])]
        output: String,
    },
    /// List the stacks of all namespaces, or of the one given with --namespace
    #[command(visible_alias = "list")]
    Ls,
    #[command(flatten)]
    OnStack(OnStack),
}

/// The commands for a stack that exists.
#[derive(Debug, Subcommand)]
enum OnStack {
    /// List the pods of a stack
    Ps {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Print the logs of a stack's services
    Logs {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
        #[command(flatten)]
        options: LogOptions,
    },
    /// List or change the variables of a stack; a change is deployed
    Env(Env),
    /// List a stack's revisions: who submitted each, what it changed, and how it ended
    History {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Restore an earlier revision of a stack, with its images, configs and secrets
    Rollback(RollBack),
    /// Bring back a stack's revision and all its data from the backups, in a way that can be undone
    Restore(Restore),
    /// Write a folder in which `docker compose up` runs the stack with its data; run it as root on its node
    Export(Export),
    /// Remove a stack, except for its volumes and its namespace
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
        /// Also delete the stack's volumes and their data
        #[arg(long)]
        volumes: bool,
        /// Maximum time to wait for the pods to end; 0 does not wait
        #[arg(long, default_value = "5m", value_parser = duration::parse_flag)]
        timeout: Duration,
    },
}

impl Stack {
    pub(crate) async fn run(&self, global: &GlobalFlags) -> Result<i32> {
        match &self.action {
            Action::Deploy(deploy) => Box::pin(deploy.run(global)).await?,
            Action::Config { project, output } => project.print(global, output == "compose")?,
            Action::Ls => listing::print_stacks(global).await?,
            Action::OnStack(action) => Box::pin(action.run(global)).await?,
        }
        Ok(0)
    }
}

impl OnStack {
    async fn run(&self, global: &GlobalFlags) -> Result<()> {
        let name = match self {
            Self::Ps { name }
            | Self::Logs { name, .. }
            | Self::History { name }
            | Self::Rm { name, .. } => name,
            Self::Env(env) => &env.name,
            Self::Rollback(rollback) => &rollback.name,
            Self::Restore(restore) => &restore.name,
            Self::Export(export) => &export.name,
        };
        let session = &Session::open(global)?;
        let stack = &objects::Stack { session, name, namespace: &namespace_of(global, name) };

        match self {
            Self::Ps { .. } => listing::print_pods(stack).await,
            Self::Logs { options, .. } => options.print(stack).await,
            Self::Env(env) => env.run(stack).await,
            Self::History { .. } => listing::print_history(stack).await,
            Self::Rollback(rollback) => rollback.run(stack).await,
            Self::Restore(restore) => Box::pin(restore.run(stack)).await,
            Self::Export(export) => Box::pin(export.run(stack)).await,
            Self::Rm { volumes, timeout, .. } => remove::run(stack, *volumes, *timeout).await,
        }
    }
}
