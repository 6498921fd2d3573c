//! Pod setup: volumes and tokens, the sandbox, its network, `/etc/hosts` and `/etc/resolv.conf`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::event::CreatedSandbox;
use super::ops::early;
use super::{Mailbox, RETRY, ReadySandbox, one_writer, plan};
use crate::client::{Target, WriteOptions};
use crate::object::container_settings::{ContainerSettings, SharedNamespace};
use crate::object::rehearsal::RUN_UNCONFINED;
use crate::object::{Gvr, Status, meta, time};
use crate::reconcile::{EventType, Object};
use crate::runtime::cgroups::CgroupLimits;
use crate::runtime::credentials::PodCredentials;
use crate::runtime::csi::kubelet_dir;
use crate::runtime::engine::{Container, ContainerSpec, EngineError, State};
use crate::runtime::images::embedded;
use crate::runtime::kubelet::families::host_port_warning;
use crate::runtime::pod::config_cache::SyncTimeout;
use crate::runtime::pod::env::Snapshot;
use crate::runtime::pod::etc_files::{self, Resolver};
use crate::runtime::pod::joined::{self, Joined, SHARED_MEMORY};
use crate::runtime::pod::model::PodModel;
use crate::runtime::pod::placement::{Placement, PlacementError};
use crate::runtime::pod::shims::StartOutcome;
use crate::runtime::pod::{config_cache, container_spec};
use crate::runtime::volumes::copies::restore_test;
use crate::runtime::volumes::stack::{host_paths, rescue};
use crate::runtime::volumes::{self, Tokens, VolumeError, Volumes};
use crate::runtime::{Host, Kubelet, SharedKubelet, devices, labels};
use crate::stdx::tasks::blocking::spawn_blocking;

/// The file in which systemd-resolved lists the name servers that it forwards to.
const RESOLVED_SERVERS: &str = "/run/systemd/resolve/resolv.conf";
/// How long a terminating pod waits for its ConfigMaps and Secrets, as after a restart of the kubelet.
const TERMINATING_SOURCES_TIMEOUT: Duration = Duration::from_secs(2);
const HOST_PATH_RETRY: Duration = Duration::from_secs(2);

/// A step of a pod's setup has failed. The messages appear in the pod's events.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetupError {
    #[error("the pod is terminating")]
    Terminating,
    #[error(transparent)]
    ManagedVolumes(#[from] volumes::manager::StoppedWaiting),
    #[error(transparent)]
    Claims(#[from] devices::ClaimError),
    #[error(transparent)]
    Sources(#[from] SyncTimeout),
    #[error("failed to fetch token: {0}")]
    Token(#[source] Box<Status>),
    #[error("{0:#}")]
    KubeletDir(anyhow::Error),
    #[error("{0:#}")]
    Data(anyhow::Error),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    VolumeTask(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("the sandbox exited immediately after starting")]
    SandboxExited,
    #[error(
        "this cluster is a rehearsal, and cannot confine a pod in the host's network: to start it \
         anyway, annotate it with {RUN_UNCONFINED}=true"
    )]
    Unconfined,
    #[error("failed to set up pod network: {0:#}")]
    Network(anyhow::Error),
    #[error("cannot write the pod's files: {0}")]
    Files(#[source] std::io::Error),
}

/// A running sandbox whose network is attached.
#[derive(Debug)]
struct AttachedSandbox {
    container: Container,
    /// Empty for a pod in the host's network, and for one without a network.
    addresses: Vec<IpAddr>,
}

/// The volumes whose content the kubelet writes itself.
struct PreparedVolumes {
    volumes: Volumes,
    /// When the first of the projected tokens must be renewed.
    renew: Option<Timestamp>,
}

struct IssuedToken {
    token: String,
    renew: Timestamp,
}

/// Waits for the watches of a pod's ConfigMaps and Secrets. They never start once the pod is removed from the
/// API, because the node may then no longer read these objects.
async fn wait_for_sources(
    host: &Host,
    model: &PodModel,
    credentials: Option<&PodCredentials>,
    stop: &CancellationToken,
) -> Result<(), SetupError> {
    let wanted = config_cache::referenced_objects(model);
    give_up_after_stop(host.sources.read_synced(model.pod.namespace(), &wanted), stop).await??;

    if let Some(credentials) = credentials {
        give_up_after_stop(credentials.wait_for_answers(), stop).await?;
    }
    Ok(())
}

async fn give_up_after_stop<T>(
    work: impl Future<Output = T>,
    stop: &CancellationToken,
) -> Result<T, SetupError> {
    let timeout = async {
        stop.cancelled().await;
        tokio::time::sleep(TERMINATING_SOURCES_TIMEOUT).await;
    };

    tokio::select! {
        biased;
        result = work => Ok(result),
            () = timeout => Err(SetupError::Terminating),
    }
}

/// Reads the current inputs of a pod's environment and volumes, except Services.
pub(super) async fn read_env_and_volume_inputs(
    kubelet: &Kubelet,
    model: &PodModel,
    addresses: &[IpAddr],
) -> Result<Snapshot, SyncTimeout> {
    let wanted = config_cache::referenced_objects(model);
    let found = kubelet.sources.read_synced(model.pod.namespace(), &wanted).await?;

    Ok(Snapshot {
        config_maps: found.config_maps,
        secrets: found.secrets,
        services: Vec::new(),
        node: kubelet.downward_api_node_info(),
        addresses: addresses.to_vec(),
    })
}

/// The parameters for creating or reusing a pod's sandbox.
pub(super) struct SandboxRequest {
    /// The attempt number of a new sandbox.
    pub attempt: u32,
    /// The pod's last sandbox, which is reused if it is running.
    pub existing: Option<Container>,
    /// The limits of the pod's cgroup.
    pub limits: CgroupLimits,
    /// The name and the id of each container that has run.
    pub last_runs: Vec<(String, String)>,
    /// The worker, if it may create the pod's container while a new sandbox starts.
    pub announce_to: Option<Mailbox>,
}

/// Sets up a pod's volumes, sandbox and network, reusing whatever already exists.
pub(super) async fn set_up_pod(
    kubelet: &SharedKubelet,
    model: &PodModel,
    request: SandboxRequest,
    credentials: Option<Arc<PodCredentials>>,
    stop: &CancellationToken,
) -> Result<ReadySandbox, SetupError> {
    let is_adopted = plan::is_running(request.existing.as_ref());
    check_network(kubelet, model, is_adopted)?;

    rescue::park(kubelet, model, &request.last_runs).await.map_err(SetupError::Data)?;
    if !is_adopted {
        one_writer::wait_for_predecessors(kubelet, model, stop)
            .await
            .ok_or(SetupError::Terminating)?;
    }

    // Mount PVC, NFS and CSI volumes first, so that a pod that waits for storage holds no sandbox or IP.
    let managed = volumes::manager::wait_for_pod_mounts(kubelet, model, stop).await?;
    match is_adopted {
        true => rescue::protect_running(kubelet, model, stop),
        false => Box::pin(wait_for_host_paths(kubelet, model, stop)).await?,
    }
    devices::prepare_claims(kubelet, model, is_adopted, stop).await?;

    let announce_to = request.announce_to.clone();
    let (on_created, created) = oneshot::channel();
    let mounts = async {
        let prepared = match wait_for_sources(kubelet, model, credentials.as_deref(), stop).await {
            Ok(()) => prepare_volumes(kubelet, model, &[], credentials.clone()).await,
            Err(error) if stop.is_cancelled() => return Err(error),
            Err(error) => Err(error),
        };
        let mut prepared = prepared.inspect_err(|error| {
            kubelet.pod_event(model, EventType::Warning, "FailedMount", error.to_string());
        })?;

        prepared.volumes.extend(managed);
        if let Some(mailbox) = &announce_to {
            let pod_dir = kubelet.config.pod_dir(model.pod.uid());
            early::announce(mailbox, created, &pod_dir, prepared.volumes.clone()).await;
        }
        Ok(prepared)
    };
    let sandbox = async {
        let created = ensure_sandbox(kubelet, model, request, on_created, stop).await;
        created.inspect_err(|error| {
            // Do not emit a failure Event for a terminating pod.
            if !stop.is_cancelled() {
                let message = format!("Failed to create pod sandbox: {error}");
                kubelet.pod_event(model, EventType::Warning, "FailedCreatePodSandBox", message);
            }
        })
    };
    let (mounts, sandbox) = tokio::join!(mounts, sandbox);

    let PreparedVolumes { mut volumes, renew } = mounts?;
    let AttachedSandbox { container, addresses } = sandbox?;

    let shared_memory = Joined::of_sandbox(&container).shared_memory;
    volumes.extend(shared_memory.map(|path| (SHARED_MEMORY.to_owned(), path)));

    if !keeps_network_files(kubelet, model, is_adopted).await {
        write_pod_network_files(kubelet, model, &addresses).await.map_err(SetupError::Files)?;
    }
    Ok(ReadySandbox { sandbox: container, addresses, volumes, renew })
}

/// Fails if the node's network is not ready for the pod, or cannot confine it.
fn check_network(kubelet: &Kubelet, model: &PodModel, is_adopted: bool) -> Result<(), SetupError> {
    if kubelet.network.is_confined()
        && model.host_network()
        && model.pod.annotation(RUN_UNCONFINED) != Some("true")
    {
        let error = SetupError::Unconfined;
        kubelet.pod_event(model, EventType::Warning, "HeldBackByRehearsal", error.to_string());
        return Err(error);
    }

    // Pods in the host's network start anyway: one of them may install the network plug-in.
    if !model.host_network()
        && !is_adopted
        && let Some(reason) = kubelet.network.not_ready_reason()
    {
        kubelet.pod_event(model, EventType::Warning, "NetworkNotReady", reason.clone());
        return Err(SetupError::Network(anyhow::anyhow!(reason)));
    }
    Ok(())
}

/// Waits while a stack's bound directory is missing or being restored. The setup would create an empty one.
async fn wait_for_host_paths(
    kubelet: &Kubelet,
    model: &PodModel,
    stop: &CancellationToken,
) -> Result<(), SetupError> {
    let guarded = stop.run_until_cancelled(async {
        let mut reported = String::new();
        while let Err(error) = host_paths::guard(kubelet, model).await {
            let message = format!("{error:#}");
            if message != std::mem::replace(&mut reported, message.clone()) {
                kubelet.pod_event(model, EventType::Warning, "FailedMount", message);
            }
            tokio::time::sleep(HOST_PATH_RETRY).await;
        }
    });
    guarded.await.ok_or(SetupError::Terminating)
}

async fn ensure_sandbox(
    kubelet: &Kubelet,
    model: &PodModel,
    request: SandboxRequest,
    on_created: oneshot::Sender<CreatedSandbox>,
    stop: &CancellationToken,
) -> Result<AttachedSandbox, SetupError> {
    let SandboxRequest { attempt, existing, limits, .. } = request;
    let pod = model.reference();
    let has_pod_network = has_pod_network(model);
    let mut prepared = Ok(());

    let (container, is_new) = match existing {
        Some(running) if plan::is_running(Some(&running)) => (running, false),
        dead => {
            // The sandbox has exited, or the previous kubelet process died before starting it.
            if let Some(dead) = dead {
                kubelet.engine.remove(&dead.id).await?;
            }
            if attempt > 0 {
                kubelet.cgroups.forget_driver();
            }

            let joined = Box::pin(join_other_services(kubelet, model, stop)).await?;

            // A low CPU limit would slow down the start of the sandbox, so it is set afterwards.
            let initial = CgroupLimits { cpu_quota: None, ..limits };
            let placement = Placement::prepare(kubelet, model, &initial).await?;

            let permit = tokio::select! {
                permit = kubelet.turns.sandbox() => permit,
                () = stop.cancelled() => return Err(SetupError::Terminating),
            };
            let create = create_sandbox(kubelet, model, attempt, &placement, &joined, on_created);
            let prepare_network = async {
                if has_pod_network {
                    prepared = kubelet.network.prepare(&pod).await;
                }
            };
            let (created, ()) = tokio::join!(permit.run(create), prepare_network);
            (created.inspect_err(|_| kubelet.cgroups.forget_driver())?, true)
        }
    };

    if !is_new || limits.cpu_quota.is_some() {
        let placement = Placement::from_sandbox(&container);
        if let Err(error) = placement.set_pod_limits(kubelet, model, &limits).await {
            kubelet.cgroups.warn_once(&error);
        }
    }

    if !has_pod_network {
        return Ok(AttachedSandbox { container, addresses: Vec::new() });
    }
    let State::Running { pid, .. } = container.state else {
        return Err(SetupError::SandboxExited);
    };

    let netns = PathBuf::from(format!("/proc/{pid}/ns/net"));
    let attached = match prepared {
        Ok(()) => attach_network(kubelet, model, &netns).await,
        Err(error) => Err(error),
    };
    match attached {
        Ok(addresses) => Ok(AttachedSandbox { container, addresses }),
        Err(error) => {
            // Remove a newly created sandbox, so that the retry starts clean. Keep a pre-existing
            // sandbox: its containers may be running with a working network.
            if is_new {
                try_remove_container(kubelet, &container.id).await;
            }
            Err(SetupError::Network(error))
        }
    }
}

fn has_pod_network(model: &PodModel) -> bool {
    !model.host_network() && !restore_test::is_check(model) && !joined::joins_network(model)
}

/// Waits for the services whose namespaces a new sandbox joins, if there are any.
async fn join_other_services(
    host: &Host,
    model: &PodModel,
    stop: &CancellationToken,
) -> Result<Joined, SetupError> {
    let joined = stop.run_until_cancelled(Joined::wait_for_owners(host, model)).await;
    let joined = joined.ok_or(SetupError::Terminating)?;

    let pod_dir = host.config.pod_dir(model.pod.uid());
    joined.link_network_files(host, &pod_dir).await.map_err(SetupError::Files)?;
    Ok(joined)
}

/// Connects a sandbox to the pod network, and returns the pod's addresses.
async fn attach_network(
    kubelet: &Kubelet,
    model: &PodModel,
    netns: &Path,
) -> anyhow::Result<Vec<IpAddr>> {
    let ports = kubelet.config.normalize_host_ports(model.port_mappings());
    let assigned = kubelet.network.attach(&model.reference(), netns, &ports).await?;
    let addresses = kubelet.config.pod_ips(&assigned);

    if let Some(message) = ports.iter().find_map(|port| host_port_warning(port, &addresses)) {
        kubelet.pod_event(model, EventType::Warning, "HostPortNotForwarded", message);
    }
    Ok(addresses)
}

/// Removes a container whose removal is repeated later if it fails, at the latest with its pod.
pub(super) async fn try_remove_container(host: &Host, id: &str) {
    if let Err(error) = host.engine.remove(id).await {
        tracing::debug!(container = %id, %error, "failed to remove container");
    }
}

async fn create_sandbox(
    kubelet: &Kubelet,
    model: &PodModel,
    attempt: u32,
    placement: &Placement,
    joined: &Joined,
    on_created: oneshot::Sender<CreatedSandbox>,
) -> Result<Container, EngineError> {
    let spec_for = |placement: &Placement| {
        let mut spec = container_spec::sandbox(kubelet, model, attempt, embedded::PAUSE_IMAGE);
        placement.apply_to_sandbox(model, &mut spec);
        joined.apply(&mut spec);
        spec
    };

    let spec = spec_for(placement);
    let mut id = create_sandbox_container(kubelet, model, attempt, &spec).await?;
    // Nobody listens unless the pod's container is created early.
    on_created.send(CreatedSandbox { id: id.clone(), placement: placement.clone() }).ok();
    let outcome = kubelet.shims.start_sandbox(&*kubelet.engine, model, &spec, &id).await?;

    if outcome == StartOutcome::Stuck {
        kubelet.shims.leave(model.pod.uid());
        kubelet.engine.remove(&id).await?;

        let spec = spec_for(&placement.with_own_shim());
        id = create_sandbox_container(kubelet, model, attempt, &spec).await?;
        kubelet.engine.start(&id).await?;
    }
    kubelet.engine.inspect(&id).await
}

async fn create_sandbox_container(
    host: &Host,
    model: &PodModel,
    attempt: u32,
    spec: &ContainerSpec,
) -> Result<String, EngineError> {
    match host.engine.create(spec).await {
        Err(EngineError::NotFound(_)) => {
            // The pause image was removed, so load it again.
            embedded::load_pause_image(&*host.engine).await?;
            host.engine.create(spec).await
        }
        Err(EngineError::Conflict(_)) => {
            // The previous kubelet process died after creating a sandbox with this name.
            remove_container_attempt(host, model, labels::SANDBOX_NAME, attempt).await?;
            host.engine.create(spec).await
        }
        other => other,
    }
}

pub(super) async fn remove_container_attempt(
    host: &Host,
    model: &PodModel,
    container: &str,
    attempt: u32,
) -> Result<(), EngineError> {
    for found in host.engine.list(labels::POD_UID, model.pod.uid()).await? {
        let named = found.labels.get(labels::CONTAINER).is_some_and(|name| name == container);
        if named && plan::attempt_of(&found) == attempt {
            host.engine.remove(&found.id).await?;
        }
    }
    Ok(())
}

/// Whether `/etc/hosts` and `/etc/resolv.conf` belong to a shared network that is in use. A VPN may have
/// written its own name server there.
async fn keeps_network_files(host: &Host, model: &PodModel, is_adopted: bool) -> bool {
    let is_owner = ContainerSettings::of(&model.pod).shares.contains(&SharedNamespace::Network);
    let last_written = host.config.pod_dir(model.pod.uid()).join("resolv.conf");

    joined::joins_network(model)
        || (is_owner && is_adopted && tokio::fs::metadata(last_written).await.is_ok())
}

async fn write_pod_network_files(
    kubelet: &Kubelet,
    model: &PodModel,
    addresses: &[IpAddr],
) -> std::io::Result<()> {
    let domain = &kubelet.config.cluster_domain;
    let pod_dir = kubelet.config.pod_dir(model.pod.uid());
    tokio::fs::create_dir_all(&pod_dir).await?;

    let own_hosts = match model.host_network() {
        true => read_optional_host_file("/etc/hosts").await,
        false => String::new(),
    };
    let mut hosts = etc_files::hosts(model, domain, addresses, &own_hosts);
    hosts.push_str(&etc_files::host_gateway_lines(model, addresses, kubelet.config.ips));
    // Write the hosts file in place, because running containers have its inode bind-mounted.
    tokio::fs::write(pod_dir.join("etc-hosts"), hosts).await?;

    let resolver = read_host_resolv_conf(kubelet, model, addresses).await?;
    let servers = kubelet.config.name_servers(addresses);
    let mut resolver = etc_files::pod_resolver(model, &servers, domain, &resolver);
    for warning in resolver.fit_limits() {
        kubelet.pod_event(model, EventType::Warning, "DNSConfigForming", warning);
    }
    tokio::fs::write(pod_dir.join("resolv.conf"), resolver.into_resolv_conf()).await
}

async fn read_host_file(path: PathBuf) -> std::io::Result<String> {
    spawn_blocking(move || crate::stdx::encoding::text::read(path)).await?
}

/// Reads a file without which a pod can still start. An unreadable one counts as empty.
async fn read_optional_host_file(path: &str) -> String {
    read_host_file(path.into()).await.unwrap_or_else(|error| {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::warn!(%path, %error, "failed to read a file of the host");
        }
        String::new()
    })
}

/// Returns the resolver configuration that a pod inherits from the node. A name server on the node's
/// loopback address or in another IP family is unreachable for the pod, so the servers behind
/// systemd-resolved replace it, or else the cluster's DNS server, which forwards to it.
async fn read_host_resolv_conf(
    kubelet: &Kubelet,
    model: &PodModel,
    addresses: &[IpAddr],
) -> std::io::Result<String> {
    match &kubelet.options.resolv_conf {
        Some(path) if path.as_os_str().is_empty() => return Ok(String::new()),
        Some(path) => {
            let describe = |error| std::io::Error::other(format!("{}: {error}", path.display()));
            return read_host_file(path.clone()).await.map_err(describe);
        }
        None => {}
    }

    let own = read_optional_host_file("/etc/resolv.conf").await;
    let resolver = Resolver::parse(&own);
    if model.host_network() || resolver.is_reachable_from(addresses) {
        return Ok(own);
    }

    let resolved = read_optional_host_file(RESOLVED_SERVERS).await;
    if Resolver::parse(&resolved).is_reachable_from(addresses) {
        return Ok(resolved);
    }

    let servers = kubelet.config.name_servers(addresses);
    Ok(servers.first().map_or(own, |&server| resolver.resolv_conf_with_server(server)))
}

async fn prepare_volumes(
    kubelet: &Kubelet,
    model: &PodModel,
    addresses: &[IpAddr],
    credentials: Option<Arc<PodCredentials>>,
) -> Result<PreparedVolumes, SetupError> {
    let pod_dir = kubelet.config.pod_dir(model.pod.uid());
    let snapshot = read_env_and_volume_inputs(kubelet, model, addresses).await?;
    let (tokens, renew) = request_projected_tokens(kubelet, model).await?;

    let own_model = model.clone();
    let node_dir = kubelet.config.data_dir.clone();
    let prepared = spawn_blocking(move || {
        let warning =
            kubelet_dir::ensure_mounted(&node_dir, &own_model).map_err(SetupError::KubeletDir)?;

        let volumes = match credentials {
            Some(credentials) => credentials.prepare_volumes(&own_model, &snapshot, tokens),
            None => volumes::prepare(&pod_dir, &own_model, &snapshot, &tokens),
        };
        Ok::<_, SetupError>((volumes, warning))
    });

    let (volumes, warning) = prepared.await??;
    if let Some(warning) = warning {
        kubelet.pod_event(model, EventType::Warning, "ForeignKubeletDir", warning.to_string());
    }
    Ok(PreparedVolumes { volumes: volumes?, renew })
}

/// Rewrites a pod's volumes with current content; returns the time of the next token renewal.
pub(super) async fn refresh_volume_content(
    kubelet: SharedKubelet,
    model: Arc<PodModel>,
    addresses: Vec<IpAddr>,
    credentials: Option<Arc<PodCredentials>>,
) -> Result<Option<Timestamp>, SetupError> {
    Ok(prepare_volumes(&kubelet, &model, &addresses, credentials).await?.renew)
}

/// Requests tokens for all projected volumes; also returns the earliest renewal time.
async fn request_projected_tokens(
    host: &Host,
    model: &PodModel,
) -> Result<(Tokens, Option<Timestamp>), SetupError> {
    let mut tokens = Tokens::new();
    let mut renew: Option<Timestamp> = None;
    for volume in model.spec().volumes.iter().flatten() {
        let sources = volume.projected.iter().flat_map(|all| all.sources.iter().flatten());
        for source in sources.filter_map(|source| source.service_account_token.as_ref()) {
            let IssuedToken { token, renew: due } =
                get_service_account_token(host, model, source).await?;
            renew = Some(renew.map_or(due, |known| known.min(due)));
            tokens.insert((volume.name.clone(), source.path.clone()), token);
        }
    }

    Ok((tokens, renew))
}

async fn get_service_account_token(
    host: &Host,
    model: &PodModel,
    source: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
) -> Result<IssuedToken, SetupError> {
    let account = model.spec().service_account_name.as_deref().filter(|name| !name.is_empty());
    let account = account.unwrap_or("default");
    let pod = &model.pod;
    let audiences: Vec<&str> =
        source.audience.as_deref().filter(|text| !text.is_empty()).into_iter().collect();
    let requested_seconds = source.expiration_seconds.unwrap_or(3600);
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {
            "audiences": audiences,
            "expirationSeconds": requested_seconds,
            "boundObjectRef": {
                "apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid(),
            },
        },
    });

    let accounts = Gvr::new("", "v1", "serviceaccounts");
    let target = Target::object(&accounts, pod.namespace(), account).sub("token");
    let response = host.client.create(&target, body, &WriteOptions::default()).await;
    let response = response.map_err(|status| SetupError::Token(Box::new(status)))?;

    let token = meta::text(&response, &["status", "token"]).to_owned();
    let now = host.clock.now();
    let expires = time::parse(meta::text(&response, &["status", "expirationTimestamp"]));
    let lifetime =
        expires.map_or(RETRY, |expires| expires.duration_since(now).try_into().unwrap_or(RETRY));

    // If this host's clock is behind the master's, the token seems to last longer than it does.
    let lifetime = lifetime.min(Duration::from_secs(requested_seconds.unsigned_abs()));

    // As upstream, renew a service account token at 80% of its lifetime, and at least daily.
    let due = lifetime.mul_f64(0.8).min(Duration::from_secs(24 * 3600)).max(RETRY);
    Ok(IssuedToken { token, renew: now + due })
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;

    use super::*;
    use crate::interfaces::node::{PodRef, PortMapping, SandboxNetwork};
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use crate::runtime::tests::Fixture;
    use crate::stdx::tasks::Tasks;

    /// A pod network whose `attach` always fails.
    struct FailingNetwork;

    #[async_trait]
    impl SandboxNetwork for FailingNetwork {
        async fn attach(
            &self,
            _pod: &PodRef,
            _netns: &Path,
            _ports: &[PortMapping],
        ) -> anyhow::Result<Vec<IpAddr>> {
            anyhow::bail!("the node has no pod CIDR yet")
        }

        async fn detach(&self, _uid: &str) -> anyhow::Result<()> {
            Ok(())
        }

        async fn list(&self) -> Vec<String> {
            Vec::new()
        }
    }

    #[tokio::test]
    async fn a_network_failure_does_not_remove_an_existing_sandbox() {
        let (fixture, tasks) = (Fixture::new(), Tasks::new());
        let mut host = Arc::into_inner(fixture.unstarted_kubelet_host(&tasks)).unwrap();
        let model = pod_model_from_spec(json!({"containers": [{"name": "main"}]}));
        let stop = CancellationToken::new();
        let limits = CgroupLimits::for_pod(&model, None);
        let request = |attempt, existing| SandboxRequest {
            attempt,
            existing,
            limits,
            last_runs: Vec::new(),
            announce_to: None,
        };
        let sandbox = ensure_sandbox(&host, &model, request(0, None), oneshot::channel().0, &stop)
            .await
            .unwrap()
            .container;
        Arc::get_mut(&mut host.host).unwrap().network = Arc::new(FailingNetwork);
        for (attempt, existing) in [(0, Some(sandbox.clone())), (1, None)] {
            let error = ensure_sandbox(
                &host,
                &model,
                request(attempt, existing),
                oneshot::channel().0,
                &stop,
            )
            .await
            .unwrap_err();
            assert!(error.to_string().contains("no pod CIDR"), "{error}");
            let left = host.engine.list(labels::POD_UID, model.pod.uid()).await.unwrap();
            assert_eq!(left, std::slice::from_ref(&sandbox), "after attempt {attempt}");
        }
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_terminating_pod_waits_only_briefly_for_its_sources() {
        let (stop, after) =
            (CancellationToken::new(), |it| tokio::time::sleep(Duration::from_secs(it)));
        assert!(give_up_after_stop(after(30), &stop).await.is_ok());
        stop.cancel();
        assert!(give_up_after_stop(after(1), &stop).await.is_ok());
        assert!(give_up_after_stop(after(30), &stop).await.is_err());
    }
}
