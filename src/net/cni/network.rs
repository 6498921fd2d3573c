//! Attaches and detaches the kubelet's pods, and tells policies, DNS and the proxy their addresses.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard, RwLock, RwLockReadGuard};

use super::attachment::Attachment;
use super::capabilities::{self, PORT_MAPPINGS};
use super::chain::Chain;
use super::rules::{self, Rules};
use super::wiring::{self, Unenforceable};
use super::{pin, plugin};
use crate::interfaces::node::{PodRef, PortMapping, SandboxNetwork};
use crate::net::config::NetworkConfig;
use crate::net::peers::plan::IpPeer;
use crate::net::podnet::ipam::PodLease;
use crate::net::podnet::{self, docker_user::ForwardRules};
use crate::reconcile::{EventType, Informer, Object as _, Recorder};
use crate::stdx::net::ip::{DualStack, Family, IpCidr};
use crate::stdx::tasks::blocking::spawn_blocking;

/// The pod network of a node with CNI plug-ins.
#[derive(Clone)]
pub(in crate::net) struct CniNetwork(Arc<State>);

pub(in crate::net) struct State {
    pub(super) config: NetworkConfig,
    /// Holds the addresses and hooks that the rest of `net` uses. It creates no link.
    registry: podnet::Network,
    nodes: Informer<Node>,
    recorder: Recorder,
    kubelet_pods: Mutex<Vec<Arc<Pod>>>,
    /// By pod UID, as on disk.
    attachments: Mutex<BTreeMap<String, Arc<Attachment>>>,
    /// Locked only on blocking threads.
    pub(super) rules: Mutex<Rules>,
    /// Commands for one pod must not overlap.
    pod_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// GC must not overlap with any of them.
    pub(super) gc_lock: RwLock<()>,
    pub(super) not_ready_reason: Mutex<Option<String>>,
    pub(super) readiness_changed: Notify,
}

impl Deref for CniNetwork {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

/// The right to run commands for one pod.
pub(super) struct Turn<'a> {
    _pod: OwnedMutexGuard<()>,
    _no_gc: RwLockReadGuard<'a, ()>,
}

impl CniNetwork {
    /// Restores the attachments of the previous process. Blocks.
    pub(super) fn open(
        config: NetworkConfig,
        registry: podnet::Network,
        nodes: Informer<Node>,
        recorder: Recorder,
    ) -> anyhow::Result<Self> {
        let mut attachments = BTreeMap::new();
        for attachment in Attachment::load_all(&config.cni_directory)? {
            if attachment.result.is_none() {
                plugin::kill_leftovers(&attachment.id);
            }
            attachments.insert(attachment.pod.uid.clone(), Arc::new(attachment));
        }

        let network = Self(Arc::new(State {
            rules: Mutex::new(Rules::open(config.stacks.map(|stack| stack.cluster))?),
            config,
            registry,
            nodes,
            recorder,
            kubelet_pods: Mutex::default(),
            attachments: Mutex::new(attachments),
            pod_locks: Mutex::default(),
            gc_lock: RwLock::default(),
            not_ready_reason: Mutex::default(),
            readiness_changed: Notify::new(),
        }));
        network.publish()?;
        Ok(network)
    }

    pub(super) async fn turn(&self, uid: &str) -> Turn<'_> {
        let lock = {
            let mut locks = self.pod_locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(uid.to_owned()).or_default().clone()
        };
        Turn { _pod: lock.lock_owned().await, _no_gc: self.gc_lock.read().await }
    }

    pub(super) fn attachment(&self, uid: &str) -> Option<Arc<Attachment>> {
        self.attachments.lock().get(uid).cloned()
    }

    pub(super) fn attachments(&self) -> Vec<Arc<Attachment>> {
        self.attachments.lock().values().cloned().collect()
    }

    fn remember(&self, attachment: &Attachment) {
        self.attachments.lock().insert(attachment.pod.uid.clone(), Arc::new(attachment.clone()));
    }

    /// Whether our enforcement of policies is on. `None` until an agent has learned it.
    pub(super) fn enforces_policies(&self) -> Option<bool> {
        self.registry.policies.as_ref().map_or(Some(false), |policies| policies.is_enabled())
    }

    fn may_enforce_policies(&self) -> bool {
        self.enforces_policies() != Some(false)
    }

    /// Returns an interface on which the host's firewall sees pods' packets arrive.
    pub(in crate::net) fn host_interface(&self) -> Option<String> {
        let port = self.attachments().iter().find_map(|it| it.wiring.as_ref()?.port.clone())?;
        Some(port.bridge.unwrap_or(port.name))
    }

    pub(super) async fn load_chain(&self) -> anyhow::Result<Chain> {
        let options = self.config.cni.clone();
        spawn_blocking(move || Chain::load(&options)).await?
    }

    /// Passes the attachments that are in use to the registry and to nftables. Blocks.
    pub(super) fn publish(&self) -> anyhow::Result<()> {
        // Locked first, so that an older state cannot be applied after a newer one.
        let mut rules = self.rules.lock();
        let ties_addresses = self.may_enforce_policies();

        let mut leases = BTreeMap::new();
        let mut pods = rules::Pods::new();
        for attachment in self.attachments() {
            let Some(wiring) = &attachment.wiring else { continue };
            let Some(addresses) = attachment.addresses_in(self.config.stacks) else { continue };

            // Without such a plug-in, host ports are the Service proxy's job, whoever that is.
            let mut lease = attachment.pod.clone();
            if attachment.chain.list.has_capability(PORT_MAPPINGS) || !self.config.has_proxy {
                lease.ports.clear();
            }
            leases.extend(addresses.iter().map(|address| (address, lease.clone())));

            let is_tied = ties_addresses && wiring.obstacle.is_none();
            let port = wiring.port.clone().filter(|_| is_tied);
            pods.insert(addresses.primary(), rules::Pod { addresses, port });
        }

        self.registry.set_external_leases(leases);
        Ok(rules.apply(pods)?)
    }

    fn pod_cidrs(&self) -> Option<DualStack<IpCidr>> {
        let node = self.nodes.get("", &self.config.node_name)?;
        let stacks = self.config.stacks.iter();
        DualStack::first_of_each(stacks.filter_map(|stack| IpPeer::of(&node, stack.cluster).range))
    }

    /// Creates the record of an ADD.
    async fn plan(
        &self,
        pod: &PodRef,
        netns: &Path,
        ports: &[PortMapping],
    ) -> anyhow::Result<Attachment> {
        let chain = self.load_chain().await?;
        if self.may_enforce_policies() {
            wiring::check_plugin(&chain.list)?;
        }

        let object = self.kubelet_pods.lock().iter().find(|it| it.uid() == pod.uid).cloned();
        let object = object.unwrap_or_default();
        let values = capabilities::values(&chain.list, &object, ports, self.pod_cidrs())?;

        let attachment = Attachment::new(pod, netns, ports, chain, values)?;
        if capabilities::is_bandwidth_ignored(&attachment.chain.list, &object) {
            let message = "No plug-in of the CNI configuration has the capability `bandwidth`";
            self.warn_about_pod(&attachment.pod, "BandwidthNotLimited", message.to_owned());
        }
        Ok(attachment)
    }

    /// Runs ADD. After a failure, the caller must release the pod.
    async fn add(&self, attachment: Attachment) -> anyhow::Result<()> {
        if self.config.stacks.get(Family::V6).is_some() {
            let netns =
                attachment.sandbox.namespace().context("the sandbox has exited")?.to_owned();
            let enabled = spawn_blocking(move || wiring::enable_ipv6(&netns)).await?;
            enabled.context("cannot turn on IPv6 in the sandbox")?;
        }

        let directory = self.config.cni_directory.clone();
        let mut attachment =
            spawn_blocking(move || attachment.save(&directory).map(|()| attachment)).await??;
        self.remember(&attachment);

        let id = attachment.id.clone();
        let netns = attachment.sandbox.namespace().context("the sandbox has exited")?.to_owned();
        spawn_blocking(move || pin::create(&id, &netns)).await??;

        let result = attachment.chain.add(&attachment.call()).await?;
        attachment.result = Some(result);
        self.remember(&attachment);

        let this = self.clone();
        spawn_blocking(move || this.put_to_use(attachment)).await?
    }

    /// Verifies what the plug-ins have done, and records that the pod uses it. Blocks.
    fn put_to_use(&self, mut attachment: Attachment) -> anyhow::Result<()> {
        let stacks = self.config.stacks;
        let addresses = attachment.addresses();
        let result = attachment.result.as_ref().filter(|_| !addresses.is_empty());
        let result = result.context("the CNI plug-ins returned no address for eth0")?;

        for address in &addresses {
            if let Some(other) = self.registry.leases().lock().get(address) {
                let uid = &other.uid;
                anyhow::bail!("the CNI plug-ins returned {address}, which the pod {uid} has");
            }
        }

        let netns = attachment.sandbox.namespace().context("the sandbox has exited")?;
        let mut wiring = wiring::complete(netns, stacks.families())?;
        let checked = wiring::check_plugin(&attachment.chain.list).and(wiring::check_addresses(
            result,
            &addresses,
            stacks.map(|stack| stack.cluster),
        ));
        wiring.obstacle = checked.err().map(|error| error.0).or(wiring.obstacle);
        if let Some(obstacle) = wiring.obstacle.clone().filter(|_| self.may_enforce_policies()) {
            return Err(Unenforceable(obstacle).into());
        }

        attachment.wiring = Some(wiring);
        self.remember(&attachment);
        self.publish()?;
        if let Some(policies) = &self.registry.policies {
            policies.apply_to_new_pod(&attachment.pod.namespace)?;
        }

        let mut forward_rules = stacks.families().iter().map(ForwardRules::of);
        if let Err(error) = forward_rules.try_for_each(ForwardRules::ensure_before_pod) {
            tracing::warn!("failed to add iptables rules; pod traffic may be dropped: {error:#}");
        }

        // Last, because after a restart this record lets the pod's containers start.
        attachment.save(&self.config.cni_directory)
    }

    /// Records that a DEL is due. The address may belong to another pod as soon as that starts. Blocks.
    fn take_out_of_use(&self, attachment: &Attachment) {
        let mut unused = attachment.clone();
        unused.wiring = None;
        self.remember(&unused);
        if let Some(resolvers) = &self.registry.resolvers
            && let Some(addresses) = unused.addresses_in(self.config.stacks)
        {
            resolvers.detach(addresses.primary());
        }

        // A full disk must not keep pods from being deleted.
        if let Err(error) = self.publish().and(unused.save(&self.config.cni_directory)) {
            tracing::warn!("failed to record the release of a pod's address: {error:#}");
        }
    }

    /// Runs DEL if the pod has an attachment. If that fails, the record stays for another attempt.
    pub(super) async fn release(&self, uid: &str, _turn: &Turn<'_>) -> anyhow::Result<()> {
        let Some(attachment) = self.attachment(uid) else { return Ok(()) };
        if attachment.wiring.is_some() {
            let this = self.clone();
            let attachment = attachment.clone();
            spawn_blocking(move || this.take_out_of_use(&attachment)).await?;
        }

        if let Err(error) = attachment.chain.delete(&attachment.call()).await {
            // The recorded configuration may be the cause, and may have been corrected since. Another
            // network cannot release what this one has allocated.
            let corrected = self.load_chain().await.ok().filter(|current| {
                let is_same_network = current.list.name == attachment.chain.list.name;
                *current != attachment.chain && (is_same_network || attachment.result.is_none())
            });
            corrected.ok_or(error)?.delete(&attachment.call()).await?;
        }

        attachment.unpin().await?;
        attachment.remove_file(&self.config.cni_directory).await?;
        self.attachments.lock().remove(uid);
        Ok(())
    }

    pub(super) fn warn_about_pod(&self, pod: &PodLease, reason: &str, message: String) {
        let reference = ObjectReference {
            namespace: Some(pod.namespace.clone()),
            ..reference("Pod", &pod.name, &pod.uid)
        };
        self.recorder.event(&reference, EventType::Warning, reason, message);
    }

    pub(super) fn warn_about_node(&self, reason: &str, message: String) {
        // The kubelet's events have the name as the UID, and `describe node` looks for that.
        let name = &self.config.node_name;
        self.recorder.event(&reference("Node", name, name), EventType::Warning, reason, message);
    }
}

fn reference(kind: &str, name: &str, uid: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some(kind.to_owned()),
        name: Some(name.to_owned()),
        uid: Some(uid.to_owned()),
        ..ObjectReference::default()
    }
}

#[async_trait]
impl SandboxNetwork for CniNetwork {
    fn is_confined(&self) -> bool {
        self.config.is_rehearsal
    }

    async fn attach(
        &self,
        pod: &PodRef,
        netns: &Path,
        ports: &[PortMapping],
    ) -> anyhow::Result<Vec<IpAddr>> {
        let turn = self.turn(&pod.uid).await;

        let in_use = self.attachment(&pod.uid).filter(|it| it.wiring.is_some());
        if in_use.is_none_or(|it| it.sandbox.namespace() != Some(netns)) {
            self.release(&pod.uid, &turn).await.context("cannot undo the pod's previous setup")?;

            if let Err(error) = self.add(self.plan(pod, netns, ports).await?).await {
                if let Err(error) = self.release(&pod.uid, &turn).await {
                    tracing::warn!("failed to undo a pod's network setup; will retry: {error:#}");
                }
                return Err(error);
            }
        }

        let attachment = self.attachment(&pod.uid).context("the pod has been detached")?;
        if let Some(addresses) = attachment.addresses_in(self.config.stacks) {
            let registry = self.registry.clone();
            let pod = pod.clone();
            let netns = File::open(netns)?;
            spawn_blocking(move || registry.attach_resolver(&pod, addresses, netns)).await?;
        }
        Ok(attachment.addresses())
    }

    async fn detach(&self, uid: &str) -> anyhow::Result<()> {
        let turn = self.turn(uid).await;
        let Some(attachment) = self.attachment(uid) else { return Ok(()) };

        self.release(uid, &turn).await.inspect_err(|error| {
            let message = format!("Failed to release the pod's network: {error:#}");
            self.warn_about_pod(&attachment.pod, "FailedKillPod", message);
        })
    }

    async fn list(&self) -> Vec<String> {
        self.attachments.lock().keys().cloned().collect()
    }

    fn set_pods(&self, pods: Vec<Arc<Pod>>, is_complete: bool) {
        self.kubelet_pods.lock().clone_from(&pods);
        self.registry.set_pods(pods, is_complete);
    }

    async fn prepare(&self, pod: &PodRef) -> anyhow::Result<()> {
        self.registry.prepare(pod).await
    }

    fn not_ready_reason(&self) -> Option<String> {
        self.not_ready_reason.lock().clone()
    }

    async fn readiness_changed(&self) {
        self.readiness_changed.notified().await;
    }
}
