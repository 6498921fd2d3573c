//! Identifies the volumes that a node may use only while it has a VolumeAttachment for them.
//!
//! iSCSI, Fibre Channel and FlexVolume volumes have no CSI driver, but are named as if they had one, so that
//! the same controller keeps two nodes from writing to one disk.

use k8s_openapi::api::core::v1::{FCVolumeSource, ISCSIPersistentVolumeSource, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use sha2::{Digest, Sha256};

use super::local_path;
use crate::object::csi_migration;
use crate::stdx::ids;

const ISCSI_DRIVER: &str = "iscsi.clusterd.io";
const FIBRE_CHANNEL_DRIVER: &str = "fc.clusterd.io";
const FLEX_DRIVER: &str = "flex.clusterd.io";
const UNIQUE_NAME_PREFIX: &str = "kubernetes.io/csi/";

/// The storage behind a volume. Several PersistentVolumes may name the same.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct VolumeId {
    pub(crate) driver: String,
    pub(crate) handle: String,
}

impl VolumeId {
    pub(crate) fn new(driver: &str, handle: &str) -> Self {
        Self { driver: driver.to_owned(), handle: handle.to_owned() }
    }

    /// Returns `None` for a type of volume that is never attached.
    pub(crate) fn of(volume: &PersistentVolume) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        if let Some(source) = spec.csi.as_ref().filter(|it| it.driver != local_path::DRIVER) {
            return Some(Self::new(&source.driver, &source.volume_handle));
        }
        if let Some(migrated) = csi_migration::persistent(volume) {
            let source = migrated.ok()?.source;
            return Some(Self::new(&source.driver, &source.volume_handle));
        }
        if spec.flex_volume.is_some() {
            return volume.metadata.name.as_deref().map(Self::of_flex);
        }

        let iscsi = spec.iscsi.as_ref().map(Self::of_iscsi);
        iscsi.or_else(|| spec.fc.as_ref().map(Self::of_fibre_channel))
    }

    /// Returns the volume of an attachment that has no PersistentVolume.
    pub(crate) fn of_inline(attachment: &VolumeAttachment) -> Option<Self> {
        let source = attachment.spec.source.inline_volume_spec.as_ref()?.csi.as_ref()?;
        Some(Self::new(&source.driver, &source.volume_handle))
    }

    /// Only its driver knows the storage behind a FlexVolume, so the PersistentVolume's name stands for it.
    pub(crate) fn of_flex(volume_name: &str) -> Self {
        Self::new(FLEX_DRIVER, volume_name)
    }

    pub(crate) fn of_iscsi(source: &ISCSIPersistentVolumeSource) -> Self {
        let portal = source.target_portal.strip_suffix(":3260").unwrap_or(&source.target_portal);
        Self::new(ISCSI_DRIVER, &format!("{portal}:{}:{}", source.iqn, source.lun).to_lowercase())
    }

    pub(crate) fn of_fibre_channel(source: &FCVolumeSource) -> Self {
        let lun = source.lun.unwrap_or_default();
        let by_target = source.target_wwns.iter().flatten().map(|name| format!("{name}:{lun}"));
        let mut names: Vec<String> =
            source.wwids.iter().flatten().cloned().chain(by_target).collect();

        names.sort_unstable();
        Self::new(FIBRE_CHANNEL_DRIVER, &names.join(",").to_lowercase())
    }

    /// The inverse of [`Self::unique_name`].
    pub(crate) fn from_unique_name(name: &str) -> Option<Self> {
        let (driver, handle) = name.strip_prefix(UNIQUE_NAME_PREFIX)?.split_once('^')?;
        Some(Self::new(driver, handle))
    }

    /// Returns the volume's name in a Node's `volumesInUse` and `volumesAttached`.
    pub(crate) fn unique_name(&self) -> String {
        format!("{UNIQUE_NAME_PREFIX}{}^{}", self.driver, self.handle)
    }

    /// Returns the name of the volume's VolumeAttachment for `node`.
    pub(crate) fn attachment_name(&self, node: &str) -> String {
        let Self { driver, handle } = self;
        format!("csi-{}", ids::hex(&Sha256::digest(format!("{handle}{driver}{node}"))))
    }

    /// Whether the node connects to the storage itself, so that an attachment is only a permission.
    pub(crate) fn is_attached_by_node(&self) -> bool {
        [ISCSI_DRIVER, FIBRE_CHANNEL_DRIVER, FLEX_DRIVER].contains(&self.driver.as_str())
    }
}
