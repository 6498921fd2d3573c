//! Mounts `iscsi` and `fc` volumes: disks of a storage area network.
//!
//! [`iscsi`] and [`fibre_channel`] find a volume's SCSI disks, one for each path to it. [`scsi`] picks the
//! device to use, and removes the disks after the last pod. All state is read from the kernel.

mod fibre_channel;
mod iscsi;
mod scsi;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::record::{MountRecord, SanSource};
use super::system::{self, run_on_blocking_thread};
use super::{attachment, builtin, data_guard};
use crate::runtime::Kubelet;

/// Connects to the disk and mounts it on `target`. Returns the path for containers.
pub(super) async fn mount(
    kubelet: &Kubelet,
    record: &mut MountRecord,
    source: &SanSource,
    target: PathBuf,
) -> Result<PathBuf> {
    // After a restart of the kubelet, a mounted volume needs neither a master nor its storage.
    if record.state.path.is_some() && system::is_mounted(&target).await? {
        return Ok(target);
    }

    let is_read_only = is_device_read_only(record, source);
    let others = kubelet.volumes.records.others_sharing_volume(record);
    let mut users = others.iter().filter(|other| other.state.staged);
    ensure!(
        record.block || users.all(|other| is_device_read_only(other, source) == is_read_only),
        "a disk cannot be mounted both read-only and writable on one node"
    );

    // As upstream, nothing keeps an inline volume to one node, because it has no access mode.
    if record.claim.is_some() {
        attachment::take(kubelet, record, &source.id()).await?;
    }

    record.state.staged = true;
    kubelet.volumes.records.put(&kubelet.config, record).await?;

    let device = match source {
        SanSource::Iscsi(source) => iscsi::connect(kubelet, source).await?,
        SanSource::FibreChannel(source) => fibre_channel::connect(source).await?,
    };
    if record.block {
        return Ok(device);
    }

    let to_record = data_guard::check_disk(kubelet, record, &device).await?;
    let options = builtin::mount_options(record, is_read_only.then_some("ro"));
    builtin::mount_device(record, &device, source.fs_type(), &target, &options).await?;

    if let Some(volume) = to_record {
        let written = data_guard::write_record(kubelet, &volume).await;
        written.context("cannot record the volume's use in its PersistentVolume")?;
    }
    Ok(target)
}

/// A disk that other nodes may read must not be written at all. On any other, only the container's mount is
/// read-only, so that readers and writers can share it.
fn is_device_read_only(record: &MountRecord, source: &SanSource) -> bool {
    let is_shared = record.access_modes.iter().any(|mode| mode.ends_with("Many"));
    let is_only_for_readers = record.access_modes == ["ReadOnlyMany"];

    is_only_for_readers
        || (record.read_only && (is_shared || record.claim.is_none() || source.is_read_only()))
}

/// Unmounts the disk, and disconnects from it unless another pod uses it.
pub(super) async fn unmount(
    kubelet: &Kubelet,
    record: &MountRecord,
    source: &SanSource,
) -> Result<()> {
    system::unmount(&kubelet.config.data_dir.join(record.target())).await?;

    let others = kubelet.volumes.records.others_sharing_volume(record);
    if !record.state.staged || others.iter().any(|other| other.state.staged) {
        return Ok(());
    }

    match source.clone() {
        SanSource::Iscsi(source) => iscsi::disconnect(kubelet, &source).await,
        SanSource::FibreChannel(source) => {
            let disks = run_on_blocking_thread(move || Ok(fibre_channel::disks(&source))).await?;
            scsi::remove(disks).await
        }
    }
}
