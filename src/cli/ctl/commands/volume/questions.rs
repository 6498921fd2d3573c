//! The questions that a restore asks at a terminal.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;

use crate::cli::ctl::prompt::ask;
use crate::cli::ctl::prompt::can_ask;
use crate::cli::ctl::volumes::{claims, objects};
use crate::client::Client;
use crate::model::stack::claims::is_host_path;
use crate::model::volume_operations::{
    BackupKind, OperationKind, OperationSpec, OperationStatus, VolumeBackup,
};
use crate::model::{predicates, storage};

#[derive(Debug, thiserror::Error)]
#[error("nothing was restored")]
struct Declined;

/// Asks which copy to restore when the operation could not decide, and returns that copy's ID.
pub(super) async fn which_copy(status: &OperationStatus) -> anyhow::Result<Option<String>> {
    let question = format!("{}\nType the ID to restore, or nothing to stop:", status.message);
    let answer = ask(&question).await?;

    Ok(Some(answer).filter(|answer| status.choices.contains(answer)))
}

/// Returns whether to restore the other PVCs of the pods that use this PVC too.
pub(super) async fn wants_all_claims(
    client: &dyn Client,
    namespace: &str,
    spec: &OperationSpec,
) -> anyhow::Result<bool> {
    let claim = &spec.claim;
    let mut others = Vec::from_iter(companions(client, namespace, spec).await);
    others.retain(|other| !is_host_path(other) && !is_host_path(claim));
    if others.is_empty() {
        return Ok(false);
    }
    anyhow::ensure!(
        can_ask(),
        "PVC {claim} is used together with {}, and restoring it alone can corrupt a database; pass \
         --all-claims to restore them together, or --only for just this one",
        others.join(", ")
    );

    let question = format!(
        "PVC {claim} is used together with {}. Restoring it alone can corrupt a database.\nType \"all\" to \
         restore them together, \"only\" for just this one, or nothing to stop:",
        others.join(", ")
    );
    match ask(&question).await?.as_str() {
        "all" => Ok(true),
        "only" => Ok(false),
        _ => Err(Declined.into()),
    }
}

/// Returns the other PVCs that are used together with the PVC to restore. A list that cannot be read counts
/// as empty, because a user may restore without the permission to list. The cluster still warns in that case.
async fn companions(
    client: &dyn Client,
    namespace: &str,
    spec: &OperationSpec,
) -> BTreeSet<String> {
    let claim = spec.claim.as_str();
    let copies = objects::list::<VolumeBackup>(client, namespace, "").await.unwrap_or_default();
    let mut copies: Vec<_> = copies.into_iter().map(|copy| copy.spec).collect();
    let local = claims::bound_claims(client, namespace).await.unwrap_or_default();

    let is_deleted = spec.backup.is_none()
        && local.iter().all(|key| key.name != claim)
        && copies.iter().any(|copy| copy.claim == claim && copy.kind == BackupKind::Deleted);
    let is_undelete = is_deleted || spec.kind == OperationKind::Undelete;
    copies.retain(|copy| match is_undelete {
        true => copy.kind == BackupKind::Deleted,
        false => matches!(copy.kind, BackupKind::Scheduled | BackupKind::Manual),
    });

    let newest = copies.iter().filter(|copy| copy.claim == claim).max_by_key(|copy| copy.time);
    let mut found: BTreeSet<_> = newest.into_iter().flat_map(|it| it.companions.clone()).collect();
    if is_undelete {
        // The last data of a deleted PVC goes with those that were not deleted.
        found.retain(|other| copies.iter().any(|copy| copy.claim == *other));
        return found;
    }

    for pod in objects::list::<Pod>(client, namespace, "").await.unwrap_or_default() {
        let mut used = storage::pod_claim_keys(&pod);
        if !predicates::is_terminal(&pod) && used.iter().any(|(key, _)| key.name == claim) {
            used.retain(|(key, is_ephemeral)| !is_ephemeral && local.contains(key));
            found.extend(used.into_iter().map(|(key, _)| key.name));
        }
    }

    found.remove(claim);
    found
}
