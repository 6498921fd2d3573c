//! The subset of the kubelet plugin registration and CSI v1 node service protobuf messages that clusterd
//! uses.
//!
//! Requests hold secrets and tokens: never log one.

use std::collections::BTreeMap;

use prost::Message;

// CSI node service capabilities (`NodeServiceCapability.RPC.Type`).
pub(crate) const STAGE_UNSTAGE_VOLUME: i32 = 1;
pub(crate) const GET_VOLUME_STATS: i32 = 2;
pub(crate) const EXPAND_VOLUME: i32 = 3;
pub(crate) const SINGLE_NODE_MULTI_WRITER: i32 = 5;
pub(crate) const VOLUME_MOUNT_GROUP: i32 = 6;

// The units of CSI volume usage (`VolumeUsage.Unit`).
pub(crate) const BYTES: i32 = 1;
pub(crate) const INODES: i32 = 2;

/// Values of `VolumeCapability::access_mode`.
pub(crate) enum AccessMode {
    SingleNodeWriter = 1,
    MultiNodeReaderOnly = 3,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

/// The response of `Registration/GetInfo`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

/// The request of `Registration/NotifyRegistrationStatus`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

/// The response of `NodeGetInfo`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeInfo {
    #[prost(string, tag = "1")]
    pub node_id: String,
    #[prost(int64, tag = "2")]
    pub max_volumes: i64,
    #[prost(message, optional, tag = "3")]
    pub topology: Option<Topology>,
}

/// The node's topology labels.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Topology {
    #[prost(btree_map = "string, string", tag = "1")]
    pub segments: BTreeMap<String, String>,
}

/// The response of `NodeGetCapabilities`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeCapabilitiesResponse {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<Capability>,
}

/// An optional capability of a CSI driver's node service.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Capability {
    #[prost(message, optional, tag = "1")]
    pub rpc: Option<EnumFieldMessage>,
}

/// A message with one enum field: a capability's type, or an access mode.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct EnumFieldMessage {
    #[prost(int32, tag = "1")]
    pub value: i32,
}

/// The access type and mode of a volume; either `block` or `mount` is set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub block: Option<()>,
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<EnumFieldMessage>,
}

/// Mount options of a filesystem volume.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MountVolume {
    #[prost(string, tag = "1")]
    pub fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
    #[prost(string, tag = "3")]
    pub volume_mount_group: String,
}

/// The request of `NodeStageVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeStageVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub staging_path: String,
    #[prost(message, optional, tag = "4")]
    pub capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub volume_context: BTreeMap<String, String>,
}

/// The request of `NodePublishVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub staging_path: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub read_only: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

/// The request of `NodeUnstageVolume`, `NodeUnpublishVolume` and `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumePathRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

/// The request of `NodeExpandVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeExpandVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
    #[prost(message, optional, tag = "3")]
    pub capacity: Option<CapacityRange>,
    #[prost(string, tag = "4")]
    pub staging_path: String,
    #[prost(message, optional, tag = "5")]
    pub capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub secrets: BTreeMap<String, String>,
}

/// The requested size of a volume expansion.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
}

/// The response of `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeStatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<VolumeUsage>,
}

/// A volume's usage, in bytes or inodes.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(int32, tag = "4")]
    pub unit: i32,
}
