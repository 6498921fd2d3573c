//! Finds the hosts for which a namespace must not get a certificate.
//!
//! Nodes answer a host's challenges only for its owner. That is not enough: all namespaces order with one
//! account, and a server remembers a host that the account has validated.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;

use super::annotations::requested_hosts;
use crate::ingress::claims::{ClaimKey, Stamps};
use crate::ingress::filters::server_aliases;
use crate::ingress::node::Classes;
use crate::ingress::table::HostMatch;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{Informer, Object};

pub(super) static BY_HOST: IndexBy<Ingress> =
    IndexBy(|ingress| named_hosts(ingress).into_iter().collect());
pub(super) static BY_REQUESTED_HOST: IndexBy<Ingress> = IndexBy(|ingress| {
    requested_hosts(ingress).into_values().flatten().map(str::to_owned).collect()
});

pub(super) fn named_hosts(ingress: &Ingress) -> BTreeSet<String> {
    let mut hosts: BTreeSet<String> = server_aliases(ingress).into_iter().collect();
    if let Some(spec) = &ingress.spec {
        hosts.extend(spec.rules.iter().flatten().filter_map(|rule| rule.host.clone()));
        hosts.extend(spec.tls.iter().flatten().flat_map(|tls| tls.hosts.iter().flatten().cloned()));
    }

    hosts
}

/// Returns the served Ingress that claimed `host` first, if it is not in `namespace`.
pub(super) fn foreign_owner(
    ingresses: &Informer<Ingress>,
    classes: &Classes,
    namespace: &str,
    host: &str,
) -> Option<Arc<Ingress>> {
    let mut claimants = ingresses.by_index(&BY_HOST, host);
    if claimants.iter().all(|ingress| ingress.namespace() == namespace) {
        return None;
    }

    claimants.retain(|ingress| classes.serves(ingress));

    let key = ClaimKey::of_host(&HostMatch::ingress(host));
    let first =
        claimants.into_iter().min_by_key(|it| (Stamps::of(&it.metadata).since(&key), it.key()));
    first.filter(|ingress| ingress.namespace() != namespace)
}
