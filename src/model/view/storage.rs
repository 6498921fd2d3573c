//! The views of PVCs, PersistentVolumes and StorageClasses.

use serde::Deserialize;

use super::common::Present;
use super::nodes::NodeSelector;
use crate::object::Value;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PvcView {
    pub spec: PvcSpec,
    pub status: PvcStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PvcSpec {
    pub volume_name: String,
    pub storage_class_name: String,
    pub volume_mode: String,
    pub access_modes: Vec<String>,
    pub resources: PvcResources,
    /// A label selector, as `Selector::from_label_selector` takes it. It is null if absent.
    pub selector: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PvcResources {
    pub requests: Capacity,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Capacity {
    pub storage: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PvcStatus {
    pub capacity: Capacity,
    pub access_modes: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeView {
    pub spec: VolumeSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeSpec {
    pub storage_class_name: String,
    pub volume_mode: String,
    pub access_modes: Vec<String>,
    pub capacity: Capacity,
    pub claim_ref: PvcReference,
    pub host_path: Option<Present>,
    pub node_affinity: Option<VolumeAffinity>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PvcReference {
    pub namespace: String,
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeAffinity {
    pub required: Option<NodeSelector>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StorageClassView {
    pub provisioner: String,
    pub volume_binding_mode: String,
}
