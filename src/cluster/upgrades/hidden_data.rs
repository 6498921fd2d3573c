//! Keeps a rollback from silently hiding data on PVCs.
//!
//! Up to release 0.3.0, Docker covers an image's `VOLUME` with an empty directory even below the mount of a
//! PVC. A database that this release has put there would start empty at its next restart. Up to release
//! 0.4.0, the same holds for the anonymous volumes of a stack.

use std::fs;
use std::path::Path;

use futures::future::join_all;

use super::preflight::{CONCURRENT_CALLS_MAX, list_names};
use super::protocol::ReportRequest;
use super::remote::Hosts;
use super::state::Upgrade;
use crate::model::local_path::ANONYMOUS_VOLUMES_MARKS;
use crate::model::local_path::DECLARED_VOLUMES_MARKS;
use crate::object::Status;

/// Returns this host's pods that have such data, also if they are stopped. Does blocking I/O.
pub(super) fn pods_in(data_dir: &Path) -> Vec<String> {
    let marks = fs::read_dir(data_dir.join("node").join(DECLARED_VOLUMES_MARKS))
        .into_iter()
        .flatten()
        .flatten();
    marks.filter_map(|mark| fs::read_to_string(mark.path()).ok()).collect()
}

/// The same for the anonymous volumes of stacks, as long as their PVCs exist.
pub(super) fn stack_pods_in(data_dir: &Path) -> Vec<String> {
    let marks = fs::read_dir(data_dir.join("node").join(ANONYMOUS_VOLUMES_MARKS));
    let marks = marks.into_iter().flatten().flatten();
    let present = marks.filter(|mark| data_dir.join("storage").join(mark.file_name()).exists());
    present.filter_map(|mark| fs::read_to_string(mark.path()).ok()).collect()
}

/// Fails if undoing `upgrade` would hide data. A host that does not answer is passed over, because it may be
/// the reason for the rollback.
pub(super) async fn check(cluster: &Hosts, upgrade: &Upgrade) -> Result<(), Status> {
    let mut hosts = Vec::from_iter(
        upgrade.hosts.iter().filter_map(|host| Some((host, &host.old.as_ref()?.description))),
    );
    hosts.retain(|(_, old)| !old.mounts_declared_volumes || !old.keeps_anonymous_volumes);

    let request = ReportRequest::default();
    let mut declared = Vec::new();
    let mut anonymous = Vec::new();
    for batch in hosts.chunks(CONCURRENT_CALLS_MAX) {
        let reports = join_all(batch.iter().map(|(host, _)| cluster.report(host, &request))).await;
        for ((_, old), report) in batch.iter().zip(reports) {
            let Ok(report) = report else { continue };
            declared.extend(
                report
                    .pods_with_declared_volumes
                    .into_iter()
                    .filter(|_| !old.mounts_declared_volumes),
            );
            anonymous.extend(report.pods_with_anonymous_volumes);
        }
    }

    refuse_if_any(
        declared,
        "Their images declare a VOLUME below the mount of a PVC. Mount that directory of the PVC there too, \
         with subPath. If the PVCs are gone, or to go on anyway",
    )?;
    refuse_if_any(
        anonymous,
        "Their anonymous volumes are in the PVCs anonymous.SERVICE, which that release does not mount. The \
         data stays in them. To go on anyway",
    )
}

fn refuse_if_any(mut pods: Vec<String>, advice: &str) -> Result<(), Status> {
    if pods.is_empty() {
        return Ok(());
    }

    pods.sort_unstable();
    pods.dedup();
    let message = format!(
        "nothing was changed, because the earlier release would hide data of these pods at their next \
         start: {}. {advice}, pass --allow-hidden-data",
        list_names(&pods)
    );
    Err(Status::failure(409, "Conflict", message))
}
