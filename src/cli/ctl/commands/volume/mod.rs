//! `ctl volume`: backs up, restores and moves the data of local-path PVCs, and imports Docker volumes.

mod decisions;
mod list;
mod password;
mod questions;
mod request;
mod restore;
#[cfg(test)]
mod tests;
mod verify;

use clap::{Args, Subcommand};

use self::request::{RequestFlags, parse_claim};
use crate::cli::ctl::output;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::stack::import::Import;
use crate::cli::ctl::volumes::operations::Operations;
use crate::model::volume_operations::{OperationKind, OperationSpec};

/// Arguments of `ctl volume`.
#[derive(Args, Debug)]
pub(crate) struct Volume {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    InCluster(Action),
    /// Copy a Docker volume or a directory of this host into a new PVC
    Import(Import),
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Back up a PVC now, together with the other PVCs of its pods
    Backup {
        /// Name of the PersistentVolumeClaim
        #[arg(value_parser = parse_claim, required_unless_present = "all")]
        claim: Option<String>,
        /// Back up all PVCs of the namespace that have not opted out, such as those of a stack
        #[arg(long, conflicts_with = "claim")]
        all: bool,
        #[command(flatten)]
        flags: RequestFlags,
    },
    /// List the backups, the standbys, and all data on the nodes that no PVC uses
    #[command(visible_alias = "list")]
    Ls(list::List),
    /// Restore a PVC from a backup; this restarts its pods and retains the replaced data for a while
    Restore(restore::Restore),
    /// Test that the newest backup of a PVC can be restored, without touching its live data
    Verify(verify::Verify),
    /// Bring back a deleted PVC from the retained data on its node
    Undelete(restore::Undelete),
    /// Move a PVC to another node, with its pods and their other local-path PVCs
    Move {
        #[command(flatten)]
        request: PvcRequest,
        /// Node that gets the data
        #[arg(long, value_name = "NODE")]
        node: String,
    },
    /// Switch a pod's PVCs to their standbys when a node or disk is lost. The writes since the standbys' last
    /// update are lost
    Failover {
        #[command(flatten)]
        request: PvcRequest,
        /// Fail over even if the volume's node still has the data or does not answer, or if the pods do not
        /// fit on the standby's node
        #[arg(long)]
        force: bool,
    },
    /// After a rollback has forked a volume's history, erase the copies that are not on the running branch
    DiscardBranch(decisions::DiscardBranch),
    /// Stop reporting the backups of a PVC that are missing from the repository
    Acknowledge(decisions::Acknowledge),
    /// Print the generated password of the backup repository
    Password,
}

#[derive(Args, Debug)]
struct PvcRequest {
    /// Name of the PersistentVolumeClaim
    #[arg(value_parser = parse_claim)]
    claim: String,
    #[command(flatten)]
    flags: RequestFlags,
}

impl PvcRequest {
    fn spec(&self, kind: OperationKind) -> OperationSpec {
        OperationSpec { kind, claim: self.claim.clone(), ..Default::default() }
    }
}

impl Volume {
    pub(crate) async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.command {
            Command::InCluster(action) => {
                let operations = Operations::new(&session.http);
                operations.run_command(action.run(&operations, &session.namespace)).await
            }
            Command::Import(import) => import.run(session).await,
        }
    }
}

impl Action {
    async fn run(&self, operations: &Operations<'_>, namespace: &str) -> anyhow::Result<i32> {
        match self {
            Self::Backup { claim, all, flags } => {
                let spec = OperationSpec {
                    kind: OperationKind::Backup,
                    claim: claim.clone().unwrap_or_default(),
                    all_claims: *all,
                    ..OperationSpec::default()
                };
                flags.submit(operations, namespace, &spec).await
            }
            Self::Ls(list) => list.run(operations.client, namespace).await,
            Self::Restore(restore) => restore.run(operations, namespace).await,
            Self::Verify(verify) => verify.run(operations.client, namespace).await,
            Self::Undelete(undelete) => undelete.run(operations, namespace).await,
            Self::Move { request, node } => {
                let mut spec = request.spec(OperationKind::Move);
                spec.node = Some(node.clone());
                request.flags.submit(operations, namespace, &spec).await
            }
            Self::Failover { request, force } => {
                let spec = OperationSpec { force: *force, ..request.spec(OperationKind::Failover) };
                request.flags.submit(operations, namespace, &spec).await
            }
            Self::DiscardBranch(discard) => discard.run(operations.client, namespace).await,
            Self::Acknowledge(acknowledge) => acknowledge.run(operations.client, namespace).await,
            Self::Password => {
                let password = password::read(operations.client).await?;
                output::print(&format!("{password}\n"))?;
                Ok(0)
            }
        }
    }
}
