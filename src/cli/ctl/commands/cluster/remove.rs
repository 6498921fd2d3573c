//! `ctl cluster remove`: deletes a Cluster, and then the hub's credential on both sides.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use serde_json::json;

use super::{POLL_INTERVAL, account, cluster_id, secret_target};
use crate::cli::ctl::clusters::cluster_target;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, PatchKind, WriteOptions, member};
use crate::model::view;
use crate::model::view::clusters::Cluster;
use crate::object::{Value, federation};
use crate::stdx::encoding::duration;

/// How long to try to reach the member, which may be gone for good.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `ctl cluster remove`.
#[derive(Args, Clone, Debug)]
pub(super) struct Remove {
    /// Name of the member
    name: String,
    /// Also delete the objects that the hub has propagated to the member
    #[arg(long)]
    delete_workloads: bool,
    /// How long to wait until the hub has released the member
    #[arg(long, default_value = "2m", value_parser = duration::parse_flag)]
    timeout: Duration,
}

impl Remove {
    pub(super) async fn run(&self, hub: &Session) -> anyhow::Result<()> {
        let name = &self.name;
        let target = cluster_target(name);
        let cluster = match hub.get(&target).await {
            Err(status) if status.is_not_found() => anyhow::bail!(
                "no cluster named {name:?} has joined; `clusterd ctl cluster list` shows them"
            ),
            other => other?,
        };
        anyhow::ensure!(
            !view::read::<Cluster>(&cluster).spec.hub,
            "cluster {name:?} is the hub; to run nothing on it, leave it out of the policies"
        );

        let account = account::name(&cluster_id(hub).await?);
        // Read first: the garbage collector deletes the Secret with its Cluster.
        let credential = secret_target(&federation::secret_name(name));
        let secret = match hub.get(&credential).await {
            Err(status) if status.is_not_found() => Value::Null,
            other => other?,
        };

        let patch = json!({"spec": {"deleteWorkloads": self.delete_workloads}});
        hub.http.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
        self.delete_cluster(hub).await?;

        if let Err(error) = revoke(&secret, &account).await {
            notice!(
                "Warning: the hub's access was not revoked ({error:#}). In the member, run: \
                 kubectl delete clusterrolebinding {account}"
            );
        }
        match hub.http.delete(&credential, &DeleteOptions::default()).await {
            Err(status) if !status.is_not_found() => Err(status.into()),
            _ => output::print(&format!("cluster/{name} removed\n")),
        }
    }

    /// Deletes the Cluster, and waits until the hub has dealt with the copies in it.
    async fn delete_cluster(&self, hub: &Session) -> anyhow::Result<()> {
        let target = cluster_target(&self.name);
        let deadline = tokio::time::Instant::now() + self.timeout;
        let advice = match self.delete_workloads {
            true => "if the member is unreachable, run this again without --delete-workloads",
            false => "run this again to finish",
        };

        let mut present = hub.http.delete(&target, &DeleteOptions::default()).await;
        loop {
            match present {
                Err(status) if status.is_not_found() => return Ok(()),
                Err(status) => return Err(status.into()),
                Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }

            present = hub.get(&target).await;
            anyhow::ensure!(
                present.is_err() || tokio::time::Instant::now() < deadline,
                "cluster {:?} is still being removed; {advice}",
                self.name
            );
        }
    }
}

/// Revokes the hub's account with its own token.
async fn revoke(secret: &Value, account: &str) -> anyhow::Result<()> {
    anyhow::ensure!(!secret.is_null(), "the hub has no credential for the member");
    let member = Session::new(&member::access(secret).map_err(anyhow::Error::msg)?, None, None)?;
    let revoked = tokio::time::timeout(REVOKE_TIMEOUT, account::revoke(&member.http, account));
    Ok(revoked.await.ok().context("the member did not respond")??)
}
