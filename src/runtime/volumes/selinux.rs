//! Labels a pod's files on a host with SELinux, where containers may open only files of one type.
//!
//! Docker relabels only the mounts of its older `Binds` syntax, which cannot express every path.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use anyhow::Result;
use k8s_openapi::api::core::v1 as core;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::record::{MountRecord, VolumeBackend};
use super::system::run_on_blocking_thread;
use super::{Volumes, tree};
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::engine::Mount;
use crate::runtime::pod::model::PodModel;
use crate::stdx::os::selinux;

const ATTRIBUTE: &str = "security.selinux";

/// Labels the volumes and files that a container is about to get. A failure is only logged, because the
/// engine may not confine its containers.
pub(in crate::runtime) async fn relabel(
    kubelet: &Kubelet,
    model: &PodModel,
    volumes: &Volumes,
    mounts: &[Mount],
) {
    if !selinux::is_enabled() {
        return;
    }

    let declared = model.spec().volumes.iter().flatten();
    let owned = declared.filter(|volume| is_relabelled(kubelet, model, volume));
    let mut paths: Vec<PathBuf> =
        owned.filter_map(|volume| volumes.get(&volume.name)).cloned().collect();
    let anonymous = kubelet.volumes.records.get(model.pod.uid(), super::stack::anonymous::VOLUME);
    paths.extend(anonymous.and_then(|record| record.state.path));
    paths.extend(generated_files(&kubelet.config.pod_dir(model.pod.uid()), mounts));

    for path in paths {
        let root = path.clone();
        let label = format!("{}\0", selinux::SHARED_LABEL);
        let labelled =
            run_on_blocking_thread(move || set_on_tree(&root, ATTRIBUTE, label.as_bytes())).await;

        // Some file systems, such as NFS, have one label for all files, and refuse the first change.
        if let Err(error) = labelled
            && error.downcast_ref::<Errno>() != Some(&Errno::NOTSUP)
        {
            tracing::warn!(path = %path.display(), "failed to set the SELinux label: {error:#}");
        }
    }
}

/// As upstream, the host's own files keep their labels.
fn is_relabelled(kubelet: &Kubelet, model: &PodModel, volume: &core::Volume) -> bool {
    match kubelet.volumes.records.get(model.pod.uid(), &volume.name) {
        Some(record) => is_mount_relabelled(&record),
        None => volume.host_path.is_none(),
    }
}

fn is_mount_relabelled(record: &MountRecord) -> bool {
    match (&record.source, &record.state.flex) {
        _ if record.block => false,
        (_, Some(flex)) => flex.is_relabelled && !record.read_only,
        (VolumeBackend::Csi(_), _) => !record.read_only,
        (source, _) => source.has_managed_files(),
    }
}

/// Returns the files that the node has written for a container, such as its `/etc/hosts`. A subPath is in the
/// pod's directory too, but may be a file of the host.
fn generated_files(pod_dir: &Path, mounts: &[Mount]) -> Vec<PathBuf> {
    let sources = mounts.iter().map(|mount| PathBuf::from(&mount.source));
    let own = sources.filter(|source| source.starts_with(pod_dir));
    let volume_dirs = [pod_dir.join("volumes"), pod_dir.join("volume-subpaths")];

    own.filter(|source| !volume_dirs.iter().any(|dir| source.starts_with(dir))).collect()
}

/// Sets an extended attribute on a file or a directory tree, unless its root has it. The root comes last, so
/// an interrupted walk is repeated, and files that are created later inherit the label.
fn set_on_tree(root: &Path, name: &str, value: &[u8]) -> Result<()> {
    let mut current = [0_u8; 256];
    let length = rustix::fs::getxattr(root, name, &mut current[..]).unwrap_or(0);
    if current[..length] == *value {
        return Ok(());
    }

    if !root.is_dir() {
        return Ok(rustix::fs::setxattr(root, name, value, XattrFlags::empty())?);
    }
    tree::walk_post_order(root, &mut |file, _| {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok(rustix::fs::setxattr(path, name, value, XattrFlags::empty())?)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Unlike the real attribute, this one needs no privilege.
    const LABEL: &str = "user.label";

    fn has_label(path: &Path) -> bool {
        rustix::fs::getxattr(path, LABEL, &mut [0_u8; 8][..]).is_ok()
    }

    #[test]
    fn a_tree_is_labelled_once() {
        let root = tempfile::tempdir().unwrap();
        let early = root.path().join("dir/early");
        let late = root.path().join("late");
        fs::create_dir(root.path().join("dir")).unwrap();
        fs::write(&early, "").unwrap();

        set_on_tree(root.path(), LABEL, b"a").unwrap();
        assert!(has_label(root.path()) && has_label(&early));

        fs::write(&late, "").unwrap();
        set_on_tree(root.path(), LABEL, b"a").unwrap();
        assert!(!has_label(&late));
        set_on_tree(&late, LABEL, b"a").unwrap();
        assert!(has_label(&late));
    }

    #[test]
    fn a_csi_volume_is_relabelled_if_it_is_a_writable_file_system() {
        let record = serde_json::json!({
            "pod": "p", "volume": "v", "name": "n", "block": false, "read_only": false,
            "source": {"csi": {"driver": "d", "volumeHandle": "h"}},
            "options": [], "access_modes": [], "capacity": 0, "state": {},
        });
        let record: MountRecord = serde_json::from_value(record).unwrap();

        assert!(is_mount_relabelled(&record));
        assert!(!is_mount_relabelled(&MountRecord { read_only: true, ..record.clone() }));
        assert!(!is_mount_relabelled(&MountRecord { block: true, ..record }));
    }

    #[test]
    fn neither_a_host_path_nor_its_sub_path_counts_as_a_generated_file() {
        let sources = ["/pod/etc-hosts", "/etc", "/pod/volume-subpaths/v/c/0", "/pod/volumes/x/v"];
        let mounts = sources.map(|source| Mount { source: source.to_owned(), ..Mount::default() });

        assert_eq!(generated_files(Path::new("/pod"), &mounts), [Path::new("/pod/etc-hosts")]);
    }
}
