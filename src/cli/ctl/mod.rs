//! `clusterd ctl`: the built-in, kubectl-compatible command-line client.
//!
//! It lets a host manage its cluster without installing kubectl. It knows little about specific kinds:
//! names come from discovery, columns from the server's Tables, and merging from the schema. Only commands
//! that inspect an object (`describe`, `rollout`, `set`, `expose` …) know the fields of some kinds.
//!
//! | module | purpose |
//! |---|---|
//! | `commands` | one module per subcommand |
//! | `apply` | applying a manifest, on the server or with a three-way merge |
//! | `compose` | loading Compose files |
//! | `session` | global flags, kubeconfig, cached discovery, paginated requests |
//! | `resource` | selecting, loading, watching and patching objects |
//! | `output` | `--output` formats and tables |
//! | `diagnosis` | requesting and printing the server's findings |
//! | `prometheus` | requests to the built-in monitoring |
//! | `stack` | converting and deploying Compose projects |
//! | `streaming` | remote command protocol and terminal handling |
//! | `images` | pushing images to the cluster |
//! | `migration` | checking and exporting the objects of a k3s cluster |
//! | `volumes` | starting and following operations on the data of volumes |
//! | `restore` | restoring a namespace from a snapshot and the copies of its volumes |
//! | `idle` | restoring and migrating workloads that an autoscaler has stopped |
//! | `clusters` | the Clusters of a federation |
//! | `errors` | kubectl-style error messages |
//! | `changes` | reading and printing who changed what |
//! | `prompt` | questions at a terminal |
//! | `names`, `temp_dir` | shared field paths; private files for editors and diff programs |
//!
//! A new command is a file in `commands/` and its line in `commands!`. Stacks exist only here: they become
//! ordinary objects, whose annotations `controllers::deployment::rollback` and `scheduler::rebalance` follow.
//! `migration` tries objects on a private API server (`api::trial`), and on the `preview` modules of the
//! ingress and the Helm controller.

mod apply;
mod changes;
mod clusters;
mod commands;
mod diagnosis;
mod errors;
mod idle;
mod images;
pub(crate) mod migration;
mod names;
mod output;
mod past_time;
mod prometheus;
mod prompt;
mod resource;
mod restore;
mod session;
mod stack;
mod streaming;
mod temp_dir;
pub(crate) mod volumes;

use std::time::Duration;

use clap::Args;

pub(crate) use self::stack::coverage;
use crate::stdx::encoding::duration;
use commands::{Command, dispatch};
pub(crate) use errors::EXIT_FAILURE;
use output::notice;
pub(crate) use session::GlobalFlags;
pub(crate) use temp_dir::TempDir;

/// Command-line arguments of `clusterd ctl`.
#[derive(Args, Debug)]
pub struct Ctl {
    #[command(flatten)]
    global: GlobalFlags,
    /// Send the requests through this federation hub to one of its members
    #[arg(long, global = true, value_name = "NAME")]
    cluster: Option<String>,
    /// Maximum time for each API response, and for `get --watch` [default: no limit]
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration::parse_flag)]
    request_timeout: Option<Duration>,
    #[command(subcommand)]
    command: Command,
}

impl Ctl {
    /// Returns the number of `-v` flags.
    pub(crate) fn verbosity(&self) -> u8 {
        self.global.verbose
    }
}

/// Runs the subcommand, prints any error, and returns the exit code.
pub(crate) async fn run(options: Ctl) -> anyhow::Result<i32> {
    let Ctl { mut global, cluster, request_timeout, command } = options;
    global.request_timeout = request_timeout.filter(|limit| !limit.is_zero());
    global.skips_unreadable_kubeconfig = true;

    let running = async {
        // In `config set-context`, the flag names an entry of the kubeconfig.
        if let Some(name) = cluster
            && !matches!(command, Command::Config(_))
        {
            global.select_cluster(name).await?;
        }
        dispatch(command, &global).await
    };

    match running.await {
        Ok(code) => Ok(code),
        Err(error) => {
            if let Some(text) = errors::format_error(&error) {
                notice!("{text}");
            }
            Ok(EXIT_FAILURE)
        }
    }
}
