//! Runs the pod of a stack's service in the network, IPC or PID namespace of another service, the owner.
//!
//! The pod's sandbox joins the owner's running container, and the pod's containers join that sandbox as
//! usual. A sandbox that joins a network never gets one of its own, so nothing can fall back to that. When
//! the owner's container ends, [`stop_stranded`] stops the sandbox. The pod's worker then sets the pod up
//! again, as after the loss of any sandbox, and waits for the owner's next container.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::model::PodModel;
use crate::model::stack::{one_off, pods};
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::container_settings::{ContainerSettings, Join, SharedNamespace};
use crate::reconcile::{EventType, Object};
use crate::runtime::engine::{self, Container, ContainerSpec, EngineError, Namespace, State};
use crate::runtime::volumes::copies::restore_test;
use crate::runtime::worker::attempt::attempt_of;
use crate::runtime::{Host, Kubelet, labels, volumes};
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// On a sandbox: its [`Joined`], as JSON.
pub(in crate::runtime) const JOINED_LABEL: &str = "io.clusterd.joined";
/// Where containers have their shared memory. No volume can have this name, so among a pod's volumes it
/// stands for the owner's volume at that path.
pub(in crate::runtime) const SHARED_MEMORY: &str = "/dev/shm";
/// The reason of the event, and of the state of a container, while a pod waits for an owner.
pub(in crate::runtime) const WAITING_REASON: &str = "WaitingForService";
/// The files in a pod's directory that belong to its network.
pub(in crate::runtime) const NETWORK_FILES: [&str; 2] = ["etc-hosts", "resolv.conf"];
/// How long a pod that is asked to leave may take beyond its grace period.
const LEAVING_TIME: Duration = Duration::from_secs(5);
const POLLING: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The namespaces that a sandbox takes from other pods.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::runtime) struct Joined {
    owners: BTreeMap<SharedNamespace, Owner>,
    /// The volume that the owner of the IPC namespace has at [`SHARED_MEMORY`], as with `shm_size`.
    pub shared_memory: Option<PathBuf>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Owner {
    pod_uid: String,
    container_id: String,
}

/// The pod of a restore test is a copy that must reach nothing of the running stack.
fn wanted(model: &PodModel) -> BTreeMap<SharedNamespace, Join> {
    if restore_test::is_check(model) {
        BTreeMap::new()
    } else {
        ContainerSettings::of(&model.pod).joins
    }
}

/// Whether a pod uses the network of another, and so has no address.
pub(in crate::runtime) fn joins_network(model: &PodModel) -> bool {
    wanted(model).contains_key(&SharedNamespace::Network)
}

/// Whether a pod may join a namespace of `owner`.
///
/// The owner must offer it, because otherwise the right to create pods would include a way into running ones.
/// A namespace of the host is never passed on, since Pod Security has examined only the joining pod's own
/// spec.
fn may_join(pod: &Pod, kind: SharedNamespace, join: &Join, owner: &Pod) -> bool {
    let Some(spec) = &owner.spec else { return false };
    let is_of_host = match kind {
        SharedNamespace::Network => spec.host_network,
        SharedNamespace::Ipc => spec.host_ipc,
        SharedNamespace::Pid => spec.host_pid,
    };

    owner.namespace() == pod.namespace()
        && pod.label(STACK_LABEL).is_some_and(|stack| owner.label(STACK_LABEL) == Some(stack))
        && owner.label(SERVICE_LABEL) == Some(join.service.as_str())
        && !one_off::is_one_off(owner)
        && is_of_host != Some(true)
        && ContainerSettings::of(owner).shares.contains(&kind)
}

fn is_running(container: &Container) -> bool {
    matches!(container.state, State::Running { .. })
}

/// Returns the id of the container of a service's pod, if it runs, is not being stopped, and is as
/// healthy as `join` demands.
async fn usable_container(host: &Host, owner: &Pod, join: &Join) -> Option<String> {
    let name = &owner.spec.as_ref()?.containers.first()?.name;
    let started = host.started_containers(owner, name).await;
    let started = started.inspect_err(|error| tracing::debug!(%error, "failed to list containers"));
    let container = started.ok()?.pop().filter(is_running)?;
    if pods::interruption(owner).is_some_and(|runs| runs.covers(name, attempt_of(&container))) {
        return None;
    }
    let id = container.id;

    // The status may still describe the container's previous run.
    let is_healthy = pods::container(owner).is_some_and(|status| {
        status.ready && status.container_id.as_ref().is_some_and(|known| known.ends_with(&id))
    });
    (is_healthy || !join.when_healthy).then_some(id)
}

fn shared_memory_of(host: &Host, owner: &Pod) -> Option<PathBuf> {
    let spec = owner.spec.as_ref()?;
    let mut mounts = spec.containers.first()?.volume_mounts.iter().flatten();
    let mount = mounts.find(|mount| mount.mount_path == SHARED_MEMORY)?;

    let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
    let is_in_memory = volume.empty_dir.as_ref()?.medium.as_deref() == Some("Memory");
    is_in_memory.then(|| volumes::volume_dir(&host.config.pod_dir(owner.uid()), volume))
}

impl Joined {
    /// Waits until each service whose namespace the pod joins runs on this node.
    pub(in crate::runtime) async fn wait_for_owners(host: &Host, model: &PodModel) -> Self {
        let wanted = wanted(model);
        let mut retry = Retry::new(POLLING);

        'search: loop {
            let mut joined = Self::default();
            for (kind, join) in &wanted {
                if joined.add_owner(host, &model.pod, *kind, join).await {
                    continue;
                }

                if retry.failures() == 0 {
                    let state = if join.when_healthy { "is healthy" } else { "runs" };
                    let message = format!(
                        "Waiting until {} {state} on this node, to join its namespaces",
                        join.service
                    );
                    host.pod_event(model, EventType::Normal, WAITING_REASON, message);
                }
                retry.sleep().await;
                continue 'search;
            }
            return joined;
        }
    }

    /// Returns whether the service has a usable pod. Of several, the oldest is joined, as in Docker Compose.
    async fn add_owner(
        &mut self,
        host: &Host,
        pod: &Pod,
        kind: SharedNamespace,
        join: &Join,
    ) -> bool {
        let mut candidates = host.pods.list(pod.namespace());
        candidates.retain(|owner| !owner.is_deleting() && may_join(pod, kind, join, owner));
        candidates.sort_stable_by_key(|owner| {
            owner.metadata.creation_timestamp.as_ref().map(|time| time.0)
        });

        for owner in candidates {
            let Some(container_id) = usable_container(host, &owner, join).await else { continue };
            if kind == SharedNamespace::Ipc {
                self.shared_memory = shared_memory_of(host, &owner);
            }

            self.owners.insert(kind, Owner { pod_uid: owner.uid().to_owned(), container_id });
            return true;
        }
        false
    }

    pub(in crate::runtime) fn of_sandbox(sandbox: &Container) -> Self {
        let label = sandbox.labels.get(JOINED_LABEL);
        label.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Puts a new sandbox into the owners' namespaces.
    pub(in crate::runtime) fn apply(&self, sandbox: &mut ContainerSpec) {
        for (kind, owner) in &self.owners {
            let namespace = Namespace::Of(owner.container_id.clone());
            match kind {
                SharedNamespace::Network => {
                    sandbox.network = namespace;
                    // Docker takes the host name from the owner, and refuses another.
                    sandbox.hostname.clear();
                }
                SharedNamespace::Ipc => sandbox.ipc = namespace,
                SharedNamespace::Pid => sandbox.pid = namespace,
            }
        }

        if !self.owners.is_empty() {
            sandbox.labels.insert(JOINED_LABEL.to_owned(), json!(self).to_string());
        }
    }

    /// Gives a pod the `/etc/hosts` and `/etc/resolv.conf` of its network's owner. They are links and no
    /// copies, because a VPN writes its own name server there once it is connected.
    pub(in crate::runtime) async fn link_network_files(
        &self,
        host: &Host,
        pod_dir: &Path,
    ) -> io::Result<()> {
        let Some(owner) = self.owners.get(&SharedNamespace::Network) else { return Ok(()) };
        tokio::fs::create_dir_all(pod_dir).await?;

        for name in NETWORK_FILES {
            let link = pod_dir.join(name);
            if tokio::fs::try_exists(&link).await? {
                tokio::fs::remove_file(&link).await?;
            }
            tokio::fs::hard_link(host.config.pod_dir(&owner.pod_uid).join(name), link).await?;
        }
        Ok(())
    }

    /// Returns the address at which the pod's ports are, if it has joined a network.
    pub(in crate::runtime) fn address(&self, host: &Host) -> Option<IpAddr> {
        let owner = self.owners.get(&SharedNamespace::Network)?.pod(host)?;
        owner.status.as_ref()?.pod_ip.as_ref()?.parse().ok()
    }
}

impl Owner {
    fn pod(&self, host: &Host) -> Option<Arc<Pod>> {
        host.pods.list("").into_iter().find(|pod| pod.uid() == self.pod_uid)
    }

    async fn has_ended(&self, host: &Host) -> engine::Result<bool> {
        match host.engine.inspect(&self.container_id).await {
            Err(EngineError::NotFound(_)) => Ok(true),
            found => Ok(!is_running(&found?)),
        }
    }
}

/// Whether the end of a container with these labels can leave another pod in its namespaces.
pub(in crate::runtime) fn may_be_joined(
    host: &Host,
    of_container: &BTreeMap<String, String>,
) -> bool {
    let label = |name: &str| of_container.get(name).map_or("", String::as_str);
    match host.pods.get(label(labels::POD_NAMESPACE), label(labels::POD_NAME)) {
        Some(pod) => !ContainerSettings::of(&pod).shares.is_empty(),
        // A pod that was deleted by force has left the API before its container ends.
        None => {
            let others = host.pods.list(label(labels::POD_NAMESPACE));
            others.iter().any(|pod| !ContainerSettings::of(pod).joins.is_empty())
        }
    }
}

/// Returns this node's running sandboxes that have joined another pod, or none if the engine fails.
async fn joining_sandboxes(host: &Host) -> Vec<Container> {
    let listed = host.engine.list(JOINED_LABEL, "").await;
    let listed = listed.inspect_err(|error| tracing::debug!(%error, "failed to list sandboxes"));

    let mut sandboxes = listed.unwrap_or_default();
    sandboxes.retain(|sandbox| {
        is_running(sandbox) && sandbox.labels.get(labels::NODE) == Some(&host.config.name)
    });
    sandboxes
}

/// Before a container is stopped or restarted on request, lets the pods in its namespaces stop gracefully.
pub(in crate::runtime) async fn dismiss_joiners(host: &Host, owner: &Pod, container_id: &str) {
    if pods::interruption(owner).is_none() || ContainerSettings::of(owner).shares.is_empty() {
        return;
    }

    let mut sandboxes = joining_sandboxes(host).await;
    sandboxes.retain(|sandbox| {
        Joined::of_sandbox(sandbox).owners.values().any(|owner| owner.container_id == container_id)
    });
    let stops = sandboxes.iter().map(|sandbox| async move {
        if let Err(error) = dismiss(host, sandbox).await {
            tracing::debug!(container = %sandbox.id, %error, "failed to stop a sandbox");
        }
    });
    futures::future::join_all(stops).await;
}

/// Stops a sandbox, and waits until the pod's worker has stopped the containers in it.
async fn dismiss(host: &Host, sandbox: &Container) -> engine::Result<()> {
    host.engine.stop(&sandbox.id, Duration::ZERO).await?;

    let grace = sandbox.labels.get(labels::GRACE).and_then(|text| text.parse().ok());
    let patience = Duration::from_secs(grace.unwrap_or(0)).saturating_add(LEAVING_TIME);
    let emptied = tokio::time::timeout(patience, async {
        let mut retry = Retry::new(POLLING);
        while !containers_in(host, sandbox).await?.is_empty() {
            retry.sleep().await;
        }
        Ok(())
    });

    match emptied.await {
        Ok(result) => result,
        Err(_) => kill_all(host, &containers_in(host, sandbox).await?).await,
    }
}

/// Returns the running containers of a sandbox.
async fn containers_in(host: &Host, sandbox: &Container) -> engine::Result<Vec<Container>> {
    let mut containers = host.engine.list(labels::SANDBOX_ID, &sandbox.id).await?;
    containers.retain(is_running);
    Ok(containers)
}

async fn kill_all(host: &Host, containers: &[Container]) -> engine::Result<()> {
    let kills = containers.iter().map(|container| host.engine.kill(&container.id));
    futures::future::join_all(kills).await.into_iter().collect()
}

/// Stops the sandboxes whose owner's container has ended. After a failure, the next relist tries again.
pub(in crate::runtime) async fn stop_stranded(kubelet: &Kubelet) {
    let sandboxes = joining_sandboxes(kubelet).await;
    let stops = sandboxes.iter().map(|sandbox| async move {
        if let Err(error) = stop_if_stranded(kubelet, sandbox).await {
            tracing::debug!(container = %sandbox.id, %error, "failed to stop a sandbox");
        }
    });
    futures::future::join_all(stops).await;
}

async fn stop_if_stranded(kubelet: &Kubelet, sandbox: &Container) -> engine::Result<()> {
    // The network comes first in this order.
    for (kind, owner) in &Joined::of_sandbox(sandbox).owners {
        if !owner.has_ended(kubelet).await? {
            continue;
        }

        let stop_sandbox = kubelet.engine.stop(&sandbox.id, Duration::ZERO);
        if *kind != SharedNamespace::Network || may_stop_gracefully(kubelet, owner).await {
            return stop_sandbox.await;
        }

        // Without its VPN, a network that is still connected would send the pod's traffic in the clear.
        // The containers come first, because the worker sends them the stop signal once the sandbox is gone.
        let containers = containers_in(kubelet, sandbox).await?;
        let (killed, stopped) = tokio::join!(kill_all(kubelet, &containers), stop_sandbox);
        return killed.and(stopped);
    }
    Ok(())
}

/// Whether a pod may take its time to leave a network whose owner has ended.
///
/// If the owner will not run again, this disconnects the network ahead of its teardown. When the host shuts
/// down, all pods have been told to stop at the same time.
async fn may_stop_gracefully(kubelet: &Kubelet, owner: &Owner) -> bool {
    if let Some(pod) = owner.pod(kubelet)
        && !pod.is_deleting()
        && !kubelet.workers.is_stopping(&pod)
    {
        return !may_set_routes(&pod) || kubelet.shutdown.check_admission().is_some();
    }

    let detached = kubelet.network.detach(&owner.pod_uid).await;
    detached.inspect_err(|error| tracing::debug!("failed to detach a network: {error:#}")).is_ok()
}

/// Whether a pod has the privileges that a VPN needs.
fn may_set_routes(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers.filter_map(|container| container.security_context.as_ref()).any(|context| {
        let mut added = context.capabilities.iter().flat_map(|all| all.add.iter().flatten());
        context.privileged == Some(true)
            || added.any(|name| name.ends_with("NET_ADMIN") || name == "ALL")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::container_settings::CONTAINER_SETTINGS;
    use crate::object::{Value, meta};

    #[test]
    fn only_an_offered_namespace_of_the_same_stack_is_joined() {
        let vpn = json!({"spec": {"containers": []}, "metadata": {"namespace": "media",
            "labels": {STACK_LABEL: "media", SERVICE_LABEL: "vpn"},
            "annotations": {CONTAINER_SETTINGS: r#"{"shares":["network"]}"#}}});
        let pod = json!({"metadata": {"namespace": "media", "labels": {STACK_LABEL: "media"}}});
        let pod = Pod::from_value(pod).unwrap();
        let join = Join { service: "vpn".to_owned(), when_healthy: false };
        let joins =
            |kind, owner: Value| may_join(&pod, kind, &join, &Pod::from_value(owner).unwrap());

        assert!(joins(SharedNamespace::Network, vpn.clone()));
        assert!(!joins(SharedNamespace::Pid, vpn.clone()));
        for (path, value) in [
            (&["metadata", "namespace"][..], json!("other")),
            (&["metadata", "labels", STACK_LABEL], json!("other")),
            (&["metadata", "labels", SERVICE_LABEL], json!("other")),
            (&["metadata", "labels", one_off::ONE_OFF], json!("vpn")),
            (&["spec", "hostNetwork"], json!(true)),
        ] {
            let mut other = vpn.clone();
            meta::set(&mut other, path, value);
            assert!(!joins(SharedNamespace::Network, other), "{path:?}");
        }
    }
}
