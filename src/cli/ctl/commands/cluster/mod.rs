//! `ctl cluster`: joins, lists and removes the members of a federation.

mod account;
mod join;
mod remove;

use std::time::Duration;

use clap::{Args, Subcommand};

use super::get::Get;
use crate::cli::ctl::output::custom::Output;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::client::Target;
use crate::object::Gvr;
use crate::object::federation::{CLUSTERS, GROUP, SECRET_NAMESPACE};
use crate::object::status::Result;

/// How often a command checks whether what it waits for has happened.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `ctl cluster`.
#[derive(Args, Clone, Debug)]
pub struct Cluster {
    #[command(subcommand)]
    action: ClusterSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ClusterSubcommand {
    /// Make another Kubernetes cluster a member of this one, or renew a member's credential
    Join(join::Join),
    /// List the clusters with their health, version, capacity and labels
    #[command(visible_alias = "ls")]
    List {
        /// Output format, as for `get`
        #[arg(long, short = 'o', value_name = "FORMAT")]
        output: Option<Output>,
    },
    /// Remove a member and revoke the hub's access to it; its workloads keep running
    #[command(visible_alias = "rm")]
    Remove(remove::Remove),
}

impl Cluster {
    pub async fn run(&self, hub: &Session) -> anyhow::Result<i32> {
        match &self.action {
            ClusterSubcommand::Join(join) => join.run(hub).await.map(|()| 0),
            ClusterSubcommand::Remove(remove) => remove.run(hub).await.map(|()| 0),
            ClusterSubcommand::List { output } => {
                let type_name = format!("{CLUSTERS}.{GROUP}");
                if hub.kinds().await?.iter().all(|it| it.gvr.group_resource() != type_name) {
                    notice!("No cluster has joined; see `clusterd ctl cluster join --help`");
                    return Ok(0);
                }
                Get::with_labels(type_name, output.clone().unwrap_or_default()).run(hub).await
            }
        }
    }
}

fn secret_target(name: &str) -> Target {
    Target::object(&Gvr::new("", "v1", "secrets"), SECRET_NAMESPACE, name)
}

/// Returns the UID of `kube-system`, which identifies a cluster.
async fn cluster_id(session: &Session) -> Result<String> {
    let target = Target::object(&Gvr::new("", "v1", "namespaces"), "", SECRET_NAMESPACE);
    Ok(crate::object::meta::uid(&session.get(&target).await?).to_owned())
}
