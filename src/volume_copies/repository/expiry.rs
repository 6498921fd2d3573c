//! Asks the planner which backups have expired.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::volume_copies::recorded_lineage;
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::volume_copies::error::Result;
use crate::volume_copies::planner::copy::DataCopy;
use crate::volume_copies::planner::retention::Retention;
use crate::volume_copies::state::State;
use crate::volume_copies::{records, survey};
use crate::volume_worker::job::Backup;

/// Returns the full IDs of the expired backups. `hidden` are those that have expired before, and so are in
/// the repository but not in the catalog.
pub(super) async fn expired(
    state: &State,
    retention: &Retention,
    hidden: &[Backup],
) -> Result<Vec<String>> {
    // Until then, every volume seems to be deleted.
    state.caches.volumes.synced().await;
    state.caches.claims.synced().await;
    state.caches.nodes.synced().await;

    // A new leader learns of a fork from the nodes. The backups expire in the next round.
    if survey::check_complete(state).is_err() {
        return Ok(Vec::new());
    }

    let now = state.clock.now();
    let mut handles = state.catalog.handles_in_repository();
    handles.extend(hidden.iter().map(|backup| backup.origin.handle.clone()));
    handles.retain(|handle| state.volume_with_handle(handle).is_none());

    // A claim that was brought back has a new volume, and its past is not that of a deleted claim.
    let volumes = state.caches.volumes.list("");
    let lineages = volumes.iter().filter_map(|volume| recorded_lineage(volume));
    let past: BTreeSet<_> = lineages.flat_map(|it| it.generation.earlier_volumes).collect();
    let (revived, mut deleted): (BTreeMap<_, _>, BTreeMap<_, _>) =
        handles.into_iter().map(|handle| (handle, now)).partition(|it| past.contains(&it.0));

    // By a clock that may be wrong, every volume counts as deleted just now.
    if retention.expires_deleted() && state.clock.is_settled() {
        records::date_deletions(state, &mut deleted).await?;
    }
    deleted.extend(revived);

    let mut by_namespace = BTreeMap::new();
    for namespace in state.catalog.namespaces() {
        let copies = state.catalog.copies(&namespace, &|_| true);
        by_namespace.insert(namespace, copies);
    }
    for backup in hidden {
        by_namespace
            .entry(backup.origin.namespace.clone())
            .or_default()
            .push(DataCopy::backup(backup));
    }

    let mut ids = Vec::new();
    for (namespace, copies) in by_namespace {
        let planner = survey::planner(state, copies, &[]);
        let claims = state.caches.claims.list(&namespace);
        let mut local: Vec<_> =
            claims.iter().filter_map(|claim| state.cached_volume(&claim.key())).collect();

        // A node of release 0.2.0 lists no live data, although its volumes get new backups.
        local.retain(|volume| {
            state.catalog.knows_lineage(volume.node()) || recorded_lineage(&volume.object).is_some()
        });

        for backup in planner.expired(retention, &survey::facts_of_all(state, &local), &deleted) {
            tracing::debug!(namespace, claim = backup.origin.claim, %backup, "a backup has expired");
            ids.extend(backup.backup_id().map(str::to_owned));
        }
    }
    Ok(ids)
}
