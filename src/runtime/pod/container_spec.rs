//! Builds the engine's sandbox and container specs from a pod.
//!
//! Image, environment, volumes, user, security options and limits are combined in one place, so that it
//! is easy to check that nothing is missing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::env::{self, EnvError, Snapshot};
use super::env_files::EnvFiles;
use super::expansion::{Expansion, TooLarge};
use super::joined::SHARED_MEMORY;
use super::model::{ContainerKind, PodContainer, PodModel};
use super::nested_mounts::{
    MountPointError, create_missing_mount_points, normalize_mount_target, remove_covered_mounts,
};
use super::security::{NonRootError, ProfileError};
use super::sysctls::{self, Holder};
use super::{etc_files, resources, security};
use crate::object::container_settings::ContainerSettings;
use crate::object::pod_support::{self, Effect};
use crate::reconcile::Object;
use crate::runtime::engine::{
    ContainerSpec, Image, Mount, Namespace, Propagation, Resources, Security,
};
use crate::runtime::volumes::stack::tmpfs;
use crate::runtime::volumes::state::Manager;
use crate::runtime::volumes::{Volumes, host};
use crate::runtime::{Host, labels};

/// The default `terminationMessagePath`.
pub const TERMINATION_LOG: &str = "/dev/termination-log";

/// The sandbox's `oom_score_adj`. As upstream, the OOM killer picks the sandbox after the pod's
/// containers.
const SANDBOX_OOM_SCORE: i64 = -998;

/// A container's spec cannot be built. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum SpecError {
    #[error(transparent)]
    Environment(#[from] EnvError),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error(transparent)]
    NonRoot(#[from] NonRootError),
    #[error(transparent)]
    Profile(#[from] ProfileError),
    #[error("no command specified")]
    NoCommand,
    #[error("cannot find volume {volume:?} to mount into container {container:?}")]
    UnknownVolume { volume: String, container: String },
    #[error("missing value for {0:?}")]
    UndefinedSubPathVariable(String),
    #[error(transparent)]
    SubPath(#[from] host::HostError),
    #[error(transparent)]
    MountPoint(#[from] MountPointError),
    #[error("cannot empty a tmpfs: {0}")]
    Tmpfs(#[source] std::io::Error),
    #[error("cannot create {}: {source}", path.display())]
    TerminationFile { path: PathBuf, source: std::io::Error },
}

/// Returns the path of the first pod field that this node does not support; such a pod is rejected.
pub fn unsupported(model: &PodModel) -> Option<String> {
    let spec = serde_json::to_value(model.spec()).unwrap_or_default();
    let fields = pod_support::unsupported_fields(&spec);
    fields.iter().find(|field| field.effect == Effect::Rejected).map(|field| field.describe("spec"))
}

fn base_labels(
    host: &Host,
    model: &PodModel,
    container: &str,
    attempt: u32,
) -> BTreeMap<String, String> {
    let pairs = [
        (labels::NODE, host.config.name.clone()),
        (labels::POD_UID, model.pod.uid().to_owned()),
        (labels::POD_NAME, model.pod.name().to_owned()),
        (labels::POD_NAMESPACE, model.pod.namespace().to_owned()),
        (labels::CONTAINER, container.to_owned()),
        (labels::ATTEMPT, attempt.to_string()),
        (labels::GRACE, model.spec().termination_grace_period_seconds.unwrap_or(30).to_string()),
    ];
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
}

fn container_name(model: &PodModel, container: &str, attempt: u32) -> String {
    let pod = &model.pod;
    let uid = pod.uid();
    format!("k8s_{container}_{}_{}_{uid}_{attempt}", pod.name(), pod.namespace())
}

/// Builds the spec of a pod's sandbox container.
pub fn sandbox(host: &Host, model: &PodModel, attempt: u32, image: &str) -> ContainerSpec {
    let spec = model.spec();
    let host_network = model.host_network();

    ContainerSpec {
        name: container_name(model, labels::SANDBOX_NAME, attempt),
        image: image.to_owned(),
        labels: base_labels(host, model, labels::SANDBOX_NAME, attempt),
        hostname: match host_network {
            true => String::new(),
            false => etc_files::kernel_hostname(model, &host.config.cluster_domain),
        },
        network: if host_network { Namespace::Host } else { Namespace::Own },
        ipc: if spec.host_ipc == Some(true) { Namespace::Host } else { Namespace::Shared },
        pid: if spec.host_pid == Some(true) { Namespace::Host } else { Namespace::Own },
        sysctls: sysctls::of(model, Holder::Sandbox),
        resources: Resources {
            cpu_shares: 2,
            oom_score_adj: SANDBOX_OOM_SCORE.max(host.machine.oom_floor),
            ..Resources::default()
        },
        security: Security { read_only_root: true, no_new_privileges: true, ..Security::default() },
        ..ContainerSpec::default()
    }
}

/// The inputs, besides the pod, for building a container's spec.
pub struct ContainerInputs<'a> {
    /// The container's restart count.
    pub attempt: u32,
    /// The sandbox's id.
    pub sandbox: &'a str,
    /// The container's image.
    pub image: &'a Image,
    /// The ConfigMaps, Secrets, Services and IPs for the environment.
    pub snapshot: &'a Snapshot,
    /// The pod's volumes.
    pub volumes: &'a Volumes,
    /// The id of the container whose PID namespace an ephemeral container joins.
    pub target: Option<&'a str>,
}

/// Builds the spec of one container.
pub(in crate::runtime) fn build_container(
    host: &Host,
    volume_manager: &Manager,
    model: &PodModel,
    unit: &PodContainer,
    inputs: &ContainerInputs<'_>,
    env_files: &EnvFiles,
) -> Result<ContainerSpec, SpecError> {
    let spec = &unit.spec;
    let variables = env::resolve_environment(model, unit, inputs.snapshot, env_files)?;

    let lookup = |name: &str| variables.get(name).map(String::as_str);
    let mut budget = Expansion::new("the command");
    let command = budget.expand_all(spec.command.as_deref(), lookup)?;
    let args = budget.expand_all(spec.args.as_deref(), lookup)?;

    let identity = security::resolve_identity(model, unit, inputs.image)?;
    if command.is_empty() && args.is_empty() && !inputs.image.has_command {
        return Err(SpecError::NoCommand);
    }

    let mut all_labels = base_labels(host, model, unit.name(), inputs.attempt);
    all_labels.insert(labels::SANDBOX_ID.to_owned(), inputs.sandbox.to_owned());
    all_labels.insert(labels::HASH.to_owned(), unit.hash());
    let image_ref = inputs.image.digests.first().unwrap_or(&inputs.image.id).clone();
    all_labels.insert(labels::IMAGE.to_owned(), image_ref);

    let engine = host.engine_info.read().clone();
    let seccomp_dir = host.config.data_dir.join("seccomp");
    Ok(ContainerSpec {
        name: container_name(model, unit.name(), inputs.attempt),
        image: inputs.image.id.clone(),
        labels: all_labels,
        command,
        args,
        env: environment(model, unit, &variables),
        working_dir: spec.working_dir.clone().unwrap_or_default(),
        user: identity.user,
        groups: identity.groups,
        tty: spec.tty == Some(true),
        stdin: spec.stdin == Some(true),
        stdin_once: spec.stdin_once == Some(true),
        network: match model.host_network() {
            true => Namespace::Host,
            false => Namespace::Of(inputs.sandbox.to_owned()),
        },
        ipc: match model.spec().host_ipc {
            Some(true) => Namespace::Host,
            _ => Namespace::Of(inputs.sandbox.to_owned()),
        },
        pid: match inputs.target {
            Some(id) => Namespace::Of(id.to_owned()),
            None => pid_namespace(model, inputs.sandbox),
        },
        sysctls: sysctls::of(model, Holder::Container),
        mounts: build_container_mounts(host, volume_manager, model, unit, inputs, &variables)?,
        resources: resources::container_cgroup_settings(model, unit, &host.machine),
        security: security::resolve_security_options(model, unit, &engine, &seccomp_dir)?,
        stop_signal: spec
            .lifecycle
            .as_ref()
            .and_then(|own| own.stop_signal.clone())
            .unwrap_or_default(),
        ..ContainerSpec::default()
    })
}

/// A name without a value makes Docker leave out the image's variable of that name.
fn environment(
    model: &PodModel,
    unit: &PodContainer,
    variables: &BTreeMap<String, String>,
) -> Vec<String> {
    let mut unset = ContainerSettings::of(&model.pod).unset_variables;
    unset.retain(|name| unit.kind != ContainerKind::Ephemeral && !variables.contains_key(name));

    variables.iter().map(|(name, value)| format!("{name}={value}")).chain(unset).collect()
}

fn pid_namespace(model: &PodModel, sandbox: &str) -> Namespace {
    if model.spec().host_pid == Some(true) {
        Namespace::Host
    } else if model.spec().share_process_namespace == Some(true) {
        Namespace::Of(sandbox.to_owned())
    } else {
        Namespace::Own
    }
}

/// Returns the host path of a container's termination message file.
pub fn termination_file(pod_dir: &Path, container: &str, attempt: u32) -> PathBuf {
    pod_dir.join("containers").join(container).join(attempt.to_string())
}

fn build_container_mounts(
    host: &Host,
    volume_manager: &Manager,
    model: &PodModel,
    unit: &PodContainer,
    inputs: &ContainerInputs<'_>,
    variables: &BTreeMap<String, String>,
) -> Result<Vec<Mount>, SpecError> {
    if inputs.attempt > 0 {
        tmpfs::empty(model, unit, inputs.volumes).map_err(SpecError::Tmpfs)?;
    }

    let pod_dir = host.config.pod_dir(model.pod.uid());
    let mut mounts = Vec::new();
    for (position, mount) in unit.spec.volume_mounts.iter().flatten().enumerate() {
        let Some(volume) = inputs.volumes.get(&mount.name) else {
            return Err(SpecError::UnknownVolume {
                volume: mount.name.clone(),
                container: unit.name().to_owned(),
            });
        };

        let sub = match mount.sub_path_expr.as_deref().filter(|text| !text.is_empty()) {
            Some(text) => expand_sub_path_expr(text, variables)?,
            None => mount.sub_path.clone().unwrap_or_default(),
        };
        let source = match sub.is_empty() {
            true => volume.clone(),
            false => {
                let dir = pod_dir.join("volume-subpaths").join(&mount.name).join(unit.name());
                let target = dir.join(position.to_string());
                host::mount_sub_path(volume, &sub, &target)
                    .map_err(|error| with_unexpanded_path(error, mount.sub_path_expr.as_deref()))?;
                target
            }
        };

        let read_only = volume_manager.is_read_only(model, &mount.name);
        mounts.push(Mount {
            source: source.display().to_string(),
            target: to_absolute_path(&mount.mount_path),
            read_only: read_only || mount.read_only == Some(true),
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => Propagation::FromHost,
                Some("Bidirectional") => Propagation::Both,
                _ => Propagation::Private,
            },
        });
    }

    remove_covered_mounts(&mut mounts);
    add_managed_mounts(unit, inputs, &pod_dir, &mut mounts)?;
    create_missing_mount_points(model, inputs.volumes, &mounts)?;
    Ok(mounts)
}

/// Returns the targets of the mounts whose submounts must be read-only too, given whether the container's
/// runtime can do that.
pub(in crate::runtime) fn recursive_read_only_targets(
    unit: &PodContainer,
    is_supported: bool,
) -> Result<Vec<String>, RecursiveReadOnlyUnsupported> {
    let mut targets = Vec::new();
    for mount in unit.spec.volume_mounts.iter().flatten() {
        match mount.recursive_read_only.as_deref() {
            Some("Enabled" | "IfPossible") if is_supported => {
                targets.push(to_absolute_path(&mount.mount_path));
            }
            Some("Enabled") => return Err(RecursiveReadOnlyUnsupported(mount.name.clone())),
            _ => {}
        }
    }
    Ok(targets)
}

/// Holds the name of the volume.
#[derive(Debug, thiserror::Error)]
#[error(
    "volume {0:?} requested recursive read-only mode, but it is not supported by the runtime: \
     recursiveReadOnly needs Docker 25 and Linux 5.12 or later"
)]
pub(in crate::runtime) struct RecursiveReadOnlyUnsupported(String);

fn to_absolute_path(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// Names the `subPathExpr` in an error, since its expansion may contain a Secret's value.
fn with_unexpanded_path(mut error: host::HostError, expression: Option<&str>) -> host::HostError {
    if let Some(expression) = expression.filter(|text| !text.is_empty())
        && let host::HostError::InvalidSubPath(path)
        | host::HostError::SubPathOutside(path)
        | host::HostError::OpenSubPath { path, .. } = &mut error
    {
        expression.clone_into(path);
    }
    error
}

/// Expands a `subPathExpr`, in which an undefined variable is an error.
fn expand_sub_path_expr(
    text: &str,
    variables: &BTreeMap<String, String>,
) -> Result<String, SpecError> {
    let missing = std::cell::Cell::new(false);
    let expanded = Expansion::new("subPathExpr").expand(text, |name| {
        let found = variables.get(name).map(String::as_str);
        missing.set(missing.get() || found.is_none());
        found
    })?;

    match missing.get() {
        false => Ok(expanded),
        true => Err(SpecError::UndefinedSubPathVariable(text.to_owned())),
    }
}

/// Adds mounts for `/etc/hosts`, `/etc/resolv.conf`, joined shared memory and the termination message file.
fn add_managed_mounts(
    unit: &PodContainer,
    inputs: &ContainerInputs<'_>,
    pod_dir: &Path,
    mounts: &mut Vec<Mount>,
) -> Result<(), SpecError> {
    let mut add = |source: &Path, target: &str| {
        let path = normalize_mount_target(target);
        if !mounts.iter().any(|mount| normalize_mount_target(&mount.target) == path) {
            let source = source.display().to_string();
            let target = target.to_owned();
            mounts.push(Mount { source, target, ..Mount::default() });
        }
    };

    add(&pod_dir.join("etc-hosts"), "/etc/hosts");
    add(&pod_dir.join("resolv.conf"), "/etc/resolv.conf");
    if let Some(of_owner) = inputs.volumes.get(SHARED_MEMORY) {
        add(of_owner, SHARED_MEMORY);
    }

    let message_file = termination_file(pod_dir, unit.name(), inputs.attempt);
    create_termination_file(&message_file)
        .map_err(|source| SpecError::TerminationFile { path: message_file.clone(), source })?;
    let path = unit.spec.termination_message_path.as_deref().filter(|path| !path.is_empty());
    add(&message_file, path.unwrap_or(TERMINATION_LOG));
    Ok(())
}

/// Creates an empty file that any user in the container can write.
fn create_termination_file(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    std::fs::File::create(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666))
}

/// Whether containers of this kind support probes and lifecycle hooks.
pub fn supports_probes(kind: ContainerKind) -> bool {
    matches!(kind, ContainerKind::Sidecar | ContainerKind::Regular)
}
