//! Divides the pool's addresses among Services and Gateways. A pure function of what they have and ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::model::floating::{POOL_ADDRESSES_MAX, Settings};
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::Port;
use crate::stdx::net::ip::{Family, HasFamily};

/// With whom a claim may share its address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Sharing {
    #[default]
    Never,
    /// With the Services that have this key. They get one address even if they do not name it.
    Key(String),
    /// With the Services that name the same address by kube-vip's annotation.
    KubeVip,
    /// With other Gateways, if all but one name the address.
    Gateway,
}

/// A Service's or a Gateway's need for one address.
#[derive(Clone, Debug)]
pub(super) struct AddressRequest {
    pub(super) claimant: Holder,
    pub(super) family: Family,
    pub(super) requested: Option<IpAddr>,
    pub(super) current: Option<IpAddr>,
    pub(super) sharing: Sharing,
    pub(super) ports: BTreeSet<Port>,
    /// Identifies the pods of a Service.
    pub(super) selector: String,
    /// Whether the address must be on a node with one of these pods.
    pub(super) is_local: bool,
}

/// Why a request gets no address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0:?} is not an IP address, or one for IPv4 and one for IPv6")]
    InvalidRequest(String),
    #[error("the Service requests both {0} and {1}: keep one")]
    AmbiguousRequest(IpAddr, IpAddr),
    #[error("the Service requests {0}, whose family is not in its spec.ipFamilies")]
    OtherFamily(IpAddr),
    #[error("--load-balancer-pool has no {0} range: add one on the masters")]
    NoRange(Family),
    #[error("{0} is outside --load-balancer-pool")]
    OutsidePool(IpAddr),
    #[error("{address} is the address of {owner}")]
    Reserved { address: IpAddr, owner: String },
    #[error("{address} is taken by {claimant}: {obstacle}")]
    Taken { address: IpAddr, claimant: String, obstacle: Obstacle },
    #[error(
        "all {0} addresses of --load-balancer-pool are in use: add a range on the masters, or let \
         Services share an address"
    )]
    Exhausted(Family),
    #[error(
        "the limit of {POOL_ADDRESSES_MAX} addresses is reached: let Services share an address"
    )]
    TooMany,
}

/// Why two claims cannot have one address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("only Services with the same sharing key can share an address")]
    NotShared,
    #[error("both use port {}/{}", .0.1, .0.0)]
    Port(Port),
    #[error("with externalTrafficPolicy: Local, both must select the same pods")]
    OtherPods,
}

impl AddressRequest {
    pub(super) fn new(claimant: Holder, family: Family, sharing: Sharing) -> Self {
        Self {
            claimant,
            family,
            requested: None,
            current: None,
            sharing,
            ports: BTreeSet::new(),
            selector: String::new(),
            is_local: false,
        }
    }

    fn obstacle(&self, other: &Self) -> Option<Obstacle> {
        let is_shared = match self.sharing {
            Sharing::Never => false,
            Sharing::Key(_) | Sharing::KubeVip => true,
            Sharing::Gateway => self.requested.or(other.requested).is_some(),
        };
        if !is_shared || self.sharing != other.sharing {
            return Some(Obstacle::NotShared);
        }

        if let Some(port) = self.ports.intersection(&other.ports).next() {
            return Some(Obstacle::Port(port.clone()));
        }
        let is_local = self.is_local || other.is_local;
        (is_local && self.selector != other.selector).then_some(Obstacle::OtherPods)
    }
}

/// The pool, and who has its addresses so far.
struct Allocator<'a> {
    settings: &'a Settings,
    /// The addresses that the cluster uses for something else, with a description.
    reserved: &'a BTreeMap<IpAddr, String>,
    holders: BTreeMap<IpAddr, Vec<&'a AddressRequest>>,
}

impl<'a> Allocator<'a> {
    fn check(&self, claim: &AddressRequest, address: IpAddr) -> Result<(), Refusal> {
        if let Some(owner) = self.reserved.get(&address) {
            return Err(Refusal::Reserved { address, owner: owner.clone() });
        }
        if !self.settings.is_in_pool(address) {
            return Err(Refusal::OutsidePool(address));
        }
        if self.holders.len() >= POOL_ADDRESSES_MAX && !self.holders.contains_key(&address) {
            return Err(Refusal::TooMany);
        }

        for holder in self.holders.get(&address).into_iter().flatten() {
            if let Some(obstacle) = claim.obstacle(holder) {
                return Err(Refusal::Taken {
                    address,
                    claimant: holder.claimant.as_seen_from(&claim.claimant.key.namespace),
                    obstacle,
                });
            }
        }
        Ok(())
    }

    fn take(&mut self, claim: &'a AddressRequest, address: IpAddr) -> Result<IpAddr, Refusal> {
        self.check(claim, address)?;
        self.holders.entry(address).or_default().push(claim);
        Ok(address)
    }

    fn keep_current(&mut self, claim: &'a AddressRequest) -> Option<IpAddr> {
        let current =
            claim.current.filter(|ip| claim.requested.is_none_or(|wanted| wanted == *ip))?;
        self.take(claim, current).ok()
    }

    fn take_any(&mut self, claim: &'a AddressRequest) -> Result<IpAddr, Refusal> {
        let family = claim.family;
        if !self.settings.has_pool_of(family) {
            return Err(Refusal::NoRange(family));
        }

        let has_key = matches!(claim.sharing, Sharing::Key(_));
        let mut used = self.holders.keys().copied().filter(|ip| has_key && ip.family() == family);
        let shared = used.find(|address| self.check(claim, *address).is_ok());

        let ranges = self.settings.pool.iter().filter(|range| range.family() == family);
        let mut all = ranges.flat_map(|range| range.allocatable());
        let is_free =
            |ip: &IpAddr| !self.holders.contains_key(ip) && !self.reserved.contains_key(ip);
        let address = shared.or_else(|| all.find(is_free)).ok_or(Refusal::Exhausted(family))?;
        self.take(claim, address)
    }
}

/// Returns the address of each claim. Where claims compete, the earlier one wins, but a claim never loses
/// the address that it has to one that only requests it.
pub(super) fn allocate(
    claims: &[&AddressRequest],
    settings: &Settings,
    reserved: &BTreeMap<IpAddr, String>,
) -> Vec<Result<IpAddr, Refusal>> {
    let mut allocator = Allocator { settings, reserved, holders: BTreeMap::new() };
    let mut results: Vec<_> =
        claims.iter().map(|claim| allocator.keep_current(claim).map(Ok)).collect();

    for (claim, result) in claims.iter().zip(&mut results) {
        if result.is_none() {
            *result = claim.requested.map(|address| allocator.take(claim, address));
        }
    }

    let pending = claims.iter().zip(results);
    pending.map(|(claim, result)| result.unwrap_or_else(|| allocator.take_any(claim))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::ObjectKey;

    fn service(name: &str) -> Holder {
        Holder::new("Service", ObjectKey::new("ns", name))
    }

    fn ip(last: u8) -> Option<IpAddr> {
        Some(IpAddr::from([10, 0, 0, last]))
    }

    fn on_port(port: i32, sharing: Sharing) -> AddressRequest {
        let ports = [("TCP".to_owned(), port)].into();
        AddressRequest {
            ports,
            ..AddressRequest::new(service(&port.to_string()), Family::V4, sharing)
        }
    }

    /// Allocates from 10.0.0.1 to 10.0.0.4, of which the first is a node's, and from fd00::/64.
    fn outcome(claims: &[AddressRequest]) -> Vec<String> {
        let pool = ["10.0.0.1-10.0.0.4".parse().unwrap(), "fd00::/64".parse().unwrap()].into();
        let reserved = [(ip(1).unwrap(), "the node a".to_owned())].into();
        let claims: Vec<&AddressRequest> = claims.iter().collect();

        let results = allocate(&claims, &Settings { pool, ..Settings::default() }, &reserved);
        let text = |result: Result<IpAddr, Refusal>| match result {
            Ok(address) => address.to_string(),
            Err(refusal) => refusal.to_string(),
        };
        results.into_iter().map(text).collect()
    }

    #[test]
    fn current_addresses_come_first_then_requests_then_the_rest() {
        let plain = || on_port(80, Sharing::Never);
        let results = outcome(&[
            AddressRequest { current: ip(77), ..plain() },
            AddressRequest { requested: ip(2), ..plain() },
            AddressRequest { requested: ip(3), current: ip(2), ..plain() },
            AddressRequest { current: ip(2), ..plain() },
            AddressRequest { requested: ip(1), ..plain() },
            AddressRequest { requested: ip(9), ..plain() },
            plain(),
        ]);

        assert_eq!(results[0], "10.0.0.4");
        assert!(results[1].starts_with("10.0.0.2 is taken by the Service ns/80"));
        assert_eq!(results[2..4], ["10.0.0.3", "10.0.0.2"]);
        assert_eq!(results[4], "10.0.0.1 is the address of the node a");
        assert_eq!(results[5], "10.0.0.9 is outside --load-balancer-pool");
        assert_eq!(results[6], Refusal::Exhausted(Family::V4).to_string());
    }

    #[test]
    fn services_share_by_key_if_their_ports_and_pods_allow_it() {
        let key = |port| on_port(port, Sharing::Key("dns".to_owned()));
        let results = outcome(&[
            AddressRequest { current: ip(3), ..key(53) },
            key(54),
            key(53),
            AddressRequest { requested: ip(3), ..key(53) },
            AddressRequest {
                requested: ip(3),
                is_local: true,
                selector: "other".to_owned(),
                ..key(55)
            },
            AddressRequest { requested: ip(3), ..on_port(56, Sharing::Key("mail".to_owned())) },
        ]);

        assert_eq!(results[..3], ["10.0.0.3", "10.0.0.3", "10.0.0.2"]);
        assert!(results[3].ends_with("both use port 53/TCP"));
        assert!(results[4].ends_with("must select the same pods"));
        assert!(results[5].ends_with("same sharing key can share an address"));
    }

    #[test]
    fn gateways_share_only_an_address_that_they_name() {
        let gateway = AddressRequest {
            current: ip(2),
            ..AddressRequest::new(service("any"), Family::V4, Sharing::Gateway)
        };
        let naming = AddressRequest { requested: ip(2), ..gateway.clone() };
        assert_eq!(
            outcome(&[gateway.clone(), gateway, naming]),
            ["10.0.0.2", "10.0.0.3", "10.0.0.2"]
        );
    }

    #[test]
    fn a_key_shares_one_address_of_each_family() {
        let ipv4 = |port| on_port(port, Sharing::Key("dns".to_owned()));
        let ipv6 = |port| AddressRequest { family: Family::V6, ..ipv4(port) };

        let results = outcome(&[ipv4(53), ipv6(54), ipv6(53), ipv4(54), ipv6(53)]);
        assert_eq!(results, ["10.0.0.2", "fd00::1", "fd00::1", "10.0.0.2", "fd00::2"]);
    }
}
