//! Finds the hosts for which a namespace must not get a certificate.
//!
//! Nodes answer a host's challenges only for its owner. That is not enough: all namespaces order with one
//! account, a server remembers a host that the account has validated, and DNS-01 involves no node.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::Ingress;

use super::annotations::is_wildcard;
use super::dns::DnsSettings;
use super::gateways::{Claim, GatewayCaches};
use crate::ingress::claims::{ClaimKey, Stamps};
use crate::ingress::filters::server_aliases;
use crate::ingress::node::Classes;
use crate::ingress::table::HostMatch;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{Informer, Object};

pub(super) static BY_HOST: IndexBy<Ingress> =
    IndexBy(|ingress| named_hosts(ingress).into_iter().collect());

pub(super) fn named_hosts(ingress: &Ingress) -> BTreeSet<String> {
    let mut hosts: BTreeSet<String> = server_aliases(ingress).into_iter().collect();
    if let Some(spec) = &ingress.spec {
        hosts.extend(spec.rules.iter().flatten().filter_map(|rule| rule.host.clone()));
        hosts.extend(spec.tls.iter().flatten().flat_map(|tls| tls.hosts.iter().flatten().cloned()));
    }

    hosts
}

/// Returns the wildcard whose certificate is valid for an exact host.
pub(super) fn covering_wildcard(host: &str) -> Option<String> {
    let (_, parent) = host.split_once('.').filter(|_| !is_wildcard(host))?;
    Some(format!("*.{parent}"))
}

fn is_covered(host: &str, wildcards: &BTreeSet<String>) -> bool {
    covering_wildcard(host).is_some_and(|wildcard| wildcards.contains(&wildcard))
}

fn first_ingress(ingresses: &Informer<Ingress>, classes: &Classes, host: &str) -> Option<Claim> {
    let key = ClaimKey::of_host(&HostMatch::ingress(host));
    let claimants = ingresses.by_index(&BY_HOST, host);

    let served = claimants.iter().filter(|ingress| classes.serves(ingress));
    let (since, object) =
        served.map(|it| (Stamps::of(&it.metadata).since(&key), it.key())).min()?;
    Some(Claim { since, object, kind: "Ingress", host: host.to_owned(), gateway_namespace: None })
}

fn is_foreign(claim: &Claim, namespace: &str) -> bool {
    claim.object.namespace != namespace && claim.gateway_namespace.as_deref() != Some(namespace)
}

/// The first claim on each host of a request, and on each host that its wildcards cover.
pub(super) struct Owners(BTreeMap<String, Claim>);

impl Owners {
    pub(super) fn find(
        ingresses: &Informer<Ingress>,
        classes: &Classes,
        gateway_api: &GatewayCaches,
        hosts: &BTreeSet<String>,
    ) -> Self {
        let mut names = hosts.clone();
        if hosts.iter().any(|host| is_wildcard(host)) {
            let all = ingresses.index_values(&BY_HOST);
            names.extend(all.into_iter().filter(|name| is_covered(name, hosts)));
        }

        let mut claims =
            gateway_api.claims(&|name| hosts.contains(name) || is_covered(name, hosts));
        claims.extend(names.iter().filter_map(|name| first_ingress(ingresses, classes, name)));

        let mut first: BTreeMap<String, Claim> = BTreeMap::new();
        for claim in claims {
            if first.get(&claim.host).is_none_or(|other| claim < *other) {
                first.insert(claim.host.clone(), claim);
            }
        }
        Self(first)
    }

    /// Says why `namespace` must not get a certificate for `host`. `dns` is set if DNS-01 validates it.
    pub(super) fn conflict(
        &self,
        namespace: &str,
        host: &str,
        dns: Option<&DnsSettings>,
    ) -> Option<String> {
        if let Some(owner) = self.0.get(host).filter(|claim| is_foreign(claim, namespace)) {
            return Some(format!("{} {} was first to claim it", owner.kind, owner.object));
        }

        // An exact host belongs to its namespace even below an older wildcard. But a namespace that the
        // operator has not given the zone must not be able to block the wildcard of one that has it.
        let dns = dns.filter(|_| is_wildcard(host))?;
        let owner = self.0.values().find(|claim| {
            is_foreign(claim, namespace)
                && covering_wildcard(&claim.host).as_deref() == Some(host)
                && dns.allows(&claim.object.namespace, &claim.host)
        })?;

        Some(format!(
            "it covers {}, which belongs to {} {}, and acme-dns-file gives the zone to both \
             namespaces",
            owner.host, owner.kind, owner.object
        ))
    }
}
