//! The health check for forwarding the packets of this host's pods. One pod is probed while its probes
//! return. After a loss, other pods are tried, so that one pod with a broken link cannot make its host fail
//! the check.

use std::sync::Arc;

use rand::seq::SliceRandom as _;

use crate::model::health_checks::Fault;
use crate::net::config::NetworkConfig;
use crate::net::conntrack_table::Usage;
use crate::net::firewall::{self, Requirements};
use crate::net::podnet::attached::AttachedPods;
use crate::net::podnet::hairpin::Hairpin;
use crate::stdx::os::sysctl::Sysctls;
use crate::stdx::tasks::blocking::spawn_blocking;

const PODS_MAX: usize = 4;
const LOSSES_FOR_FAULT: u32 = 4;
/// How many rounds pass between two searches for a suitable pod, if the last one has found none.
const ROUNDS_BETWEEN_SEARCHES: u32 = 30;

#[derive(Default)]
pub(super) struct ForwardingCheck {
    /// The pods' probe sockets that have sent a datagram in the last round.
    hairpins: Vec<Hairpin>,
    /// Whether lost probes count. A firewall may pass real traffic and no probe, so losses count only once a
    /// probe has returned, or the rules are known to block pods.
    counts_losses: bool,
    losses: u32,
    /// Whether the connection tracking table was full at one of these losses.
    was_table_full: bool,
    rounds_until_search: u32,
}

impl ForwardingCheck {
    /// Reads the probes of the last round, and sends the next.
    pub(super) async fn run_round(
        &mut self,
        pods: &Arc<AttachedPods>,
        config: &NetworkConfig,
    ) -> anyhow::Result<()> {
        let mut unused = std::mem::take(&mut self.hairpins);
        let working = unused.iter().position(Hairpin::has_returned);

        if !self.counts_losses && !unused.is_empty() {
            self.counts_losses = working.is_some() || firewall_blocks_pods(config).await;
        }

        let is_lost = self.counts_losses && working.is_none() && !unused.is_empty();
        self.losses = if is_lost { self.losses.saturating_add(1) } else { 0 };
        self.was_table_full = is_lost && (self.was_table_full || is_table_full().await);
        self.rounds_until_search = match working.is_some() || is_lost {
            true => 0,
            false => self.rounds_until_search.saturating_sub(1),
        };

        if let Some(index) = working
            && pods.has_link(unused[index].link)
            && unused[index].send().is_ok()
        {
            self.hairpins.push(unused.swap_remove(index));
        }
        if !unused.is_empty() {
            spawn_blocking(move || drop(unused)).await?;
        }

        if self.hairpins.is_empty() && self.rounds_until_search == 0 && !pods.list().is_empty() {
            let pods = pods.clone();
            self.hairpins = spawn_blocking(move || probe_some(&pods)).await?;
            self.rounds_until_search = ROUNDS_BETWEEN_SEARCHES;
        }
        Ok(())
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        (1..LOSSES_FOR_FAULT).contains(&self.losses)
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        if self.losses < LOSSES_FOR_FAULT {
            return None;
        }

        if self.was_table_full {
            let message = "this host drops new connections, because its connection tracking table \
                           is full: raise the sysctl net.netfilter.nf_conntrack_max on it";
            return Some(Fault { reason: "ConntrackTableFull", message: message.to_owned() });
        }

        let message = "this host does not forward the packets of its pods: run `clusterd check` \
                       on it to find the firewall rule that drops them";
        Some(Fault { reason: "PacketsNotForwarded", message: message.to_owned() })
    }
}

async fn is_table_full() -> bool {
    // `clusterd check` reports a table that cannot be read.
    let usage = spawn_blocking(|| Usage::read(Sysctls::of_host())).await;
    matches!(usage, Ok(Ok(Some(usage))) if usage.is_full())
}

async fn firewall_blocks_pods(config: &NetworkConfig) -> bool {
    let requirements = Requirements {
        cluster_cidr: config.stacks.map(|stack| stack.cluster),
        service_cidr: config.stacks.map(|stack| stack.service),
        node_ip: config.node_ips,
        api_port: None,
        pod_network: config.pod_network,
        ingress_ports: Vec::new(),
    };

    // The inspection at the node's start logs a failure.
    let findings = spawn_blocking(move || firewall::inspect(&requirements, false)).await;
    matches!(findings, Ok(Ok(findings)) if findings.iter().any(|finding| finding.blocks_pods))
}

/// Sends a probe from each of a few random pods, and returns their sockets. Blocks.
fn probe_some(pods: &AttachedPods) -> Vec<Hairpin> {
    let mut all = pods.list();
    all.shuffle(&mut rand::rng());

    let opened = all.iter().take(PODS_MAX).filter_map(|pod| {
        Hairpin::open(pod)
            .inspect_err(|error| tracing::debug!(%error, "cannot send probes from a pod"))
            .ok()?
    });
    opened.filter(|hairpin| hairpin.send().is_ok()).collect()
}
