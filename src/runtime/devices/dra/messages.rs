//! The messages of the DRA plugin API and of its health API. The versions of each encode them alike.

use prost::Message;
use serde::{Deserialize, Serialize};

// The values of `DeviceHealth::health`. Any other means unknown.
pub(super) const HEALTHY: i32 = 1;
pub(super) const UNHEALTHY: i32 = 2;

/// The request of `NodePrepareResources` and `NodeUnprepareResources`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ClaimList {
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<ResourceClaimId>,
}

/// Identifies a ResourceClaim. It is stored in the checkpoint.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct ResourceClaimId {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub uid: String,
    #[prost(string, tag = "3")]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PrepareResponse {
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<PrepareEntry>,
}

/// An entry of a protobuf map.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PrepareEntry {
    #[prost(string, tag = "1")]
    pub uid: String,
    #[prost(message, required, tag = "2")]
    pub result: PrepareResult,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PrepareResult {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<PreparedDevice>,
    #[prost(string, tag = "2")]
    pub error: String,
}

/// A device that is ready for containers. It is stored in the checkpoint.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct PreparedDevice {
    /// The claim's requests that the device belongs to; all of them if empty.
    #[prost(string, repeated, tag = "1")]
    pub requests: Vec<String>,
    #[prost(string, tag = "2")]
    pub pool: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, repeated, tag = "4")]
    pub cdi_names: Vec<String>,
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct UnprepareResponse {
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<UnprepareEntry>,
}

/// An entry of a protobuf map.
#[derive(Clone, PartialEq, Message)]
pub(super) struct UnprepareEntry {
    #[prost(string, tag = "1")]
    pub uid: String,
    #[prost(message, required, tag = "2")]
    pub result: UnprepareResult,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct UnprepareResult {
    #[prost(string, tag = "1")]
    pub error: String,
}

/// A message in the stream of `NodeWatchResources`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct HealthList {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeviceHealth {
    #[prost(message, required, tag = "1")]
    pub device: DeviceId,
    #[prost(int32, tag = "2")]
    pub health: i32,
    #[prost(int64, tag = "4")]
    pub timeout_seconds: i64,
    #[prost(string, tag = "5")]
    pub message: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct DeviceId {
    #[prost(string, tag = "1")]
    pub pool: String,
    #[prost(string, tag = "2")]
    pub name: String,
}
