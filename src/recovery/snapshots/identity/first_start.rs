//! Records a cluster's identity, and after a restore withdraws what was true only of the original.
//!
//! The last write marks the work as done, so it is repeated after a crash, and never after that write. It
//! goes to the store directly, because no webhook can run yet.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use tracing::Instrument as _;

use super::{KEY, Lookout, is_settled, record_in, replace};
use crate::api::masters::files::former_clusters;
use crate::api::object_store::encode;
use crate::api::storage;
use crate::model::cluster_identity::{Addresses, Record, Sighting};
use crate::model::floating::{ASSIGNMENTS_ANNOTATION, REPORT_ANNOTATION};
use crate::model::local_path::DRIVER;
use crate::model::stack::schedule;
use crate::model::volume_copies::UNVERIFIED;
use crate::object::{Value, drain, meta};
use crate::store::{Compare, KeyRange, Keyspace, Op, Store, Txn};

/// The annotation of a CronJob that stays suspended until the take-over.
const HELD: [&str; 3] = ["metadata", "annotations", "clusterd.io/suspended-until-take-over"];
/// The name of the CronJobs in the store's keys.
const CRON_JOBS: &str = "cronjobs.batch";
const DEPLOYMENTS: &str = "deployments.apps";
const DRAINS: &str = "nodedrains.node.clusterd.io";
/// Why the scheduled services of stacks are suspended.
const UNTIL_TAKE_OVER: &str = "until the take-over";

/// Records the cluster's identity, and removes what a restored cluster must not inherit. It does nothing if
/// it has succeeded since the last restore. Only the leader may call it. `old_names` are the masters' names
/// from before a restore into `data`.
pub(crate) async fn settle(
    lookout: &Lookout,
    data: &Path,
    old_names: &[String],
) -> anyhow::Result<()> {
    let store = &lookout.store;
    let view = store.view(Keyspace::Internal);
    if is_settled(&view) {
        return Ok(());
    }

    // An earlier release leaves only files as signs of a restore.
    let mut record = record_in(&view, store.cluster_id());
    if view.get(KEY.as_bytes()).is_none() && !old_names.is_empty() {
        record.identity.ancestors.extend(former_clusters(data)?);
    }
    if record.addresses == Addresses::All {
        let ips = old_names.iter().filter_map(|name| name.parse().ok());
        let urls = ips.map(|ip| format!("https://{}", SocketAddr::new(ip, lookout.port)));
        record.original_masters.extend(urls);
    }

    if record.identity.is_copy() {
        let span = tracing::info_span!("first start", cluster = %record.identity.id);
        detach_from_original(lookout, &mut record).instrument(span).await?;
    }
    replace(store, &view, &record).await?;
    Ok(())
}

async fn detach_from_original(lookout: &Lookout, record: &mut Record) -> anyhow::Result<()> {
    let store = &lookout.store;
    edit_all(store, "persistentvolumes", mark_unverified).await?;
    tracing::info!("this cluster is restored: its local volumes have to be verified");
    edit_all(store, DRAINS, drain::cancel_after_restore).await?;

    let mut sighting = Sighting::Nothing;
    if record.addresses != Addresses::None {
        sighting = lookout.look(record).await;
    }
    // A cluster that an earlier release has restored may be serving by now, so a stray host must not count.
    if record.addresses == Addresses::All && sighting != Sighting::WithLeader {
        return Ok(());
    }
    record.addresses = record.addresses.after(sighting, BTreeSet::new());

    // These list the original's masters. Our node would open tunnels to them, perhaps under the name of one
    // of their nodes, and our pods and kubeconfig would use their API. A controller creates both again.
    let slice = storage::key("endpointslices", "discovery.k8s.io", "default", "kubernetes");
    let endpoints = storage::key("endpoints", "", "default", "kubernetes");
    let txn = Txn::new(Keyspace::Kubernetes).then(Op::delete(slice)).then(Op::delete(endpoints));
    store.txn(txn).await?;

    if record.addresses == Addresses::None {
        edit_all(store, "nodes", withdraw_candidacy).await?;
    }
    if record.identity.is_rehearsal || sighting == Sighting::WithLeader {
        edit_all(store, "nodes", forget_host).await?;
    }
    // Without a running original, this may be a real recovery, in which the jobs must go on.
    if sighting == Sighting::WithLeader {
        edit_all(store, CRON_JOBS, hold_cron_job).await?;
        edit_all(store, DEPLOYMENTS, |workload| schedule::suspend(workload, UNTIL_TAKE_OVER))
            .await?;
    }
    tracing::info!(original = ?sighting, addresses = ?record.addresses, "prepared the restored cluster");
    Ok(())
}

/// Suspends a CronJob, since the original is running it too, and with the same credentials.
fn hold_cron_job(cron_job: &mut Value) {
    if cron_job["spec"]["suspend"] != true {
        meta::set(cron_job, &["spec", "suspend"], true);
        meta::set(cron_job, &HELD, "true");
    }
}

fn release_cron_job(cron_job: &mut Value) {
    if meta::remove(cron_job, &HELD).is_some() {
        meta::set(cron_job, &["spec", "suspend"], false);
    }
}

/// Resumes the CronJobs and the scheduled services that the first start has suspended.
pub(super) async fn release_cron_jobs(store: &Store) -> anyhow::Result<()> {
    edit_all(store, DEPLOYMENTS, |workload| schedule::resume(workload, UNTIL_TAKE_OVER)).await?;
    edit_all(store, CRON_JOBS, release_cron_job).await
}

fn mark_unverified(volume: &mut Value) {
    if volume["spec"]["csi"]["driver"] == DRIVER && volume["spec"]["claimRef"].is_object() {
        meta::set(volume, &["metadata", "annotations", UNVERIFIED], "true");
    }
}

fn withdraw_candidacy(node: &mut Value) {
    for annotation in [ASSIGNMENTS_ANNOTATION, REPORT_ANNOTATION] {
        meta::remove(node, &["metadata", "annotations", annotation]);
    }
}

/// Removes a Node's addresses, so that no route leads to the original's pods. A host that joins this cluster
/// reports its addresses again.
fn forget_host(node: &mut Value) {
    meta::remove(node, &["status", "addresses"]);
}

async fn edit_all(store: &Store, resource: &str, edit: fn(&mut Value)) -> anyhow::Result<()> {
    let range = KeyRange::prefix(storage::prefix(resource, ""));
    let mut pending: Vec<_> = store.view(Keyspace::Kubernetes).range(&range, None).collect();

    while let Some(entry) = pending.pop() {
        let old: Value = serde_json::from_slice(&entry.value)?;
        let mut new = old.clone();
        edit(&mut new);
        if new == old {
            continue;
        }

        let (value, slot) = encode(&new);
        let txn = Txn::new(Keyspace::Kubernetes)
            .when(Compare::ModRevision { key: entry.key.clone(), equals: entry.mod_revision })
            .then(Op::Put { key: entry.key.clone(), value, slot, expires_at_ms: None });
        let conflicts = store.txn(txn).await?.conflicts;
        pending.extend(conflicts.into_iter().filter_map(|(_, current)| current));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_take_over_resumes_only_the_cron_jobs_that_ran_before() {
        for was_suspended in [false, true] {
            let mut cron_job = json!({"metadata": {}, "spec": {"suspend": was_suspended}});

            hold_cron_job(&mut cron_job);
            assert_eq!(cron_job["spec"]["suspend"], true);

            release_cron_job(&mut cron_job);
            assert_eq!(cron_job["spec"]["suspend"], was_suspended);
        }
    }
}
