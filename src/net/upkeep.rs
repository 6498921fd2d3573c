//! Keeps this host's own part of the network as it was set up: the sysctls, `clusterd0` with its addresses,
//! the routes of the pod and Service ranges, and the pods' links. `peers` does so for other nodes' routes.
//!
//! A check reads the kernel once and writes only what differs. It runs when a notification shows damage, and
//! every few minutes. Pods and nodes that come and go cause none, and it needs no API.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::config::{IpStack, NetworkConfig};
use super::podnet::attached::AttachedPods;
use super::podnet::changes::{self, ALL_LINKS, HostChange};
use super::podnet::links::{Links, NODE_LINK, NODE_LINK_PEER};
use super::podnet::observed::Observed;
use super::podnet::repairs::{REPAIR_PAUSE, Repairs, Restored};
use super::podnet::{PodSubnets, forwarding, host, ipv6};
use super::proxy::ipvs;
use super::service_cidrs::RoutedRanges;
use crate::reconcile::Informers;
use crate::stdx::net::ip::{Family, HasFamily, IpCidr};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

/// The time that another program gets to finish its changes, so that they cause one repair.
const SETTLE_TIME: Duration = Duration::from_millis(100);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// What the host should have.
pub(super) struct DesiredHost {
    pub(super) config: NetworkConfig,
    /// `None` until the node has a pod CIDR, and with CNI plug-ins.
    pub(super) subnets: watch::Receiver<Option<PodSubnets>>,
    pub(super) added_ranges: RoutedRanges,
    pub(super) pods: Arc<AttachedPods>,
}

struct Upkeep {
    desired: DesiredHost,
    repairs: Repairs,
    /// The index of `clusterd0` at the last check.
    node_link: AtomicU32,
    wake: Notify,
}

#[derive(Default)]
struct Outcome {
    restored: Restored,
    /// A failure that affects all pods.
    host_error: Option<anyhow::Error>,
    pod_error: Option<anyhow::Error>,
}

/// Starts the checks of a host that has been set up.
pub(super) fn start(
    desired: DesiredHost,
    repairs: Repairs,
    informers: &Informers,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let upkeep =
        Arc::new(Upkeep { desired, repairs, node_link: AtomicU32::new(0), wake: Notify::new() });

    let watcher = upkeep.clone();
    let on_change = move |change: HostChange<'_>| {
        if watcher.may_be_damage(change) {
            watcher.wake.notify_one();
        }
    };
    changes::watch("host network monitor", informers.of(), tasks, Arc::new(on_change))?;

    tasks.spawn("host network", RESTART, move |stop| upkeep.clone().run(stop));
    Ok(())
}

impl Upkeep {
    fn may_be_damage(&self, change: HostChange<'_>) -> bool {
        let DesiredHost { config, pods, .. } = &self.desired;
        let is_ours = |link| link == self.node_link.load(Ordering::Relaxed) || pods.has_link(link);

        match change {
            HostChange::Link { link, name, is_up } => {
                !is_up && (name == NODE_LINK_PEER || is_ours(link))
            }
            // With CNI plug-ins, the routes to Services have this source, and go with it.
            HostChange::Address { address, .. }
                if config.node_ip(address.family()) == Some(address) =>
            {
                config.uses_cni()
            }
            HostChange::Address { link, address, is_present, .. } => {
                let is_generated = matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local());
                (!is_present || is_generated) && is_ours(link)
            }
            HostChange::RouteRemoved { link, to, has_gateway } => {
                !has_gateway && (to.size() > 1 || is_ours(link))
            }
            HostChange::RouteReplaced { to } => config.stacks.iter().any(|stack| {
                to == stack.service || (!config.uses_cni() && stack.cluster.covers(to))
            }),
            HostChange::NeighbourRemoved { link, .. } => pods.has_link(link),
            HostChange::Settings { link } => link == ALL_LINKS || is_ours(link),
            HostChange::Unknown => true,
        }
    }

    /// Runs the checks until `stop`. It finishes a check before it returns, so that no check undoes the work
    /// of the next process or of `uninstall`.
    async fn run(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        let job = BackgroundJob::new(JobKind::HOST_NETWORK);
        let mut subnets = self.desired.subnets.clone();
        let mut retry = Retry::new(RETRY);

        loop {
            let this = self.clone();
            let outcome = spawn_blocking(move || this.check()).await?;
            self.report(&outcome, &job, retry.failures());

            let has_failed = outcome.host_error.is_some() || outcome.pod_error.is_some();
            let retry_delay = retry.delay_if(has_failed);
            if stop.run_until_cancelled(tokio::time::sleep(REPAIR_PAUSE)).await.is_none() {
                return Ok(());
            }

            // The same damage may have hit a pod that was still being set up.
            if !outcome.restored.is_empty() && !has_failed {
                continue;
            }

            tokio::select! {
                () = self.wake.notified() => tokio::time::sleep(SETTLE_TIME).await,
                Ok(()) = subnets.changed() => {}
                () = tokio::time::sleep(retry_delay.unwrap_or_default()), if has_failed => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    fn report(&self, outcome: &Outcome, job: &BackgroundJob, earlier_failures: u32) {
        self.repairs.report(&outcome.restored);

        match outcome.host_error.as_ref().or(outcome.pod_error.as_ref()) {
            None => job.succeeded(),
            // The other program may still be at work.
            Some(error) if earlier_failures == 0 => return tracing::debug!("{error:#}"),
            Some(error) => {
                if !job.is_failing() {
                    tracing::warn!("{error:#}");
                }
                job.failed(error);
            }
        }

        self.repairs.set_failure(outcome.host_error.as_ref().map(|error| format!("{error:#}")));
    }

    /// Checks and repairs the host's network once. Blocks.
    fn check(&self) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.host_error = self.repair(&mut outcome).err();

        tracing::debug!(restored = outcome.restored.len(), "checked the host's network");
        outcome
    }

    /// Restores what differs from the desired state. It goes on after a failure, so that everything else is
    /// restored.
    fn repair(&self, outcome: &mut Outcome) -> anyhow::Result<()> {
        let DesiredHost { config, subnets, added_ranges, pods } = &self.desired;
        let Outcome { restored, pod_error, .. } = outcome;

        // Before the kernel is read, so that what is added meanwhile does not seem to be missing.
        let attached = pods.list();
        let subnets = *subnets.borrow();
        let added_ranges = added_ranges.lock();

        let mut links = Links::open()?;
        let observed = Observed::read(&mut links, config.stacks.families())?;
        let mut check = Check { config, links: &mut links, observed: &observed, restored };

        let mut result = check.repair_sysctls();
        for stack in config.node_link_stacks().iter() {
            let gateway = subnets.and_then(|subnets| subnets.gateway(stack.family()));
            let repaired = check.repair_node_link(stack, gateway).and_then(|link| {
                self.node_link.store(link, Ordering::Relaxed);
                check.repair_routes(stack, link, gateway, &added_ranges)
            });
            result = result.and(repaired.context("cannot restore clusterd0 and its routes"));
        }

        let Some(PodSubnets { mtu, .. }) = subnets else { return result };
        for pod in &attached {
            if let Err(error) = pods.repair(&mut links, &observed, pod, mtu, restored) {
                *pod_error = Some(error);
            }
        }
        result
    }
}

/// One check of what all pods share.
struct Check<'a> {
    config: &'a NetworkConfig,
    links: &'a mut Links,
    observed: &'a Observed,
    restored: &'a mut Restored,
}

impl Check<'_> {
    fn repair_sysctls(&mut self) -> anyhow::Result<()> {
        for family in self.config.stacks.families().iter() {
            let setting = match family {
                Family::V4 => "net.ipv4.ip_forward=1",
                Family::V6 => "net.ipv6.conf.all.forwarding=1",
            };

            let enabled = forwarding::enable(self.links, family);
            if enabled.with_context(|| format!("cannot restore {setting}"))? {
                self.restored.insert(setting);
            }
        }

        if self.config.has_proxy && self.config.ipvs.is_some() && ipvs::ensure_sysctls()? {
            self.restored.insert("the sysctls of IPVS");
        }
        Ok(())
    }

    /// Repairs `clusterd0`, and returns its index.
    fn repair_node_link(&mut self, stack: IpStack, gateway: Option<IpAddr>) -> anyhow::Result<u32> {
        let family = stack.family();
        let observed = self.observed;
        let addresses = Vec::from_iter(gateway.into_iter().chain([stack.dns]));

        if let Some(link) = observed.link(NODE_LINK)
            && link.up
            && observed.link(NODE_LINK_PEER).is_some_and(|peer| peer.up)
            && addresses.iter().all(|&address| observed.has_address(link.index, address))
            && (family == Family::V4 || ipv6::is_without_autoconfiguration(NODE_LINK))
        {
            return Ok(link.index);
        }

        let link = host::start_node_link(self.links, family)?;
        match gateway {
            Some(_) => self.links.set_ip_addresses(link, family, &addresses)?,
            // The gateway that the previous process has left is still in use.
            None => self.links.add_ip_address(link, stack.dns)?,
        }

        self.restored.insert("the link clusterd0");
        Ok(link)
    }

    fn repair_routes(
        &mut self,
        stack: IpStack,
        link: u32,
        gateway: Option<IpAddr>,
        added_ranges: &BTreeSet<IpCidr>,
    ) -> anyhow::Result<()> {
        let family = stack.family();
        let observed = self.observed;
        let uses_cni = self.config.uses_cni();

        if !uses_cni && !observed.is_unreachable(stack.cluster) {
            self.links.make_unreachable(stack.cluster)?;
            self.restored.insert("the unreachable route of the pod range");
        }

        let source = if uses_cni {
            Some(self.config.cni_source(stack, &|address| observed.is_local(address)))
        } else {
            gateway
        };

        let added = added_ranges.iter().copied().filter(|range| range.family() == family);
        for range in added.chain([stack.service]) {
            if !observed.has_route(range, link, source) {
                self.links.add_ip_route(range, link, None, source)?;
                self.restored.insert("the routes to Services");
            }
        }
        Ok(())
    }
}
