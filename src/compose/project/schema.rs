//! Every key of the Compose specification: its type, its short form, and whether it has an effect.

use self::Shape::*;
use super::error::{FormError, ValueError};
use super::extension::{CLUSTER_SETTINGS, EXTENSION};
use super::hooks::{HOOK, PRE_START};
use super::normalize::{self, Scope};
use super::source::Node;
use super::support::{self, Verdict};
use super::{builds, forms, volumes_from};
use serde_json::{Value, json};

pub(super) enum Shape {
    Text,
    OneOf(&'static [&'static str]),
    Flag,
    Count,
    /// A whole number, which may be negative.
    Integer,
    Cpus,
    Bytes,
    Duration,
    /// Permission bits.
    Mode,
    /// Permission bits, with the sticky, setgid and setuid bits.
    DirectoryMode,
    /// A size, or -1 for no limit.
    BytesOrUnlimited,
    /// A path on the client's machine, which is made absolute.
    LocalPath,
    /// A command line or a list of words. A later file replaces it.
    Command,
    /// A mapping or a list of `KEY=VALUE`.
    Pairs,
    /// Like `Pairs`, but a key alone takes its value from the environment.
    Variables,
    /// A mapping or a list of `HOST=ADDRESS`.
    Hosts,
    Fields(&'static [(&'static str, Shape)]),
    /// A list without duplicates. A later file adds to it.
    List(&'static Shape),
    /// A list that a later file replaces.
    Words,
    Map(&'static Shape),
    /// A mapping from paths in a container to `true` or `false`.
    FlagsByPath,
    /// A mapping, or a list of its keys, which then have these fields.
    Names(&'static Shape, &'static [(&'static str, &'static str)]),
    /// The function turns a scalar into the shape. An item of a list may become several.
    Short(fn(&str) -> Result<Value, FormError>, &'static Shape),
    /// The function checks and completes the value.
    Then(&'static Shape, fn(&mut Node, &Scope) -> Result<(), ValueError>),
    /// Has no effect on a container of Docker Compose on Linux either.
    Ignored,
    /// Has no effect in a cluster, for this reason.
    Warn(&'static str),
    /// The service would not work as intended without it.
    Refuse(&'static str),
    /// Has no effect in a cluster, and the function tells whether that matters for this value.
    Judged(fn(&Node) -> Verdict),
}

/// Without the empty items that unset variables leave.
pub(super) const TEXTS: Shape = List(&Short(one_unless_empty, &Text));
pub(super) const TEXT_OR_LIST: Shape = Short(|text| Ok(json!([text])), &TEXTS);
const PATHS: Shape = Short(one_unless_empty, &List(&Short(one_unless_empty, &LocalPath)));

const REAL_TIME: Shape = Warn("a pod gets no share of the time for real-time scheduling");
const ADDRESS: Shape = Warn("the cluster assigns addresses, so reach the service by its name");
const NETWORK: Shape = Warn("all pods are on the cluster's network");
const ONLY_ON_WINDOWS: Shape = Ignored;
const DATA_DRIVER: Shape = Refuse("create the Secret or ConfigMap yourself, and set `external`");
const MODELS: Shape = Refuse("it needs Docker's model runner");
const BACK_OFF: Shape = Warn("the node restarts containers with exponential back-off");

pub(super) const PROJECT: Shape = Fields(&[
    ("version", Text),
    ("name", Text),
    ("include", List(&Short(|path| Ok(json!({"path": path})), &INCLUDE))),
    ("services", Map(&SERVICE)),
    ("jobs", Refuse("make the job a service, and give it `x-clusterd.schedule` or a profile")),
    ("networks", Map(&NETWORK_DEFINITION)),
    ("volumes", Map(&VOLUME)),
    ("secrets", Map(&Then(&DATA, normalize::data))),
    ("configs", Map(&Then(&DATA, normalize::data))),
    ("models", MODELS),
]);

const INCLUDE: Shape =
    Fields(&[("path", PATHS), ("env_file", PATHS), ("project_directory", LocalPath)]);

const SERVICE: Shape = Fields(&[
    ("annotations", Pairs),
    // It concerns only the terminal of `up` without `--detach`.
    ("attach", Ignored),
    ("blkio_config", Warn("the node does not limit or weigh a pod's use of disks")),
    (
        "build",
        Short(|context| Ok(json!({"context": context})), &Then(&BUILD, builds::resolve_paths)),
    ),
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("cgroup", OneOf(&["host", "private"])),
    ("cgroup_parent", Warn("the node places pods in its own cgroups")),
    ("command", Command),
    ("configs", List(&Short(source, &Then(&FILE_MOUNT, normalize::config)))),
    ("container_name", Text),
    ("cpu_count", ONLY_ON_WINDOWS),
    ("cpu_percent", ONLY_ON_WINDOWS),
    ("cpu_period", Count),
    ("cpu_quota", Integer),
    ("cpu_rt_period", REAL_TIME),
    ("cpu_rt_runtime", REAL_TIME),
    ("cpu_shares", Count),
    ("cpus", Cpus),
    ("cpuset", Text),
    ("credential_spec", Refuse("it is for Windows containers")),
    ("depends_on", Names(&DEPENDENCY, &[("condition", "service_started"), ("required", "true")])),
    ("deploy", DEPLOY),
    ("develop", Warn("nothing watches the files as `docker compose watch` does; deploy again")),
    ("device_cgroup_rules", TEXTS),
    ("devices", List(&Short(forms::device, &Then(&DEVICE, normalize::device)))),
    ("dns", TEXT_OR_LIST),
    ("dns_opt", TEXTS),
    ("dns_search", TEXT_OR_LIST),
    ("domainname", Warn("a pod's domain is that of the cluster")),
    ("entrypoint", Command),
    ("env_file", Short(one_unless_empty, &List(&ENV_FILE))),
    ("environment", Variables),
    ("expose", List(&Short(forms::expose, &Text))),
    ("extends", Short(|service| Ok(json!({"service": service})), &EXTENDS)),
    ("external_links", Judged(support::external_links)),
    ("extra_hosts", Hosts),
    ("gpus", Short(|count| Ok(json!([{"count": count}])), &List(&DEVICE_REQUEST))),
    ("group_add", TEXTS),
    ("healthcheck", HEALTHCHECK),
    ("hostname", Text),
    ("image", Text),
    ("init", Flag),
    ("ipc", Text),
    ("isolation", ONLY_ON_WINDOWS),
    ("label_file", PATHS),
    ("labels", Pairs),
    ("links", TEXTS),
    ("logging", Judged(support::logging)),
    ("mac_address", ADDRESS),
    ("mem_limit", Bytes),
    ("mem_reservation", Bytes),
    ("mem_swappiness", Warn("the node's own vm.swappiness applies")),
    ("memswap_limit", BytesOrUnlimited),
    ("models", MODELS),
    ("network_mode", Text),
    ("networks", Names(&ATTACHMENT, &[])),
    ("oom_kill_disable", Warn("the kernel ends a container that exceeds its memory limit")),
    ("oom_score_adj", Then(&Integer, normalize::oom_score)),
    ("pid", Text),
    ("pids_limit", Integer),
    ("platform", Text),
    ("ports", List(&Short(forms::ports, &Then(&PORT, normalize::port)))),
    ("post_start", List(&HOOK)),
    ("pre_start", PRE_START),
    ("pre_stop", List(&HOOK)),
    ("privileged", Flag),
    ("profiles", List(&Text)),
    ("provider", Refuse("it runs a plugin of Docker Compose, not a container")),
    ("pull_policy", Then(&Text, normalize::pull_policy)),
    ("pull_refresh_after", Then(&Text, normalize::period)),
    ("read_only", Flag),
    ("restart", Then(&Text, normalize::restart)),
    ("runtime", Text),
    ("scale", Count),
    ("secrets", List(&Short(source, &Then(&FILE_MOUNT, normalize::secret)))),
    ("security_opt", TEXTS),
    ("shm_size", Bytes),
    ("stdin_open", Flag),
    ("stop_grace_period", Duration),
    ("stop_signal", Text),
    ("storage_opt", Warn("the node's engine manages the container's file system")),
    ("sysctls", Pairs),
    ("tmpfs", TEXT_OR_LIST),
    ("tty", Flag),
    ("ulimits", ULIMITS),
    ("umask", Refuse("a pod has no such setting; call `umask` in the service's entrypoint")),
    ("use_api_socket", Refuse("it would hand your registry credentials to the container")),
    ("user", Text),
    ("userns_mode", Judged(support::user_namespace)),
    ("uts", OneOf(&["host"])),
    ("volumes", List(&Short(forms::mount, &Then(&MOUNT, normalize::mount)))),
    ("volumes_from", List(&Then(&Text, volumes_from::check))),
    ("working_dir", Text),
    (UNSET_VARIABLES, TEXTS),
    (EXTENSION, CLUSTER_SETTINGS),
]);

/// Whether an entry of `pre_start` at `path` takes a key from its service. The specification lets an entry
/// replace nearly every key, but a pod has most settings only once.
pub(super) fn is_inherited_by_step(path: &str, key: &str) -> bool {
    let is_step = path.rsplit('.').next().is_some_and(|last| last.starts_with("pre_start["));
    is_step && matches!(&SERVICE, Fields(fields) if fields.iter().any(|(name, _)| *name == key))
}

/// The loader's own key for the variables without a value, because a stored document has no nulls.
pub(super) const UNSET_VARIABLES: &str = "x-unset-variables";

const ULIMITS: Shape = Map(&Short(
    |both| Ok(json!({"soft": both, "hard": both})),
    &Then(&Fields(&[("hard", Integer), ("soft", Integer)]), normalize::ulimit),
));

fn one_unless_empty(text: &str) -> Result<Value, FormError> {
    Ok(if text.is_empty() { json!([]) } else { json!([text]) })
}

fn source(name: &str) -> Result<Value, FormError> {
    Ok(json!({"source": name}))
}

const EXTENDS: Shape = Fields(&[("service", Text), ("file", LocalPath)]);

const ENV_FILE: Shape = Short(
    |path| Ok(if path.is_empty() { json!([]) } else { json!({"path": path}) }),
    &Fields(&[("path", LocalPath), ("required", Flag), ("format", OneOf(&["raw"]))]),
);

const ATTESTATION: Shape = Warn("no attestation is added, because it would make each build differ");

const BUILD: Shape = Fields(&[
    ("additional_contexts", Pairs),
    ("args", Variables),
    ("cache_from", TEXTS),
    ("cache_to", TEXTS),
    ("context", Text),
    ("dockerfile", Text),
    ("dockerfile_inline", Text),
    ("entitlements", TEXTS),
    ("extra_hosts", Hosts),
    ("isolation", ONLY_ON_WINDOWS),
    ("labels", Pairs),
    ("network", Text),
    ("no_cache", Flag),
    ("no_cache_filter", TEXT_OR_LIST),
    ("platforms", TEXTS),
    ("privileged", Flag),
    ("provenance", ATTESTATION),
    ("pull", Flag),
    ("sbom", ATTESTATION),
    ("secrets", List(&Short(source, &BUILD_SECRET))),
    ("shm_size", Bytes),
    ("ssh", Short(one_unless_empty, &Pairs)),
    ("tags", TEXTS),
    ("target", Text),
    ("ulimits", ULIMITS),
]);

/// As in Docker Compose, the `--mount` in the Dockerfile decides the owner and the mode.
const BUILD_SECRET: Shape = Fields(&[
    ("gid", Ignored),
    ("mode", Ignored),
    ("source", Text),
    ("target", Text),
    ("uid", Ignored),
]);

const PORT: Shape = Fields(&[
    ("app_protocol", Text),
    ("host_ip", Text),
    ("mode", OneOf(&["ingress", "host"])),
    ("name", Text),
    ("protocol", OneOf(&["tcp", "udp", "sctp"])),
    ("published", Text),
    ("target", Count),
]);

const DEVICE: Shape = Fields(&[("permissions", Text), ("source", Text), ("target", Text)]);

const DEVICE_REQUEST: Shape = Fields(&[
    ("capabilities", TEXTS),
    ("count", Text),
    ("device_ids", TEXTS),
    ("driver", Text),
    ("options", Warn("the runtime of the node has its own settings")),
]);

const ATTACHMENT: Shape = Fields(&[
    ("aliases", TEXTS),
    ("driver_opts", NETWORK),
    ("gw_priority", NETWORK),
    ("interface_name", NETWORK),
    ("ipv4_address", ADDRESS),
    ("ipv6_address", ADDRESS),
    ("link_local_ips", ADDRESS),
    ("mac_address", ADDRESS),
    ("priority", NETWORK),
    ("use_service_name_alias", Judged(support::service_name_alias)),
]);

pub(super) const MOUNT: Shape = Fields(&[
    ("bind", BIND),
    ("consistency", Ignored),
    ("image", Fields(&[("subpath", Text)])),
    ("read_only", Flag),
    ("source", Text),
    ("target", Text),
    ("tmpfs", Fields(&[("size", Bytes), ("mode", DirectoryMode)])),
    ("type", Text),
    ("volume", VOLUME_MOUNT),
]);

const BIND: Shape = Fields(&[
    ("create_host_path", Flag),
    ("propagation", OneOf(forms::PROPAGATIONS)),
    ("recursive", Judged(support::recursive_bind)),
    ("selinux", OneOf(&["z", "Z"])),
    ("x-relative", Flag),
]);

const VOLUME_MOUNT: Shape = Fields(&[
    ("labels", Warn("put labels on the top-level volume")),
    ("nocopy", Flag),
    ("subpath", Text),
]);

const FILE_MOUNT: Shape =
    Fields(&[("gid", Text), ("mode", Mode), ("source", Text), ("target", Text), ("uid", Text)]);

const HEALTHCHECK: Shape = Fields(&[
    ("disable", Flag),
    ("interval", Duration),
    ("retries", Count),
    ("start_interval", Duration),
    ("start_period", Duration),
    ("test", Short(|line| Ok(json!(["CMD-SHELL", line])), &Then(&Words, normalize::test))),
    ("timeout", Duration),
]);

const DEPENDENCY: Shape = Fields(&[
    ("condition", OneOf(&["service_started", "service_healthy", "service_completed_successfully"])),
    ("required", Flag),
    ("restart", Flag),
]);

const DEPLOY: Shape = Fields(&[
    ("endpoint_mode", OneOf(&["vip", "dnsrr"])),
    ("labels", Pairs),
    ("mode", OneOf(&["replicated", "global", "replicated-job", "global-job"])),
    ("placement", PLACEMENT),
    ("replicas", Count),
    ("resources", Fields(&[("limits", LIMITS), ("reservations", RESERVATIONS)])),
    ("restart_policy", RESTART_POLICY),
    ("rollback_config", Warn("a rollback proceeds as `update_config` says")),
    ("update_config", UPDATE_CONFIG),
]);

const PLACEMENT: Shape = Fields(&[
    ("constraints", TEXTS),
    ("max_replicas_per_node", Count),
    ("preferences", List(&Fields(&[("spread", Text)]))),
]);

const LIMITS: Shape = Fields(&[("cpus", Cpus), ("memory", Bytes), ("pids", Integer)]);

const RESERVATIONS: Shape = Fields(&[
    ("cpus", Cpus),
    ("devices", List(&DEVICE_REQUEST)),
    ("generic_resources", Refuse("reserve GPUs under `devices` instead")),
    ("memory", Bytes),
]);

const RESTART_POLICY: Shape = Fields(&[
    ("condition", Then(&Text, normalize::restart_condition)),
    ("delay", BACK_OFF),
    ("max_attempts", Count),
    ("window", BACK_OFF),
]);

const UPDATE_CONFIG: Shape = Fields(&[
    ("delay", Duration),
    ("failure_action", OneOf(&["continue", "pause", "rollback"])),
    ("max_failure_ratio", Warn("an update fails when it stops making progress")),
    ("monitor", Duration),
    ("order", OneOf(&["stop-first", "start-first"])),
    ("parallelism", Count),
]);

const NETWORK_DEFINITION: Shape = Fields(&[
    ("attachable", Ignored),
    ("driver", Text),
    ("driver_opts", Pairs),
    ("enable_ipv4", Judged(support::ipv4)),
    ("enable_ipv6", Flag),
    ("external", Flag),
    ("internal", Flag),
    ("ipam", Judged(support::address_management)),
    ("labels", Warn("no object stands for a network, so nothing has these labels")),
    ("name", Text),
]);

const VOLUME: Shape = Fields(&[
    ("driver", Text),
    ("driver_opts", Then(&Pairs, normalize::volume_options)),
    ("external", Flag),
    ("labels", Pairs),
    ("name", Text),
]);

const DATA: Shape = Fields(&[
    ("content", Text),
    ("driver", DATA_DRIVER),
    ("driver_opts", DATA_DRIVER),
    ("environment", Text),
    ("external", Flag),
    ("file", LocalPath),
    ("labels", Pairs),
    ("name", Text),
    ("template_driver", DATA_DRIVER),
    ("x-content", Text),
]);
