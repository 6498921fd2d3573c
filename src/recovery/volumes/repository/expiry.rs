//! Asks the planner which backups have expired.
//!
//! A volume counts as deleted only if the datastore has known it. After a rollback, the repository also has
//! backups of volumes that were created after the image was taken, and nobody has deleted those.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use crate::model::cluster_identity::Identity;
use crate::model::volume_copies::recorded_lineage;
use crate::model::volume_operations::Ownership;
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::recovery::volumes::catalog::IMAGES;
use crate::recovery::volumes::error::Result;
use crate::recovery::volumes::planner::copy::{DataCopy, short_id};
use crate::recovery::volumes::planner::facts::ownership;
use crate::recovery::volumes::planner::retention::Retention;
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::{records, survey};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::volume_worker::job::{Backup, Origin};

/// Returns the full IDs of the expired backups. `hidden` are those that have expired before, and so are in
/// the repository but not in the catalog. `report` is a failing job for as long as there are unknown volumes.
pub(super) async fn expired(
    state: &State,
    retention: &Retention,
    hidden: &[Backup],
    report: &mut Option<BackgroundJob>,
) -> Result<Vec<String>> {
    // Until then, every volume seems to be deleted.
    state.caches.volumes.synced().await;
    state.caches.claims.synced().await;
    state.caches.nodes.synced().await;

    // A new leader learns of a fork from the nodes. The backups expire in the next round.
    if survey::check_complete(state).is_err() {
        return Ok(Vec::new());
    }

    let mut by_namespace = BTreeMap::new();
    for namespace in state.catalog.namespaces() {
        let copies = state.catalog.copies(&namespace, &|_| true);
        by_namespace.insert(namespace, copies);
    }
    for backup in hidden.iter().filter(|backup| backup.origin.namespace != IMAGES) {
        by_namespace
            .entry(backup.origin.namespace.clone())
            .or_default()
            .push(DataCopy::backup(backup));
    }

    let deleted = deletions(state, retention, &by_namespace, report).await?;
    let mut ids = super::images::expired(state, hidden).await?;
    for (namespace, copies) in by_namespace {
        let planner = survey::planner(state, copies, &[]);
        let claims = state.caches.claims.list(&namespace);
        let local: Vec<_> =
            claims.iter().filter_map(|claim| state.cached_volume(&claim.key())).collect();

        for backup in planner.expired(retention, &survey::facts_of_all(state, &local), &deleted) {
            tracing::debug!(namespace, claim = backup.origin.claim, %backup, "a backup has expired");
            ids.extend(backup.backup_id().map(str::to_owned));
        }
    }
    Ok(ids)
}

/// Logs that an expired backup has been removed from the repository, and under which rule.
pub(super) fn log_removal(state: &State, backup: &Backup) {
    let Origin { namespace, claim, handle, .. } = &backup.origin;
    let reason = match state.volume_with_handle(handle) {
        _ if namespace == IMAGES => "its image has a newer backup, or was removed long ago",
        Some(_) => "no retention rule keeps it, or its branch was discarded",
        None => "its PVC was deleted, and the retention's deleted-days have passed",
    };

    let backup = short_id(&backup.id);
    tracing::info!(namespace, claim, backup, reason, "removed a volume backup");
}

/// Returns the handle of every volume that has backups but does not exist, with the time of its deletion. A
/// volume whose backups must stay counts as deleted just now.
async fn deletions(
    state: &State,
    retention: &Retention,
    by_namespace: &BTreeMap<String, Vec<DataCopy>>,
    report: &mut Option<BackgroundJob>,
) -> Result<BTreeMap<String, Timestamp>> {
    let backups: Vec<&DataCopy> =
        by_namespace.values().flatten().filter(|copy| copy.is_backup()).collect();
    let handles: BTreeSet<String> =
        backups.iter().map(|backup| backup.origin.handle.clone()).collect();
    let mut gone = handles.clone();
    gone.retain(|handle| state.volume_with_handle(handle).is_none());

    // A PVC that was brought back has a new volume, and its past is not that of a deleted PVC.
    let mut past = BTreeSet::new();
    for volume in state.caches.volumes.list("") {
        past.extend(
            recorded_lineage(&volume).into_iter().flat_map(|it| it.generation.earlier_volumes),
        );
    }

    let mut known = handles.clone();
    known.retain(|handle| !gone.contains(handle) || past.contains(handle));
    let known = records::remember_handles(state, known, Some(&handles)).await?;
    let unknown = unknown_volumes(&(state.identity)(), &backups, &known);
    report_unknown(&unknown, report);

    let now = state.clock.now();
    let (kept, mut deleted): (BTreeMap<_, _>, BTreeMap<_, _>) = gone
        .into_iter()
        .map(|handle| (handle, now))
        .partition(|it| past.contains(&it.0) || unknown.contains_key(&it.0));

    // By a clock that may be wrong, every volume counts as deleted just now.
    if retention.expires_deleted() && state.clock.is_settled() {
        records::date_deletions(state, &mut deleted).await?;
    }
    deleted.extend(kept);
    Ok(deleted)
}

/// Returns the names of the PVCs that this cluster has backed up and then forgotten, by their handles.
/// Release 0.3.0 recorded no handles, so its backups, which have no sequence number, prove nothing.
fn unknown_volumes(
    identity: &Identity,
    backups: &[&DataCopy],
    known: &BTreeSet<String>,
) -> BTreeMap<String, String> {
    let mut unknown = BTreeMap::new();
    for origin in backups.iter().map(|backup| &backup.origin) {
        let is_own = ownership(identity, origin) == Ownership::Own;
        if is_own && origin.sequence().is_some() && !known.contains(&origin.handle) {
            unknown.insert(origin.handle.clone(), format!("{}/{}", origin.namespace, origin.claim));
        }
    }

    unknown
}

fn report_unknown(unknown: &BTreeMap<String, String>, report: &mut Option<BackgroundJob>) {
    let Some((handle, claim)) = unknown.first_key_value() else {
        *report = None;
        return;
    };

    let job = BackgroundJob::with_target(JobKind::VOLUME_REPOSITORY, "unknown volumes");
    job.failed(format_args!(
        "the masters were set back to before the creation of {} of the volumes that have backups, \
         such as the PVC {claim}. Those backups do not expire. `clusterd ctl volume restore` \
         brings the PVC back. To treat it as deleted, add the key {handle} to the ConfigMap \
         kube-system/{}",
        unknown.len(),
        records::HANDLES
    ));
    *report = Some(job);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume_worker::lineage::Lineage;

    #[test]
    fn only_an_own_numbered_backup_of_an_unrecorded_volume_is_unknown() {
        let identity = Identity::default();
        let backup = |handle: &str, cluster: &str, sequence: Option<u64>| {
            let lineage = Lineage { cluster: cluster.to_owned(), sequence, ..Lineage::default() };
            let origin = Origin {
                handle: handle.to_owned(),
                lineage: Some(Box::new(lineage)),
                ..Origin::default()
            };
            DataCopy::backup(&Backup { origin, ..Backup::default() })
        };
        let backups = [
            backup("forgotten", &identity.id, Some(1)),
            backup("deleted", &identity.id, Some(1)),
            backup("of-0.3.0", &identity.id, None),
            backup("foreign", "other", Some(1)),
        ];

        let known = BTreeSet::from(["deleted".to_owned()]);
        let unknown = unknown_volumes(&identity, &backups.each_ref(), &known);
        assert_eq!(Vec::from_iter(unknown.into_keys()), ["forgotten"]);
    }
}
