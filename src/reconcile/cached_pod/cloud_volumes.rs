//! The volumes in a pod's spec that are [translated](csi_migration) for a CSI driver.

use k8s_openapi::api::core::v1::Volume;

use crate::object::csi_migration::{self, INLINE_VOLUMES_MAX, Plugin};
use crate::object::raw_json::{items, members};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CloudVolume {
    pub(crate) driver: String,
    pub(crate) handle: String,
    /// The item of `spec.volumes`, which takes several kilobytes once it is decoded.
    pub(crate) json: Box<str>,
}

impl CloudVolume {
    /// Reads the text of `spec.volumes`. It leaves out the volumes that the node will refuse.
    pub(super) fn read_all(volumes: &[u8], namespace: &str) -> Box<[Self]> {
        items(volumes)
            .filter(|volume| members(volume).any(|(key, _)| Plugin::of_field(key).is_some()))
            .take(INLINE_VOLUMES_MAX)
            .filter_map(|volume| Self::read(volume, namespace))
            .collect()
    }

    fn read(json: &[u8], namespace: &str) -> Option<Self> {
        let json = str::from_utf8(json).ok()?;
        let volume = serde_json::from_slice(json.as_bytes()).ok()?;
        let source = csi_migration::inline(&volume, namespace)?.ok()?.source;

        Some(Self { driver: source.driver, handle: source.volume_handle, json: json.into() })
    }

    pub(crate) fn decode(&self) -> Option<Volume> {
        serde_json::from_slice(self.json.as_bytes()).ok()
    }
}
