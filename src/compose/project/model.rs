//! A Compose project after loading: merged, interpolated, with every short form expanded.
//!
//! Paths on the client's machine are absolute, sizes are bytes and durations are milliseconds.
//! A key of the specification that has no field here is refused or warned about in `schema`.

use super::builds::Build;
use super::extension::Extension;
use super::hooks::{Hook, Step};
use super::source::Locations;
use super::volumes_from::Lender;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Labels, variables and the like.
pub(crate) type Pairs = BTreeMap<String, String>;

/// The services of the enabled profiles, and the networks, volumes, secrets and configs they use.
/// Every reference between them resolves, and `depends_on` has no cycle.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Project {
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, Data>,
    pub configs: BTreeMap<String, Data>,
    /// The whole project as a Compose document, including the keys that have no field.
    #[serde(skip)]
    pub document: Value,
    /// The name that Docker Compose gives the project by default.
    #[serde(skip)]
    pub name_in_compose: String,
    /// The variables that the project uses without a default, and that have no value.
    #[serde(skip)]
    pub missing_variables: BTreeSet<String>,
    /// Unset variables and keys without effect, each with its location.
    #[serde(skip)]
    pub(super) warnings: Vec<Remark>,
    /// Valid keys that a cluster cannot honor, each with its location and the reason.
    #[serde(skip)]
    pub(super) unsupported: Vec<Remark>,
    /// The settings that name a service's fixed address, which a cluster cannot honor either.
    #[serde(skip)]
    pub(super) address_uses: Vec<AddressUse>,
    #[serde(skip)]
    pub(super) locations: Locations,
}

/// A message about a key.
#[derive(Clone, Debug)]
pub(super) struct Remark {
    /// The key, as in `services.web.ports[0]`, or "" for a line of an environment file.
    pub path: String,
    pub text: String,
}

impl Remark {
    pub(super) fn new(path: &str, text: String) -> Self {
        Self { path: path.to_owned(), text }
    }
}

/// A setting that names the fixed address of the service `owner`.
#[derive(Debug)]
pub(super) struct AddressUse {
    pub path: String,
    /// The setting's file, line and path.
    pub place: String,
    pub address: String,
    pub owner: String,
}

impl Project {
    /// Returns the messages about unset variables and keys without effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.iter().map(|remark| remark.text.clone()).collect()
    }

    /// Returns the messages about valid keys that a cluster cannot honor.
    pub(crate) fn unsupported(&self) -> Vec<String> {
        let addresses =
            self.address_uses.iter().map(|AddressUse { place, address, owner, .. }| {
                format!(
                    "{place}: {address} is the fixed address of {owner}, but the cluster assigns \
                 addresses: use the name {owner}"
                )
            });
        self.unsupported.iter().map(|remark| remark.text.clone()).chain(addresses).collect()
    }

    /// Names a key for a message: `compose.yaml:12: services.web.ports[0]` for
    /// `["services", "web", "ports", "0"]`. An absent key has the line of its nearest parent.
    pub(crate) fn locate(&self, path: &[&str]) -> String {
        self.locations.describe(path)
    }

    /// Returns the variables from `.env`, an `env_file` or the environment that a key's value was made of.
    pub(crate) fn variables_in(&self, path: &[&str]) -> BTreeSet<&str> {
        self.locations.variables(path)
    }

    /// Returns the variables that a key's value refers to, and that are not set.
    pub(crate) fn variables_lacking_in(&self, path: &[&str]) -> Vec<&str> {
        self.locations.lacking(path)
    }

    /// Removes a service, the references of other services to it, and the messages about its keys.
    pub(crate) fn remove_service(&mut self, name: &str) {
        self.services.remove(name);
        for other in self.services.values_mut() {
            other.depends_on.remove(name);
        }

        let own_keys = format!("services.{name}.");
        self.warnings.retain(|remark| !remark.path.starts_with(&own_keys));
        self.unsupported.retain(|remark| !remark.path.starts_with(&own_keys));
        self.address_uses.retain(|setting| !setting.path.starts_with(&own_keys));

        // Another service may trust the fixed address of this one, but can no longer connect to it.
        for setting in self.address_uses.extract_if(.., |setting| setting.owner == name) {
            let AddressUse { path, place, address, .. } = setting;
            let text = format!("{place}: {address} was the address of {name}, which is left out");
            self.warnings.push(Remark { path, text });
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    /// At least one of `image` and `build` is set.
    pub image: Option<String>,
    pub build: Option<Build>,
    pub pull_policy: Option<String>,
    pub pull_refresh_after: Option<String>,
    pub platform: Option<String>,
    pub runtime: Option<String>,
    /// `None` keeps the image's; an empty list clears it.
    pub entrypoint: Option<Vec<String>>,
    pub command: Option<Vec<String>>,
    pub working_dir: Option<String>,
    /// Includes `env_file`. A variable without a value that is not set here is left out.
    pub environment: Pairs,
    /// The variables in `environment` that have no value and are set nowhere. Docker removes them from the
    /// variables of the image.
    #[serde(rename = "x-unset-variables")]
    pub unset_variables: Vec<String>,
    /// Includes `label_file`.
    pub labels: Pairs,
    pub annotations: Pairs,
    pub container_name: Option<String>,
    pub hostname: Option<String>,
    /// One entry per container port: ranges are expanded.
    pub ports: Vec<Port>,
    /// `80` or `53/udp`: ranges are expanded.
    pub expose: Vec<String>,
    /// Has `default` if the file names neither a network nor a `network_mode`.
    pub networks: BTreeMap<String, Attachment>,
    pub network_mode: Option<String>,
    /// `SERVICE` or `SERVICE:ALIAS`. The service is also in `depends_on`.
    pub links: Vec<String>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
    pub dns_opt: Vec<String>,
    /// Addresses by host name.
    pub extra_hosts: BTreeMap<String, Vec<String>>,
    /// Includes the mounts from `volumes_from`, except anonymous volumes. So do `secrets` and `configs`.
    pub volumes: Vec<Mount>,
    /// `SERVICE` or `SERVICE:MODE`. The service is also in `depends_on`.
    pub volumes_from: Vec<String>,
    /// The services whose anonymous volumes it mounts, also through others. The first wins a path.
    #[serde(skip)]
    pub lenders: Vec<Lender>,
    /// `PATH` or `PATH:OPTIONS`.
    pub tmpfs: Vec<String>,
    pub shm_size: Option<u64>,
    pub secrets: Vec<FileMount>,
    pub configs: Vec<FileMount>,
    pub healthcheck: Option<Healthcheck>,
    /// Without the optional dependencies that no profile enables.
    pub depends_on: BTreeMap<String, Dependency>,
    pub restart: Option<String>,
    pub stop_signal: Option<String>,
    pub stop_grace_period: Option<u64>,
    pub pre_start: Vec<Step>,
    pub post_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
    pub user: Option<String>,
    pub group_add: Vec<String>,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub security_opt: Vec<String>,
    pub sysctls: Pairs,
    pub devices: Vec<Device>,
    pub gpus: Vec<DeviceRequest>,
    pub privileged: bool,
    pub read_only: bool,
    pub init: bool,
    pub stdin_open: bool,
    pub tty: bool,
    pub pid: Option<String>,
    pub ipc: Option<String>,
    /// `host`.
    pub uts: Option<String>,
    /// The cgroup namespace: `host` or `private`.
    pub cgroup: Option<String>,
    /// Rules such as `c 189:* rmw`.
    pub device_cgroup_rules: Vec<String>,
    /// By names such as `nofile`.
    pub ulimits: BTreeMap<String, Ulimit>,
    pub cpu_shares: Option<u32>,
    /// CPUs such as `0-3` or `0,2`.
    pub cpuset: Option<String>,
    /// Microseconds in each `cpu_period`. Zero or less means no limit.
    pub cpu_quota: Option<i64>,
    /// Microseconds.
    pub cpu_period: Option<u32>,
    /// The limit of memory and swap together, or -1 for unlimited swap.
    pub memswap_limit: Option<i64>,
    /// From -1000 to 1000.
    pub oom_score_adj: Option<i32>,
    /// Includes `scale`, `cpus`, `mem_limit`, `mem_reservation` and `pids_limit`.
    pub deploy: Deploy,
    #[serde(rename = "x-clusterd")]
    pub extension: Extension,
}

/// A limit on a resource of each process. -1 means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    pub target: u16,
    /// `8080`, or a range such as `8000-9000` from which any one port will do.
    pub published: Option<String>,
    pub host_ip: Option<String>,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// `ingress` or `host`.
    pub mode: String,
    pub name: Option<String>,
    pub app_protocol: Option<String>,
}

/// A service's place in a network.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Attachment {
    pub aliases: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mount {
    /// `volume`, `bind`, `tmpfs` or `image`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A key of `Project::volumes`, an absolute path or an image. `None` for an anonymous volume.
    pub source: Option<String>,
    pub target: String,
    pub read_only: bool,
    pub bind: MountOptions,
    pub volume: MountOptions,
    pub tmpfs: MountOptions,
    pub image: MountOptions,
}

impl Mount {
    pub(crate) fn is_anonymous(&self) -> bool {
        self.kind == "volume" && self.source.is_none()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct MountOptions {
    /// Of a bind: the file gave a relative path, so it means a file of the project.
    #[serde(rename = "x-relative")]
    pub relative: bool,
    /// Of a bind.
    pub create_host_path: Option<bool>,
    /// Of a bind.
    pub propagation: Option<String>,
    /// Of a bind: `z` or `Z`.
    pub selinux: Option<String>,
    /// Of a volume.
    pub nocopy: bool,
    /// Of a volume or an image.
    pub subpath: Option<String>,
    /// Of a tmpfs.
    pub size: Option<u64>,
    /// Of a tmpfs: its permission bits, such as 0o1777.
    pub mode: Option<u32>,
}

/// A secret or a config in a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct FileMount {
    pub source: String,
    /// Absolute.
    pub target: String,
    pub mode: Option<u32>,
    pub uid: Option<String>,
    pub gid: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Healthcheck {
    /// Starts with `CMD`, `CMD-SHELL` or `NONE`. Empty if only the image's timing is changed.
    pub test: Vec<String>,
    pub disable: bool,
    pub interval: Option<u64>,
    pub timeout: Option<u64>,
    pub start_period: Option<u64>,
    pub start_interval: Option<u64>,
    pub retries: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Dependency {
    /// `service_started`, `service_healthy` or `service_completed_successfully`.
    pub condition: String,
    pub required: bool,
    /// Whether the service restarts after a command has updated or restarted this dependency.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restart: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Deploy {
    /// `replicated`, `global`, `replicated-job` or `global-job`.
    pub mode: Option<String>,
    pub replicas: Option<u32>,
    /// `vip` or `dnsrr`.
    pub endpoint_mode: Option<String>,
    pub labels: Pairs,
    pub resources: Resources,
    pub placement: Placement,
    pub restart_policy: RestartPolicy,
    pub update_config: Option<UpdateConfig>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    pub limits: Amounts,
    pub reservations: Amounts,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Amounts {
    pub cpus: Option<f64>,
    pub memory: Option<u64>,
    /// Only of limits: the number of processes. Zero or less means no limit.
    pub pids: Option<i64>,
    /// Only of reservations.
    pub devices: Vec<DeviceRequest>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Device {
    /// A path on the host, or a CDI name.
    pub source: String,
    pub target: Option<String>,
    /// Any of `r`, `w` and `m`.
    pub permissions: Option<String>,
}

/// Devices that a driver selects, usually GPUs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DeviceRequest {
    pub driver: Option<String>,
    /// A number or `all`.
    pub count: Option<String>,
    pub device_ids: Vec<String>,
    pub capabilities: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Placement {
    pub constraints: Vec<String>,
    /// Each has the one key `spread`.
    pub preferences: Vec<Pairs>,
    pub max_replicas_per_node: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RestartPolicy {
    /// `none`, `on-failure` or `any`.
    pub condition: Option<String>,
    pub max_attempts: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct UpdateConfig {
    pub parallelism: Option<u32>,
    pub delay: Option<u64>,
    pub monitor: Option<u64>,
    /// `continue`, `pause` or `rollback`.
    pub failure_action: Option<String>,
    /// `stop-first` or `start-first`.
    pub order: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    /// Only if the file gives one.
    pub name: Option<String>,
    pub external: bool,
    pub internal: bool,
    pub enable_ipv6: bool,
    pub driver: Option<String>,
    pub driver_opts: Pairs,
}

impl Network {
    /// The option that lets the containers of a network connect to each other.
    pub(crate) const ICC: &str = "com.docker.network.bridge.enable_icc";
    /// The option that gives outgoing connections the host's address.
    pub(crate) const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";

    /// Whether an option has one of the values that Docker reads as false.
    pub(crate) fn turns_off(&self, option: &str) -> bool {
        let value = self.driver_opts.get(option).map(|value| value.to_lowercase());
        matches!(value.as_deref(), Some("0" | "f" | "false"))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Volume {
    /// Only if the file gives one.
    pub name: Option<String>,
    pub external: bool,
    pub driver: Option<String>,
    pub driver_opts: Pairs,
    pub labels: Pairs,
}

/// A secret or a config. Exactly one of `external`, `file` and `content` is set.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Data {
    /// Only if the file gives one.
    pub name: Option<String>,
    pub external: bool,
    /// Not opened by the loader.
    pub file: Option<PathBuf>,
    /// `content`, or the value of the variable that `environment` names.
    #[serde(alias = "x-content")]
    pub content: Option<String>,
    pub labels: Pairs,
}
