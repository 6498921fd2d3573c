//! Labels a pod's files on a host with SELinux, where containers may open only files of one type.
//!
//! Docker relabels only the mounts of its older `Binds` syntax, which cannot express every path. The label is
//! the one of its `z` option, without categories, because Docker picks those anew for each container.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::Result;
use k8s_openapi::api::core::v1 as core;
use rustix::fs::XattrFlags;

use super::system::run_on_blocking_thread;
use super::{Volumes, tree};
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::engine::Mount;
use crate::runtime::pod::model::PodModel;

const ATTRIBUTE: &str = "security.selinux";
const SHARED_LABEL: &[u8] = b"system_u:object_r:container_file_t:s0\0";

static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| Path::new("/sys/fs/selinux/enforce").exists());

/// Labels the volumes and files that a container is about to get. A failure is only logged, because the
/// engine may not confine its containers.
pub(in crate::runtime) async fn relabel(
    kubelet: &Kubelet,
    model: &PodModel,
    volumes: &Volumes,
    mounts: &[Mount],
) {
    if !*IS_ENABLED {
        return;
    }

    let declared = model.spec().volumes.iter().flatten();
    let owned = declared.filter(|volume| is_relabelled(kubelet, model, volume));
    let mut paths: Vec<PathBuf> =
        owned.filter_map(|volume| volumes.get(&volume.name)).cloned().collect();
    paths.extend(generated_files(&kubelet.config.pod_dir(model.pod.uid()), mounts));

    for path in paths {
        let root = path.clone();
        let labelled =
            run_on_blocking_thread(move || set_on_tree(&root, ATTRIBUTE, SHARED_LABEL)).await;
        if let Err(error) = labelled {
            tracing::warn!(path = %path.display(), "failed to set the SELinux label: {error:#}");
        }
    }
}

/// As upstream, the host's own files keep their labels. So do volumes of other systems.
fn is_relabelled(kubelet: &Kubelet, model: &PodModel, volume: &core::Volume) -> bool {
    match kubelet.volumes.records.get(model.pod.uid(), &volume.name) {
        Some(record) => match &record.state.flex {
            Some(flex) => flex.is_relabelled && !record.read_only,
            None => record.source.has_managed_files() && !record.block,
        },
        None => volume.host_path.is_none(),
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
    fn neither_a_host_path_nor_its_sub_path_counts_as_a_generated_file() {
        let sources = ["/pod/etc-hosts", "/etc", "/pod/volume-subpaths/v/c/0", "/pod/volumes/x/v"];
        let mounts = sources.map(|source| Mount { source: source.to_owned(), ..Mount::default() });

        assert_eq!(generated_files(Path::new("/pod"), &mounts), [Path::new("/pod/etc-hosts")]);
    }
}
