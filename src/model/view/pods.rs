//! The view of a pod, and of the pod template in a workload.

use jiff::Timestamp;
use serde::Deserialize;

use super::common::{
    Condition, Named, NumberOrName, Present, Quantities, Scalar, Strings, View, timestamp,
};
use super::nodes::NodeSelector;

pub(crate) type Pod = View<PodSpec, PodStatus>;
/// A [`Pod`] without its metadata.
pub(crate) type PodBody = View<PodSpec, PodStatus, Present>;

impl Pod {
    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }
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
    pub node_selector: Strings,
    pub affinity: Affinity,
    pub node_name: String,
    pub tolerations: Vec<Toleration>,
    pub priority: Option<i64>,
    pub priority_class_name: String,
    pub readiness_gates: Vec<ReadinessGate>,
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
    pub seccomp_profile: SeccompProfile,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SeccompProfile {
    #[serde(rename = "type")]
    pub kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Toleration {
    pub key: String,
    pub operator: String,
    pub value: String,
    pub effect: String,
    pub toleration_seconds: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ReadinessGate {
    pub condition_type: String,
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
    pub tty: bool,
}

/// An entry of `env`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Variable {
    pub name: String,
    pub value: Option<String>,
    pub value_from: Option<Box<ValueSource>>,
}

impl Variable {
    /// Returns the literal value, or "".
    pub(crate) fn value(&self) -> &str {
        self.value.as_deref().unwrap_or("")
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ValueSource {
    pub config_map_key_ref: Option<Reference>,
    pub secret_key_ref: Option<Reference>,
    pub field_ref: Option<FieldRef>,
    pub resource_field_ref: Option<ResourceFieldRef>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FieldRef {
    pub api_version: String,
    pub field_path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ResourceFieldRef {
    pub resource: String,
}

/// Names a Secret or a ConfigMap, and possibly one of its keys.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reference {
    pub name: String,
    pub key: String,
    pub optional: bool,
}

/// An entry of `envFrom`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VariablesSource {
    pub config_map_ref: Option<Reference>,
    pub secret_ref: Option<Reference>,
    pub prefix: String,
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
    pub limits: Quantities,
    pub requests: Quantities,
}

impl Resources {
    /// Returns the limit of a resource, such as `cpu`.
    pub(crate) fn limit(&self, resource: &str) -> Option<&str> {
        self.limits.get(resource)?.0.as_str()
    }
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
    pub exec: Option<ProbeCommand>,
    pub http_get: Option<ProbeTarget>,
    pub tcp_socket: Option<ProbeTarget>,
    pub grpc: Option<ProbeTarget>,
    pub initial_delay_seconds: i64,
    pub period_seconds: i64,
    pub failure_threshold: i64,
    pub timeout_seconds: i64,
    pub success_threshold: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ProbeCommand {
    pub command: Vec<String>,
}

/// Where an HTTP, TCP or gRPC probe connects. The fields of the other kinds are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ProbeTarget {
    pub scheme: String,
    pub host: String,
    pub port: NumberOrName,
    pub path: String,
    pub service: String,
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
    pub empty_dir: Option<Box<EmptyDirSource>>,
    pub ephemeral: Option<Present>,
    pub host_path: Option<Box<HostPathSource>>,
    #[serde(rename = "downwardAPI")]
    pub downward_api: Option<Box<DownwardApiSource>>,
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
    pub read_only: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct HostPathSource {
    pub path: String,
    #[serde(rename = "type")]
    pub kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EmptyDirSource {
    pub medium: String,
    pub size_limit: Scalar,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DownwardApiSource {
    pub items: Vec<DownwardApiFile>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DownwardApiFile {
    pub path: String,
    pub field_ref: FieldRef,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ConfigMapSource {
    pub name: String,
    pub items: Vec<ChosenFile>,
    pub optional: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecretSource {
    pub secret_name: String,
    pub items: Vec<ChosenFile>,
    pub optional: bool,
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
    pub config_map: Option<Reference>,
    pub secret: Option<Reference>,
    #[serde(rename = "downwardAPI")]
    pub downward_api: Option<Present>,
    pub service_account_token: Option<TokenProjection>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TokenProjection {
    pub expiration_seconds: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SourceWithLogin {
    pub secret_ref: Option<Named>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub phase: String,
    pub conditions: Vec<Condition>,
    #[serde(deserialize_with = "timestamp")]
    pub start_time: Option<Timestamp>,
    pub qos_class: String,
    #[serde(rename = "hostIP")]
    pub host_ip: String,
    pub reason: String,
    pub message: String,
    pub nominated_node_name: String,
    #[serde(rename = "podIP")]
    pub pod_ip: String,
    #[serde(rename = "podIPs")]
    pub pod_ips: Vec<PodAddress>,
    pub container_statuses: Vec<ContainerStatus>,
    pub init_container_statuses: Vec<ContainerStatus>,
    pub ephemeral_container_statuses: Vec<ContainerStatus>,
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
    #[serde(rename = "imageID")]
    pub image_id: String,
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
    pub signal: i64,
    pub reason: String,
    pub message: String,
    #[serde(deserialize_with = "timestamp")]
    pub started_at: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub finished_at: Option<Timestamp>,
}
