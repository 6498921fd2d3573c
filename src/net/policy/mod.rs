//! Enforces NetworkPolicies for this node's pods, in the nftables table `ip clusterd-policy`.
//!
//! `enforcer` collects the inputs: policies, the kubelet's pods, and the peer groups that the leader
//! publishes (`model::network_policy`). `plan` turns them into chains and sets, `layout` encodes
//! those, and `table` applies the difference in one transaction. `conntrack` deletes the connections of
//! released pod addresses.
//!
//! The table exists only while the cluster has a policy. It outlives the process, and a new process
//! leaves it alone until its caches have synced. A pod's rules are applied before its link is created.

mod conntrack;
mod dependencies;
mod enforcer;
mod layout;
mod plan;
mod table;

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::config::NetworkConfig;
use super::netlink::{Result, Socket};
use super::podnet;
use crate::reconcile::Informers;
use crate::stdx::cidr::Cidr;
use crate::stdx::tasks::{RESTART, Tasks};

use enforcer::Enforcer;

/// The name of the nftables table.
pub(crate) const TABLE: &str = "clusterd-policy";

/// What the enforcement of policies needs to know about the node.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) node_name: String,
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub(crate) cluster: Cidr,
    /// The address of the cluster DNS server.
    pub(crate) dns: Ipv4Addr,
    /// Whether this process runs with `--disable network-policy`. Agents learn it from the leader.
    pub(crate) disabled: bool,
    /// Whether plug-ins allocate the addresses, which then need not follow the nodes' pod CIDRs.
    pub(crate) has_cni: bool,
}

impl Settings {
    pub(super) fn of(config: &NetworkConfig) -> Self {
        Self {
            node_name: config.node_name.clone(),
            cluster: config.cluster_cidr,
            dns: config.node_link_address(),
            disabled: config.disable_network_policy,
            has_cni: config.uses_cni(),
        }
    }
}

/// Starts enforcing policies. Returns the pod network that applies them to new pods.
pub(crate) async fn start(
    settings: Settings,
    pods: podnet::Network,
    informers: &Informers,
    tasks: &Tasks,
) -> anyhow::Result<podnet::Network> {
    let has_table = tokio::task::spawn_blocking(inventory).await??.is_some();
    let enforcer = Arc::new(Enforcer::new(settings, informers, pods.ipam(), has_table));

    let pods = pods.with_policies(enforcer.clone());
    tasks.spawn_loop("network policies", RESTART, move || enforcer.clone().run());
    Ok(pods)
}

/// Describes the table, if it exists. Blocks.
pub(crate) fn inventory() -> Result<Option<String>> {
    let exists = super::nft::tables(&mut Socket::open()?)?.iter().any(|table| table == TABLE);
    Ok(exists.then(|| format!("nftables table ip {TABLE}")))
}

/// Deletes the table, if it exists. Blocks.
pub(crate) fn remove() -> Result<()> {
    table::PolicyTable::open()?.remove()
}
