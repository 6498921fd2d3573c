//! The subset of the device plugin API (v1beta1) that clusterd uses.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

/// The request of `Registration/Register`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RegisterRequest {
    #[prost(string, tag = "1")]
    pub version: String,
    /// The name of the plugin's socket, in the directory of the kubelet's socket.
    #[prost(string, tag = "2")]
    pub endpoint: String,
    #[prost(string, tag = "3")]
    pub resource_name: String,
}

/// The response of `GetDevicePluginOptions`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PluginOptions {
    #[prost(bool, tag = "1")]
    pub pre_start_required: bool,
    #[prost(bool, tag = "2")]
    pub get_preferred_allocation_available: bool,
}

/// A message in the stream of `ListAndWatch`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeviceList {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeviceHealth {
    #[prost(string, tag = "1")]
    pub id: String,
    /// The device's health: "Healthy" or "Unhealthy".
    #[prost(string, tag = "2")]
    pub health: String,
}

/// The devices of one container. Also the request of `PreStartContainer`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeviceIds {
    #[prost(string, repeated, tag = "1")]
    pub ids: Vec<String>,
}

/// The request of `Allocate`, and the response of `GetPreferredAllocation`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeviceIdsByContainer {
    #[prost(message, repeated, tag = "1")]
    pub containers: Vec<DeviceIds>,
}

/// The request of `GetPreferredAllocation`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PreferredAllocationRequest {
    #[prost(message, repeated, tag = "1")]
    pub containers: Vec<DeviceCandidates>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeviceCandidates {
    #[prost(string, repeated, tag = "1")]
    pub available: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub must_include: Vec<String>,
    #[prost(int32, tag = "3")]
    pub size: i32,
}

/// The response of `Allocate`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct AllocateResponse {
    #[prost(message, repeated, tag = "1")]
    pub containers: Vec<DeviceAccess>,
}

/// The environment variables, mounts and device nodes that a plugin allocates to a container. They are
/// stored in the checkpoint.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct DeviceAccess {
    #[prost(btree_map = "string, string", tag = "1")]
    pub env: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "2")]
    pub mounts: Vec<HostMount>,
    #[prost(message, repeated, tag = "3")]
    pub devices: Vec<DeviceNode>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "5")]
    pub cdi_devices: Vec<CdiDevice>,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct HostMount {
    #[prost(string, tag = "1")]
    pub container_path: String,
    #[prost(string, tag = "2")]
    pub host_path: String,
    #[prost(bool, tag = "3")]
    pub read_only: bool,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct DeviceNode {
    #[prost(string, tag = "1")]
    pub container_path: String,
    #[prost(string, tag = "2")]
    pub host_path: String,
    /// The device's cgroup permissions: any of "r" (read), "w" (write) and "m" (mknod).
    #[prost(string, tag = "3")]
    pub permissions: String,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct CdiDevice {
    #[prost(string, tag = "1")]
    pub name: String,
}
