//! Estimates what Gateways and the parts of routes cost, before they are translated.

use std::collections::BTreeSet;

use super::resources::{Filter, Gateway, Match, NamedValue, Rule};
use crate::ingress::table::budget::{ENTRY_BYTES, SECRET_BYTES, object_charge};
use crate::stdx::budget::{Charge, Exceeded, KIB, Resource};

/// A Gateway's listeners are compared in pairs. The standard definition allows 64.
const LISTENERS_MAX: usize = 512;
/// The cost of a port, for which every serving node has a socket and a task.
const PORT_BYTES: usize = 32 * KIB;
/// The cost of an entry in a list of strings, without its text.
pub(super) const ITEM_BYTES: usize = 96;

/// What the Gateways of one namespace have been charged. Together they have the limit of one object.
pub(super) struct GatewayAccount {
    charge: Charge,
    ports: BTreeSet<u16>,
}

impl Default for GatewayAccount {
    fn default() -> Self {
        Self { charge: object_charge(), ports: BTreeSet::new() }
    }
}

impl GatewayAccount {
    pub(super) fn add(&mut self, gateway: &Gateway) -> Result<(), Exceeded> {
        let listeners = &gateway.spec.listeners;
        Charge::standalone(Resource::Count("listeners"), LISTENERS_MAX).add(listeners.len())?;

        let certificates = listeners.iter().flat_map(|listener| &listener.tls.certificate_refs);
        let entries = listeners.len() + certificates.clone().count();
        let secrets: BTreeSet<_> = certificates.map(|it| (&it.namespace, &it.name)).collect();

        let ports = listeners.iter().map(|listener| listener.port);
        let new_ports: BTreeSet<u16> = ports.filter(|port| !self.ports.contains(port)).collect();

        let addresses = gateway.spec.addresses.len().max(1);
        self.charge.add(
            entries * addresses * ENTRY_BYTES
                + secrets.len() * SECRET_BYTES
                + new_ports.len() * PORT_BYTES,
        )?;

        self.ports.extend(new_ports);
        Ok(())
    }
}

/// Returns the cost of one copy of a match's path and conditions, without compiled expressions.
pub(super) fn match_cost(spec: &Match) -> usize {
    spec.path.iter().chain(&spec.headers).chain(&spec.query_params).map(named_value_cost).sum()
}

/// Returns the cost of a rule's filters, of which each match has a copy.
pub(super) fn filters_cost(rule: &Rule) -> usize {
    let of_backends = rule.backend_refs.iter().flat_map(|backend| &backend.filters);
    rule.filters.iter().chain(of_backends).map(filter_cost).sum()
}

fn filter_cost(filter: &Filter) -> usize {
    let mut cost = ENTRY_BYTES;
    for headers in [&filter.request_header_modifier, &filter.response_header_modifier] {
        cost += headers.set.iter().chain(&headers.add).map(named_value_cost).sum::<usize>();
        cost += list_cost(&headers.remove);
    }

    for url in [&filter.request_redirect, &filter.url_rewrite] {
        // Escapes can triple a path.
        let path = url.path.as_ref();
        cost += 3 * path.map_or(0, |it| it.replace_full_path.len() + it.replace_prefix_match.len());
    }

    let cors = &filter.cors;
    let lists =
        [&cors.allow_origins, &cors.allow_methods, &cors.allow_headers, &cors.expose_headers];
    cost + lists.into_iter().map(|list| list_cost(list)).sum::<usize>()
}

fn named_value_cost(entry: &NamedValue) -> usize {
    ITEM_BYTES + entry.name.len() + entry.value.len()
}

fn list_cost(list: &[String]) -> usize {
    list.iter().map(|text| ITEM_BYTES + text.len()).sum()
}
