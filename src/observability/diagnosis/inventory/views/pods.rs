//! The view of a pod, and of the pod template in a workload.

use jiff::Timestamp;
use serde::Deserialize;

use super::common::{Named, NumberOrName, Present, Strings, timestamp};
use super::nodes::NodeSelector;

/// The view of a pod. The node's name, `hostNetwork`, `dnsPolicy`, the phase and the conditions are fields of
/// the item itself.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodView {
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub containers: Vec<ContainerSpec>,
    pub init_containers: Vec<ContainerSpec>,
    pub ephemeral_containers: Vec<ContainerSpec>,
    pub volumes: Vec<PodVolume>,
    pub restart_policy: String,
    pub termination_grace_period_seconds: i64,
    pub service_account_name: String,
    pub security_context: PodSecurityContext,
    pub runtime_class_name: String,
    pub enable_service_links: Option<bool>,
    pub hostname: String,
    pub subdomain: String,
    pub host_aliases: Vec<HostAlias>,
    pub scheduler_name: String,
    pub scheduling_gates: Vec<Named>,
    pub node_selector: Option<Strings>,
    pub affinity: Affinity,
}

impl PodSpec {
    /// Iterates over the init containers, and then the ordinary ones.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &ContainerSpec> {
        self.init_containers.iter().chain(&self.containers)
    }

    /// Returns the volume that a container mounts.
    pub(crate) fn volume_of(&self, mount: &VolumeMount) -> Option<&PodVolume> {
        self.volumes.iter().find(|volume| volume.name == mount.name)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSecurityContext {
    pub run_as_user: Option<i64>,
    pub fs_group: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HostAlias {
    pub hostnames: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Affinity {
    pub node_affinity: Option<NodeAffinity>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    pub required: Option<NodeSelector>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerSpec {
    pub name: String,
    pub image: String,
    pub image_pull_policy: String,
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub working_dir: String,
    pub env: Vec<Variable>,
    pub env_from: Vec<VariablesSource>,
    pub ports: Vec<ContainerPort>,
    pub volume_mounts: Vec<VolumeMount>,
    pub volume_devices: Vec<Named>,
    pub resources: Resources,
    pub restart_policy: String,
    pub security_context: SecurityContext,
    pub liveness_probe: Option<Box<Probe>>,
    pub readiness_probe: Option<Box<Probe>>,
    pub startup_probe: Option<Box<Probe>>,
}

/// An entry of `env`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Variable {
    pub name: String,
    pub value: String,
    pub value_from: ValueSource,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ValueSource {
    pub config_map_key_ref: Option<Box<KeyReference>>,
    pub secret_key_ref: Option<Box<KeyReference>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct KeyReference {
    pub name: String,
    pub key: String,
}

/// An entry of `envFrom`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VariablesSource {
    pub config_map_ref: Option<Named>,
    pub secret_ref: Option<Named>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerPort {
    pub name: String,
    pub container_port: u16,
    pub host_port: u16,
    #[serde(rename = "hostIP")]
    pub host_ip: String,
    pub protocol: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeMount {
    pub name: String,
    pub mount_path: String,
    pub sub_path: String,
    pub read_only: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Resources {
    pub limits: ResourceLimits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ResourceLimits {
    pub cpu: String,
    pub memory: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecurityContext {
    pub run_as_user: Option<i64>,
    pub privileged: bool,
    pub read_only_root_filesystem: bool,
    pub capabilities: Capabilities,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Capabilities {
    pub add: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Probe {
    pub http_get: Option<HttpProbe>,
    pub tcp_socket: Option<PortProbe>,
    pub grpc: Option<PortProbe>,
    pub initial_delay_seconds: i64,
    pub period_seconds: i64,
    pub failure_threshold: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HttpProbe {
    pub path: String,
    pub port: NumberOrName,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PortProbe {
    pub port: NumberOrName,
}

/// An entry of a pod's `volumes`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodVolume {
    pub name: String,
    pub persistent_volume_claim: Option<PvcSource>,
    pub config_map: Option<Box<ConfigMapSource>>,
    pub secret: Option<Box<SecretSource>>,
    pub projected: Option<ProjectedSource>,
    pub empty_dir: Option<Present>,
    pub ephemeral: Option<Present>,
    pub host_path: Option<Present>,
    pub nfs: Option<Present>,
    pub csi: Option<Present>,
    pub iscsi: Option<Box<SourceWithLogin>>,
    pub cephfs: Option<Box<SourceWithLogin>>,
    pub cinder: Option<Box<SourceWithLogin>>,
    pub flex_volume: Option<Box<SourceWithLogin>>,
    pub rbd: Option<Box<SourceWithLogin>>,
    #[serde(rename = "scaleIO")]
    pub scale_io: Option<Box<SourceWithLogin>>,
    pub storageos: Option<Box<SourceWithLogin>>,
}

impl PodVolume {
    /// Returns the name of the volume's PVC, if it has one.
    pub(crate) fn claim_name(&self) -> Option<&str> {
        Some(&self.persistent_volume_claim.as_ref()?.claim_name)
    }

    /// Returns the Secret with which the node logs in to the volume's server.
    pub(crate) fn login_secret(&self) -> Option<&Named> {
        let Self { iscsi, cephfs, cinder, flex_volume, rbd, scale_io, storageos, .. } = self;
        let sources = [iscsi, cephfs, cinder, flex_volume, rbd, scale_io, storageos];
        sources.into_iter().flatten().find_map(|source| source.secret_ref.as_ref())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PvcSource {
    pub claim_name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ConfigMapSource {
    pub name: String,
    pub items: Vec<ChosenFile>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecretSource {
    pub secret_name: String,
    pub items: Vec<ChosenFile>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ChosenFile {
    pub path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ProjectedSource {
    pub sources: Vec<Projection>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Projection {
    pub config_map: Option<Named>,
    pub secret: Option<Named>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SourceWithLogin {
    pub secret_ref: Option<Named>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub reason: String,
    pub message: String,
    pub nominated_node_name: String,
    #[serde(rename = "podIP")]
    pub pod_ip: String,
    #[serde(rename = "podIPs")]
    pub pod_ips: Vec<PodAddress>,
    pub container_statuses: Vec<ContainerStatus>,
    pub init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodAddress {
    pub ip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    pub name: String,
    #[serde(rename = "containerID")]
    pub container_id: String,
    pub ready: bool,
    pub started: Option<bool>,
    pub restart_count: i64,
    pub state: ContainerState,
    pub last_state: ContainerState,
}

impl ContainerStatus {
    /// Returns how the container has ended, or else how its previous run did.
    pub(crate) fn last_exit(&self) -> Option<&Exit> {
        self.state.terminated.as_deref().or(self.last_state.terminated.as_deref())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerState {
    pub waiting: Waiting,
    pub running: Option<Running>,
    pub terminated: Option<Box<Exit>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Waiting {
    pub reason: String,
    pub message: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Running {
    #[serde(deserialize_with = "timestamp")]
    pub started_at: Option<Timestamp>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Exit {
    pub exit_code: i64,
    pub reason: String,
    pub message: String,
    #[serde(deserialize_with = "timestamp")]
    pub started_at: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub finished_at: Option<Timestamp>,
}
