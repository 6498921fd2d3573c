//! The commands with which an administrator gives up copies of a volume.
//!
//! Each command changes an annotation of the PersistentVolume, and the leader acts on that annotation. The
//! users of a namespace cannot edit PersistentVolumes, so they cannot destroy backups or hide their loss.

use clap::Args;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use super::request::parse_claim;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::prompt;
use crate::client::{Client, PatchKind, WriteOptions};
use crate::model::storage::{claim_uid, volume_name};
use crate::model::volume_copies::{DISCARD_BRANCHES, EXPECTED_BACKUPS, recorded_lineage};
use crate::model::volume_operations::{BACKUPS_PRESENT, claim_condition};
use crate::object::Value;
use crate::reconcile::{Object, ObjectKey, get};

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("there is no bound PVC {0}: see `clusterd ctl get pvc -A`")]
    NoVolume(ObjectKey),
    #[error("PVC {0} has no other branch to discard: see `clusterd ctl volume ls -o wide`")]
    NoBranch(ObjectKey),
    #[error("nothing was discarded: pass --yes to erase the other branch's copies for good")]
    NotConfirmed,
}

#[derive(Args, Debug)]
pub(super) struct DiscardBranch {
    /// Name of the PersistentVolumeClaim
    #[arg(value_parser = parse_claim)]
    claim: String,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

impl DiscardBranch {
    pub(super) async fn run(&self, client: &dyn Client, namespace: &str) -> anyhow::Result<i32> {
        let key = ObjectKey::new(namespace, &self.claim);
        let BoundPvc { volume, .. } = BoundPvc::read(client, &key).await?;
        let lineage = recorded_lineage(&volume).unwrap_or_default();
        if lineage.branches.iter().all(|branch| branch.is_discarded) {
            return Err(Error::NoBranch(key).into());
        }

        if !lineage.companions.is_empty() {
            notice!(
                "Warning: the pod also uses {}. Once this PVC's other branch is gone, the pod cannot be \
                 restored from that branch, so run this command for those PVCs too.",
                lineage.companions.join(", ")
            );
        }

        let question = format!(
            "This erases the copies of PVC {key} that `volume ls -o wide` marks as OtherBranch. Type \"yes\" \
             to go on:"
        );
        let is_confirmed =
            self.yes || (prompt::can_ask() && prompt::ask(&question).await? == "yes");
        if !is_confirmed {
            return Err(Error::NotConfirmed.into());
        }

        annotate(client, &volume, json!({DISCARD_BRANCHES: lineage.generation.id})).await?;
        output::print(&format!(
            "{key}: the cluster will erase the other branch's retained data, and its backups once the \
             running branch has a new backup\n"
        ))?;
        Ok(0)
    }
}

#[derive(Args, Debug)]
pub(super) struct Acknowledge {
    /// Name of the PersistentVolumeClaim
    #[arg(value_parser = parse_claim)]
    claim: String,
}

impl Acknowledge {
    pub(super) async fn run(&self, client: &dyn Client, namespace: &str) -> anyhow::Result<i32> {
        let key = ObjectKey::new(namespace, &self.claim);
        let BoundPvc { claim, volume } = BoundPvc::read(client, &key).await?;
        if claim_condition(&claim, BACKUPS_PRESENT).is_none() {
            output::print(&format!("{key}: no backup is reported as missing\n"))?;
            return Ok(0);
        }

        annotate(client, &volume, json!({EXPECTED_BACKUPS: null})).await?;
        output::print(&format!("{key}: the missing backups are no longer expected\n"))?;
        Ok(0)
    }
}

struct BoundPvc {
    claim: PersistentVolumeClaim,
    volume: PersistentVolume,
}

impl BoundPvc {
    async fn read(client: &dyn Client, key: &ObjectKey) -> anyhow::Result<Self> {
        let unbound = || Error::NoVolume(key.clone());
        let claim = get::<PersistentVolumeClaim>(client, &key.namespace, &key.name).await?;
        let claim = claim.filter(|claim| !volume_name(claim).is_empty()).ok_or_else(unbound)?;

        // A PVC can name any volume, so only the volume's own reference proves the binding.
        let volume = get::<PersistentVolume>(client, "", volume_name(&claim)).await?;
        let volume =
            volume.filter(|volume| claim_uid(volume) == claim.uid()).ok_or_else(unbound)?;
        Ok(Self { claim, volume })
    }
}

async fn annotate(
    client: &dyn Client,
    volume: &PersistentVolume,
    annotations: Value,
) -> anyhow::Result<()> {
    let patch = json!({"metadata": {"uid": volume.uid(), "annotations": annotations}});
    client.patch(&volume.target(), PatchKind::Merge, patch, &WriteOptions::default()).await?;
    Ok(())
}
