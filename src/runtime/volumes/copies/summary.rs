//! Tells `ctl volume import`, which writes to the storage disk itself, what it must leave free there.

use super::space;
use crate::model::new_volume::StorageDisk;
use crate::runtime::Kubelet;

/// Describes the storage disk. Returns `None` if the disk has failed.
pub(in crate::runtime) fn storage_disk(kubelet: &Kubelet) -> Option<StorageDisk> {
    let reserve = space::reserve(kubelet).ok()?;
    Some(StorageDisk { directory: kubelet.volumes.storage_dir.clone(), reserve })
}
