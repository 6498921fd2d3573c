//! Enforces NetworkPolicies for this node's pods, in the nftables table `clusterd-policy` of each family.
//!
//! `enforcer` collects the inputs: policies, the kubelet's pods, and the peer groups that the leader
//! publishes (`model::network_policy`). `plan` turns them into chains and sets, `layout` encodes
//! those, and `table` applies the difference in one transaction. `conntrack` deletes the connections of
//! released pod addresses. `confinement` adds the rules of confined namespaces to the plan.
//!
//! The table exists only while the cluster has a policy, a confined namespace, or an allow list that must
//! recognize pods. It outlives the process, and a new process leaves it alone until its caches have synced.
//! A pod's rules are applied before its link is created.

mod confinement;
mod conntrack;
mod dependencies;
mod enforcer;
mod layout;
mod plan;
mod table;

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use super::config::{IpStack, NetworkConfig};
use super::netlink::Result;
use super::own_addresses::OwnAddresses;
use super::podnet;
use crate::reconcile::Informers;
use crate::stdx::net::ip::DualStack;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

use enforcer::Enforcer;

/// The name of the nftables table.
pub(crate) const TABLE: &str = "clusterd-policy";

/// What the enforcement of policies needs to know about the node.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) node_name: String,
    /// The cluster's addresses. `dns` is the address of the node's own DNS server.
    pub(crate) stacks: DualStack<IpStack>,
    /// The addresses at which pods query DNS, even if another program serves them.
    pub(crate) cluster_dns: DualStack<IpAddr>,
    /// Whether this process runs with `--disable network-policy`. Agents learn it from the leader.
    pub(crate) disabled: bool,
    /// Whether plug-ins allocate the addresses, which then need not follow the nodes' pod CIDRs.
    pub(crate) has_cni: bool,
}

impl Settings {
    pub(super) fn of(config: &NetworkConfig) -> Self {
        Self {
            node_name: config.node_name.clone(),
            stacks: config
                .stacks
                .map(|stack| IpStack { dns: config.node_link_address(stack), ..stack }),
            cluster_dns: config.stacks.map(|stack| stack.dns),
            disabled: config.disable_network_policy,
            has_cni: config.uses_cni(),
        }
    }
}

/// Starts enforcing policies. Returns the pod network that applies them to new pods.
pub(super) async fn start(
    settings: Settings,
    pods: podnet::Network,
    own_addresses: watch::Receiver<OwnAddresses>,
    informers: &Informers,
    tasks: &Tasks,
) -> anyhow::Result<podnet::Network> {
    let has_table = !spawn_blocking(inventory).await??.is_empty();
    let enforcer =
        Arc::new(Enforcer::new(settings, informers, pods.leases(), own_addresses, has_table));

    let pods = pods.with_policies(enforcer.clone());
    tasks.spawn_loop("network policies", RESTART, move || enforcer.clone().run());
    Ok(pods)
}

/// Describes the tables that exist. Blocks.
pub(crate) fn inventory() -> Result<Vec<String>> {
    let tables = table::PolicyTables::open()?.existing()?;
    Ok(tables.iter().map(|id| format!("nftables table {id}")).collect())
}

/// Deletes the tables that exist. Blocks.
pub(crate) fn remove() -> Result<()> {
    table::PolicyTables::open()?.remove()
}
