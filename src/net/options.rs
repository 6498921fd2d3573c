//! The flags of a node's network.

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

/// The network flags that servers and agents share.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct NetworkOptions {
    /// How --proxy-mode ipvs selects the endpoint of a new connection [default: rr]
    #[arg(long, value_name = "NAME", value_enum)]
    pub(crate) ipvs_scheduler: Option<IpvsScheduler>,
}

/// The algorithm with which IPVS selects an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpvsScheduler {
    /// Round robin
    #[default]
    Rr,
    /// Weighted round robin
    Wrr,
    /// Least connections
    Lc,
    /// Source address hashing
    Sh,
}

/// The values of `--pod-network`: how pod traffic is carried between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PodNetworkBackend {
    /// VXLAN tunnel: works whenever the nodes can reach each other
    #[default]
    Vxlan,
    /// Direct routes: faster, but all nodes must be on the same L2 network
    HostGw,
    /// WireGuard tunnel: like vxlan, but encrypted and authenticated
    #[value(alias = "wireguard-native")]
    Wireguard,
}
