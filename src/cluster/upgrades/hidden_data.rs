//! Keeps a rollback to release 0.4.0 from silently hiding the anonymous volumes of stacks.
//!
//! That release does not mount the PVCs that hold them, so a database would start empty at its next restart.

use std::fs;
use std::path::Path;

use futures::future::join_all;

use super::preflight::{CONCURRENT_CALLS_MAX, list_names};
use super::protocol::ReportRequest;
use super::remote::Hosts;
use super::state::Upgrade;
use crate::model::local_path::ANONYMOUS_VOLUMES_MARKS;
use crate::object::Status;

/// Returns this host's pods that have such volumes, also if they are stopped. Does blocking I/O.
pub(super) fn pods_in(data_dir: &Path) -> Vec<String> {
    let marks = fs::read_dir(data_dir.join("node").join(ANONYMOUS_VOLUMES_MARKS));
    let marks = marks.into_iter().flatten().flatten();
    let present = marks.filter(|mark| data_dir.join("storage").join(mark.file_name()).exists());
    present.filter_map(|mark| fs::read_to_string(mark.path()).ok()).collect()
}

/// Fails if undoing `upgrade` would hide data. A host that does not answer is passed over, because it may be
/// the reason for the rollback.
pub(super) async fn check(cluster: &Hosts, upgrade: &Upgrade) -> Result<(), Status> {
    let hosts = Vec::from_iter(upgrade.hosts.iter().filter(|host| {
        host.old.as_ref().is_some_and(|old| !old.description.keeps_anonymous_volumes)
    }));

    let request = ReportRequest::default();
    let mut pods = Vec::new();
    for batch in hosts.chunks(CONCURRENT_CALLS_MAX) {
        let reports = join_all(batch.iter().map(|host| cluster.report(host, &request))).await;
        pods.extend(
            reports.into_iter().flatten().flat_map(|report| report.pods_with_anonymous_volumes),
        );
    }
    if pods.is_empty() {
        return Ok(());
    }

    pods.sort_unstable();
    pods.dedup();
    let message = format!(
        "nothing was changed, because the earlier release would hide data of these pods at their \
         next start: {}. Their anonymous volumes are in the PVCs anonymous.SERVICE, which that \
         release does not mount. The data stays in them. To go on anyway, pass \
         --allow-hidden-data",
        list_names(&pods)
    );
    Err(Status::failure(409, "Conflict", message))
}
