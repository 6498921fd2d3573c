//! The released IPv4 interface of the proxy, as adapters to the code that serves both families.

pub mod conntrack;
pub mod kernel;
pub mod plan;
pub mod table;

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Context as _;

use super::health::HealthChecks;
use super::ipvs::IpvsSync;
use super::layout::{self, ClusterCidrs, EndpointSelectionChain, Layout};
use super::{Proxy, Resolvers};
use crate::interfaces::node::PortMapping;
use crate::net::netlink::Result;
use crate::net::nft::Transaction;
use crate::net::options::IpvsScheduler;
use crate::stdx::net::ip::{DualStack, Family};
use crate::stdx::tasks::Tasks;
use plan::NodeInfo;

fn default_layout(ranges: ClusterCidrs) -> Layout {
    Layout {
        cluster: ranges.cluster.into(),
        service: ranges.service.into(),
        ipvs_placeholder: None,
        masquerades_egress: true,
        has_cni: false,
        has_other_proxy: false,
    }
}

impl ClusterCidrs {
    /// Returns the name of an empty marker chain that encodes the layout version and the CIDRs.
    pub fn layout_chain(&self) -> String {
        default_layout(*self).marker_chain()
    }
}

/// Adds to `transaction` the messages that replace the table with one that has only the static rules and
/// empty sets.
pub fn replace(transaction: &mut Transaction, ranges: &ClusterCidrs) {
    layout::replace_table(transaction, &default_layout(*ranges));
}

/// Adds a chain that load-balances over a Service's endpoints.
pub fn add_pick_chain(
    transaction: &mut Transaction,
    ranges: &ClusterCidrs,
    pick: EndpointSelectionChain,
) {
    layout::add_selection_chain(transaction, &default_layout(*ranges), pick);
}

impl Proxy {
    /// Installs the static rules for IPv4. Elements left by a previous process keep working until the first
    /// [`Proxy::sync`].
    pub fn open(ranges: ClusterCidrs, node: NodeInfo) -> Result<Self> {
        let mut proxy = Self::without_families()?;
        proxy.add_family(default_layout(ranges), node.widen(), None)?;
        Ok(proxy)
    }

    /// Like [`Proxy::open`], in IPVS mode.
    pub fn open_ipvs(
        ranges: ClusterCidrs,
        node: NodeInfo,
        scheduler: IpvsScheduler,
    ) -> anyhow::Result<Self> {
        let node = node.widen();
        let layout = Layout { ipvs_placeholder: Some(node.dns), ..default_layout(ranges) };
        let ipvs = IpvsSync::open(scheduler, node.dns, layout.service)?;

        let mut proxy = Self::without_families()?;
        proxy.add_family(layout, node, Some(ipvs)).context("failed to set up nftables")?;
        Ok(proxy)
    }

    /// Sets the host port mappings. They are applied by the next [`Proxy::sync`].
    pub fn set_host_ports(&mut self, ports: &[(Ipv4Addr, PortMapping)]) {
        self.set_port_mappings(&plan::widen_ports(ports));
    }

    /// Sets the DNS failover addresses: the pod gateways of this node and of the other nodes. They are
    /// applied by the next [`Proxy::sync`].
    pub fn set_resolvers(&mut self, local_gateway: Option<Ipv4Addr>, others: &[Ipv4Addr]) {
        self.set_dns_failover(&Resolvers {
            family: Family::V4,
            local_gateway: local_gateway.map(IpAddr::V4),
            others: others.iter().copied().map(IpAddr::V4).collect(),
        });
    }
}

impl HealthChecks {
    /// Creates an empty set of IPv4 health check servers, which will run in the task group `tasks`.
    pub fn new(tasks: &Tasks, node: NodeInfo) -> Self {
        Self::for_families(tasks, node.name, DualStack::single(Family::V4))
    }
}
