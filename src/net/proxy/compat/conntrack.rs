//! Deletes stale IPv4 UDP conntrack entries after endpoints change.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use super::plan::{Frontend, Protocol};
use super::table::{Delta, Table, widen_delta};
use crate::net::netlink::Result;
use crate::net::proxy::flows;
use crate::stdx::net::ip::Family;

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Flow {
    /// The original destination.
    pub to: SocketAddrV4,
    /// The reply source, which is the endpoint after DNAT.
    pub from: SocketAddrV4,
}

/// Returns the UDP Service frontends (address and port) that an nftables diff adds, changes or removes.
pub fn changed_udp_frontends(delta: &Delta) -> BTreeSet<Frontend> {
    let changed = flows::changed_udp_frontends(&widen_delta(delta), Family::V4);
    changed.into_iter().filter_map(Frontend::narrow).collect()
}

/// Returns whether a conntrack entry is stale: it goes to one of the given Service frontends (address and
/// port), but not to a current endpoint of that frontend.
pub fn stale(
    flow: &Flow,
    frontends: &BTreeSet<Frontend>,
    table: &Table,
    local: &BTreeSet<Ipv4Addr>,
) -> bool {
    let flow = flows::Flow { to: flow.to.into(), from: flow.from.into() };
    let frontends = frontends.iter().copied().map(Frontend::widen).collect();
    let local = local.iter().copied().map(IpAddr::V4).collect();

    flows::is_stale(&flow, Protocol::Udp, &frontends, &table.merged, &local)
}

/// Scans the conntrack table and deletes stale entries. Returns how many were deleted.
pub fn flush(
    frontends: &BTreeSet<Frontend>,
    table: &Table,
    local: &BTreeSet<Ipv4Addr>,
) -> Result<usize> {
    let frontends = frontends.iter().copied().map(Frontend::widen).collect();
    let local = local.iter().copied().map(IpAddr::V4).collect();

    flows::flush(Family::V4, &frontends, &table.merged, &local, &|_| false)
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::changed_udp_frontends as fronts;
