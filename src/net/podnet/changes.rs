//! Reports changes of the host's links, addresses, routes, neighbours and IP settings.
//!
//! A change is only a reason to read the kernel's state again. The few fields that tell whom it concerns are
//! read in place, so that those of other programs and of starting pods cost almost nothing.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use super::links::{ROUTE_PROTOCOL, is_pod_link_name};
use crate::net::netlink::{Attr, Notifications, Received, Result, attrs, read_native_u32};
use crate::reconcile::Informer;
use crate::stdx::net::ip::{IpCidr, from_octets};
use crate::stdx::tasks::{RESTART, Tasks};

/// How often the host is checked even without a notification. Most sysctls and WireGuard's peers send none.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The slow check reads the routes to all nodes, so beyond 300 nodes, its interval is this long for each
/// node.
const SLOW_CHECK_SECONDS_PER_NODE: u64 = 1;

const INTERFACE_GROUPS: [u32; 3] =
    [libc::RTNLGRP_LINK, libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR];
const ROUTING_GROUPS: [u32; 5] = [
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
];

// The sizes of the headers that precede the attributes.
const LINK_HEADER: usize = 16;
const ADDRESS_HEADER: usize = 8;
const ROUTE_HEADER: usize = 12;
const NEIGHBOUR_HEADER: usize = 12;
const NETCONF_HEADER: usize = 4;

/// The place of the link's index in the headers of links, addresses and neighbours.
const INDEX_OFFSET: usize = 4;
const LINK_FLAGS_OFFSET: usize = 8;
const NETCONFA_IFINDEX: u16 = 1;

/// The index in a change of the settings of all links, such as `ip_forward`.
pub(in crate::net) const ALL_LINKS: u32 = u32::MAX;

/// What a notification says. `link` is an index.
#[derive(Clone, Copy, Debug)]
pub(in crate::net) enum HostChange<'a> {
    /// A link was added, changed or removed.
    Link { link: u32, name: &'a str, is_up: bool },
    /// An address was added, renewed or removed. In IPv4, `label` begins with the name of the link.
    Address { link: u32, label: &'a str, address: IpAddr, is_present: bool },
    /// One of our routes was removed.
    RouteRemoved { link: u32, to: IpCidr, has_gateway: bool },
    /// Another program has put its route in the place of one that may have been ours.
    RouteReplaced { to: IpCidr },
    /// A neighbour or FDB entry was removed.
    NeighbourRemoved { link: u32, address: IpAddr },
    /// Forwarding or another of the few sysctls that have notifications.
    Settings { link: u32 },
    /// Anything may have changed: notifications were lost, or the slow check is due.
    Unknown,
}

impl<'a> HostChange<'a> {
    fn parse(message: Received<'a>) -> Option<Self> {
        let link = read_native_u32(message.payload, INDEX_OFFSET);
        let find = |header, kind| attribute(message, header, kind);

        match message.kind {
            libc::RTM_NEWLINK | libc::RTM_DELLINK => {
                let flags = read_native_u32(message.payload, LINK_FLAGS_OFFSET);
                let name = find(LINK_HEADER, libc::IFLA_IFNAME)?.text();
                Some(Self::Link { link, name, is_up: flags & libc::IFF_UP as u32 != 0 })
            }
            libc::RTM_NEWADDR | libc::RTM_DELADDR => {
                let local = find(ADDRESS_HEADER, libc::IFA_LOCAL);
                let address = local.or_else(|| find(ADDRESS_HEADER, libc::IFA_ADDRESS))?;
                Some(Self::Address {
                    link,
                    label: find(ADDRESS_HEADER, libc::IFA_LABEL).map_or("", |label| label.text()),
                    address: from_octets(address.value)?,
                    is_present: message.kind == libc::RTM_NEWADDR,
                })
            }
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => Self::parse_route(message),
            libc::RTM_DELNEIGH => {
                let address = from_octets(find(NEIGHBOUR_HEADER, libc::NDA_DST)?.value)?;
                Some(Self::NeighbourRemoved { link, address })
            }
            libc::RTM_NEWNETCONF => {
                let index = find(NETCONF_HEADER, NETCONFA_IFINDEX)?;
                Some(Self::Settings { link: read_native_u32(index.value, 0) })
            }
            _ => None,
        }
    }

    fn parse_route(message: Received<'a>) -> Option<Self> {
        let &[_, length, _, _, _, protocol, ..] = message.payload else { return None };
        let find = |kind| attribute(message, ROUTE_HEADER, kind);
        let to = IpCidr::new(from_octets(find(libc::RTA_DST)?.value)?, length);
        let is_ours = protocol == ROUTE_PROTOCOL;

        if message.kind == libc::RTM_NEWROUTE {
            let replaces = message.flags & libc::NLM_F_REPLACE as u16 != 0;
            return (replaces && !is_ours).then_some(Self::RouteReplaced { to });
        }

        let link = find(libc::RTA_OIF).map_or(0, |index| read_native_u32(index.value, 0));
        let has_gateway = find(libc::RTA_GATEWAY).is_some();
        is_ours.then_some(Self::RouteRemoved { link, to, has_gateway })
    }

    fn names_a_pod_link(self) -> bool {
        match self {
            Self::Link { name, .. } | Self::Address { label: name, .. } => is_pod_link_name(name),
            _ => false,
        }
    }
}

fn attribute(message: Received<'_>, header: usize, kind: u16) -> Option<Attr<'_>> {
    attrs(message.payload.get(header..)?).find(|attribute| attribute.kind == kind)
}

/// A callback for [`watch`]. It must not block.
pub(in crate::net) type OnChange = Arc<dyn Fn(HostChange<'_>) + Send + Sync>;

/// Passes every change from now on to `on_change`, until `tasks` stop.
pub(in crate::net) fn watch(
    name: &str,
    nodes: Informer<Node>,
    tasks: &Tasks,
    on_change: OnChange,
) -> Result<()> {
    let mut first = Some(listen_to_all()?);
    tasks
        .spawn_loop(name, RESTART, move || pass_on(first.take(), nodes.clone(), on_change.clone()));
    Ok(())
}

fn listen_to_all() -> Result<Notifications> {
    let groups = [INTERFACE_GROUPS.as_slice(), ROUTING_GROUPS.as_slice()].concat();
    let notifications = Notifications::listen_to_routing(&groups)?;

    // ARP reports on every machine that the host talks to, twice a minute.
    notifications.ignore_kind(libc::RTM_NEWNEIGH);
    Ok(notifications)
}

/// Passes the kernel's notifications to `on_change`. `opened` is `None` after a restart of the task.
async fn pass_on(
    opened: Option<Notifications>,
    nodes: Informer<Node>,
    on_change: OnChange,
) -> anyhow::Result<()> {
    let mut slow_check = tokio::time::interval(SLOW_CHECK_INTERVAL);
    if opened.is_some() {
        slow_check.reset();
    }
    let mut notifications = opened.map_or_else(listen_to_all, Ok)?;

    loop {
        tokio::select! {
            batch = notifications.next() => match batch? {
                Some(batch) => batch.filter_map(HostChange::parse).for_each(&*on_change),
                None => on_change(HostChange::Unknown),
            },
            _ = slow_check.tick() => {
                on_change(HostChange::Unknown);

                let seconds = SLOW_CHECK_SECONDS_PER_NODE * nodes.len() as u64;
                slow_check.reset_after(Duration::from_secs(seconds).max(SLOW_CHECK_INTERVAL));
            }
        }
    }
}

/// Tells when the host's links or addresses may have changed.
pub(crate) struct InterfaceChanges {
    notifications: Notifications,
}

impl InterfaceChanges {
    /// Subscribes. Must be called within a tokio runtime, and before the state is first read.
    pub(crate) fn open() -> Result<Self> {
        Ok(Self { notifications: Notifications::listen_to_routing(&INTERFACE_GROUPS)? })
    }

    /// Waits for a change, or for several that are queued. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Result<()> {
        while let Some(batch) = self.notifications.next().await? {
            if !batch.filter_map(HostChange::parse).all(HostChange::names_a_pod_link) {
                break;
            }
        }

        self.notifications.discard_queued();
        Ok(())
    }
}
