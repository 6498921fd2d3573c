//! Routes the ranges of added ServiceCIDRs to `clusterd0`, like the range of `--service-cidr`.
//!
//! The proxy's rules match single addresses, so they need no change. The route gives the host's own
//! connections a source address in the pod network, and keeps packets for unallocated addresses on the host.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use tokio::sync::{Notify, watch};

use super::config::ClusterCidrs;
use super::peers::plan::Peer;
use super::podnet::links::{Links, ROUTE_PROTOCOL, Route};
use super::podnet::{self, PodSubnet};
use crate::reconcile::informer::CacheSync as _;
use crate::reconcile::{Informer, Informers};
use crate::stdx::cidr::Cidr;
use crate::stdx::tasks::{RESTART, Tasks};

/// The source address of the host's connections to Services.
#[derive(Clone)]
pub(super) enum RouteSource {
    /// The pods' gateway, once the node has a pod CIDR.
    Gateway(watch::Receiver<Option<PodSubnet>>),
    Fixed(Ipv4Addr),
}

impl RouteSource {
    fn current(&mut self) -> Option<Ipv4Addr> {
        match self {
            Self::Gateway(subnet) => podnet::gateway((*subnet.borrow_and_update())?.range),
            Self::Fixed(address) => Some(*address),
        }
    }

    /// Returns false if the address can no longer change.
    async fn changed(&mut self) -> bool {
        match self {
            Self::Gateway(subnet) => subnet.changed().await.is_ok(),
            Self::Fixed(_) => false,
        }
    }
}

/// The inputs of the route sync.
#[derive(Clone)]
struct RangeSync {
    ranges: ClusterCidrs,
    cidrs: Informer<ServiceCIDR>,
    nodes: Informer<Node>,
    source: RouteSource,
}

/// Starts the task that maintains the routes.
pub(super) fn start(
    ranges: ClusterCidrs,
    source: RouteSource,
    informers: &Informers,
    tasks: &Tasks,
) {
    let sync = RangeSync { ranges, cidrs: informers.of(), nodes: informers.of(), source };
    tasks.spawn_loop("ServiceCIDR routes", RESTART, move || sync.clone().run());
}

impl RangeSync {
    async fn run(mut self) -> anyhow::Result<()> {
        self.cidrs.synced().await;

        let wake = Arc::new(Notify::new());
        let trigger = wake.clone();
        let _subscription = self.cidrs.subscribe(move |event| {
            if event.old.map(|cidr| &cidr.spec) != event.new.map(|cidr| &cidr.spec) {
                trigger.notify_one();
            }
        });

        let mut applied = None;
        loop {
            let wanted = self.source.current().map(|source| (source, self.added_ranges()));
            if let Some((source, added)) = wanted.clone().filter(|_| wanted != applied) {
                let ranges = self.ranges;
                let nodes = self.nodes.list("");
                let addresses = nodes.iter().filter_map(|it| Peer::of(it, ranges.cluster).address);
                let in_use = addresses.map(|address| Cidr::new(address, 32)).collect();

                tokio::task::spawn_blocking(move || sync_routes(ranges, source, added, in_use))
                    .await??;
                applied = wanted;
            }

            tokio::select! {
                () = wake.notified() => {}
                true = self.source.changed() => {}
            }
        }
    }

    /// Returns the IPv4 ranges that the route of `--service-cidr` does not cover.
    fn added_ranges(&self) -> BTreeSet<Cidr> {
        let cidrs = self.cidrs.list("");
        let specs = cidrs.iter().filter_map(|cidr| cidr.spec.as_ref());
        let texts = specs.flat_map(|spec| spec.cidrs.iter().flatten());
        let ranges = texts.filter_map(|text| text.parse().ok());
        ranges.filter(|range| !is_within(*range, self.ranges.service)).collect()
    }
}

fn is_within(inner: Cidr, outer: Cidr) -> bool {
    inner.length() >= outer.length() && outer.contains(inner.base())
}

/// Routes the `added` ranges and removes the routes of deleted ones. A range gets no route if that could
/// cut the host off from pods, from one of its own networks or from the nodes in `in_use`.
fn sync_routes(
    ranges: ClusterCidrs,
    source: Ipv4Addr,
    mut added: BTreeSet<Cidr>,
    mut in_use: Vec<Cidr>,
) -> anyhow::Result<()> {
    let mut links = Links::open()?;
    let link = links.ensure_node_link()?;
    let (own, foreign): (Vec<Route>, Vec<Route>) =
        links.routes()?.into_iter().partition(|route| route.protocol == ROUTE_PROTOCOL);

    let addresses = links.addresses()?.into_iter().filter(|assigned| assigned.link != link);
    in_use.extend(addresses.map(|assigned| Cidr::new(assigned.address, assigned.length)));
    in_use.push(ranges.cluster);

    added.retain(|range| {
        let shadowed = foreign.iter().map(|route| route.to).find(|to| is_within(*to, *range));
        let conflict = in_use.iter().copied().find(|used| used.overlaps(*range)).or(shadowed);
        if let Some(conflict) = conflict {
            tracing::warn!(
                "not routing the ServiceCIDR {range}, because this host uses {conflict}: replace it \
                 with an unused range"
            );
        }
        conflict.is_none()
    });

    for range in &added {
        links.add_route(*range, link, None, Some(source))?;
    }

    let is_stale = |route: &&Route| {
        route.link == link && route.to != ranges.service && !added.contains(&route.to)
    };
    for route in own.iter().filter(is_stale) {
        links.remove_route(route)?;
    }
    Ok(())
}
