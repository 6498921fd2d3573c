//! The kubelet: runs the pods bound to this node on a container engine and reports their status.
//!
//! | module | purpose |
//! |---|---|
//! | [`kubelet`] | the private `Kubelet`: a [`Host`], flags and managers; the sync loop that feeds workers |
//! | [`worker`] | one worker per pod: plans and runs operations, probes and hooks; reports status |
//! | [`pod`] | pod admission, and the translation of a pod spec into container specs |
//! | [`engine`] | the container engine trait, with Docker and fake implementations |
//! | `engine::docker` | what differs between Docker versions: incomplete images, queued pulls |
//! | [`images`] | image pulls, imports and garbage collection; the embedded images |
//! | `images::shared` | pushed images and `--embedded-registry`, which nodes exchange through a master |
//! | [`volumes`], `csi` | the volume manager, with iSCSI, Fibre Channel and FlexVolume; CSI drivers |
//! | `volumes::copies` | the node's side of backups, moves and standbys; `volume_worker` runs their jobs |
//! | `volumes::data_guard` | keeps containers from starting on a volume whose data is missing |
//! | `credentials` | pod certificates and trust bundles for projected volumes |
//! | `cgroups`, `eviction` | the pod cgroup hierarchy; eviction under resource pressure |
//! | `static_pods`, `devices` | pods from manifest files; device plugins and the drivers of claims (`dra`) |
//! | `git_service` | polls, loads and builds the repositories that stacks follow |
//! | `shutdown` | graceful node shutdown |
//! | [`node`] | the Node object and its Lease, log files for collectors, host cleanup |
//! | [`server`] | the kubelet API: logs, exec, attach, port-forward |
//! | [`stats`] | resource usage and metrics |
//! | `options` | the kubelet's flags |
//!
//! No essential state lives only in memory. Container [`labels`] record the pod and attempt, so a
//! restarted process adopts running containers.

pub(crate) mod cgroups;
mod config;
mod credentials;
pub(crate) mod csi;
pub(crate) mod devices;
pub mod engine;
mod engine_outage;
pub(crate) mod eviction;
mod git_service;
mod grpc;
mod hook_output;
mod host;
mod host_paths;
mod huge_pages;
pub mod images;
pub mod kubelet;
pub mod labels;
pub mod node;
pub(crate) mod options;
pub mod pod;
pub mod server;
pub(crate) mod shutdown;
mod spans;
mod stack_service;
pub(crate) mod static_pods;
pub mod stats;
pub(crate) mod volumes;
pub(crate) mod worker;

#[cfg(test)]
mod tests;

pub use config::{Machine, NodeConfig};
pub use host::Host;
pub(crate) use host::SharedHost;
pub use kubelet::Node;
pub(in crate::runtime) use kubelet::{Kubelet, SharedKubelet};
pub(in crate::runtime) use spans::{orphan_span, pod_span};
