//! Tells which data a pod may change.

use super::system_paths::may_hold_data;
use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;

/// Whether two pods of one namespace and one node may write to the same files.
pub(crate) fn write_same_files(first: &Pod, second: &Pod) -> bool {
    let others = written_data(second);
    written_data(first)
        .iter()
        .any(|data| others.iter().any(|other| data.starts_with(other) || other.starts_with(data)))
}

/// Whether a pod has a writable mount of an application's data at, above or below a path of its host.
pub(crate) fn writes_to(pod: &Pod, path: &Path) -> bool {
    let overlaps = |data: &Path| data.starts_with(path) || path.starts_with(data);
    written_data(pod).into_iter().any(|data| may_hold_data(data) && overlaps(data))
}

/// Returns the host paths that a pod may write to, and the names of such PVCs as relative paths.
pub(crate) fn written_data(pod: &Pod) -> Vec<&Path> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let mounts =
        spec.containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());
    let written = BTreeSet::from_iter(
        mounts.filter(|mount| mount.read_only != Some(true)).map(|mount| &mount.name),
    );

    let volumes = spec.volumes.iter().flatten().filter(|volume| written.contains(&volume.name));
    let sources = volumes.filter_map(|volume| {
        let claim = volume.persistent_volume_claim.as_ref().map(|claim| &claim.claim_name);
        claim.or(volume.host_path.as_ref().map(|host| &host.path))
    });
    sources.filter(|source| !source.ends_with(".sock")).map(Path::new).collect()
}
