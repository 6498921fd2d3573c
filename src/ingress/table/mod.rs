//! The route table, which finds the route of a request and the certificate of a TLS connection.
//!
//! A table is immutable. A changed object yields a new table that shares all other hosts with the old one.
//! Hosts are tried from the most specific to the least specific, until one has a matching route.

mod backlog;
pub(crate) mod budget;
mod hosts;
mod matches;
mod paths;
mod references;
mod route;
mod router;
mod search_cost;
mod secret;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use rustls::sign::CertifiedKey;

pub(crate) use self::backlog::{Backlog, RETRY_INTERVAL, Translated};
use self::hosts::HostMap;
pub(crate) use self::matches::{
    Conditions, HostMatch, PathMatch, REGEX_OPERATORS, RouteRequest, ValueMatch, literal_start,
};
use self::paths::HostRoutes;
pub(crate) use self::references::{Backend, Endpoints, NamespaceId, References, ServicePort};
pub(crate) use self::route::{
    Action, HostCertificate, Listener, ObjectName, Route, RouteSet, Scheme, Source,
    WeightedBackend, creation_seconds,
};
pub(crate) use self::router::Router;
pub(crate) use self::search_cost::SEARCH_COST_MAX;
pub(crate) use self::secret::{SecretData, SecretHandle, parse_certificate};

/// The routes, certificates and listeners of all objects that a node serves.
#[derive(Clone, Default)]
pub(crate) struct RouteTable {
    routes: HostMap<HostRoutes>,
    /// The certificates of each host, oldest first.
    certificates: HostMap<Vec<(Source, HostCertificate)>>,
    /// The number of objects that need each listener.
    listeners: BTreeMap<Listener, usize>,
}

/// What is needed to remove an object's [`RouteSet`] from the table.
struct InsertedSet {
    listeners: Arc<[Listener]>,
    certificate_hosts: Box<[HostMatch]>,
    routes: Box<[Arc<Route>]>,
}

/// The route of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RouteMatch<'a> {
    pub(crate) route: &'a Arc<Route>,
    /// A route whose backend may take the request instead.
    pub(crate) canary: Option<&'a Arc<Route>>,
}

impl RouteTable {
    /// Returns the listener of a connection that the socket for `bound` accepted at `local_ip`.
    pub(crate) fn listener(&self, local_ip: IpAddr, bound: Listener) -> Listener {
        let specific = Listener { address: Some(local_ip.to_canonical()), ..bound };
        if self.listeners.contains_key(&specific) { specific } else { bound }
    }

    pub(crate) fn find(&self, request: &RouteRequest<'_>) -> Option<RouteMatch<'_>> {
        let path = matches::decode_path(request.path);
        self.routes.find_map(request.host, |routes| routes.find(request, &path))
    }

    /// Selects the certificate for a server name. One that has expired or is for other names is used only
    /// if there is no valid one, so that it cannot break a host that another object also serves.
    pub(crate) fn certificate(
        &self,
        listener: Listener,
        server_name: Option<&str>,
    ) -> Option<Arc<CertifiedKey>> {
        let host = server_name.unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
        let (now, mut first) = (jiff::Timestamp::now().as_second(), None);
        let valid = self.certificates.find_map(&host, |offers| {
            let offers = offers.iter().filter(|(_, offer)| offer.listener == listener);
            offers.filter_map(|(_, offer)| offer.secret.certificate()).find(|certificate| {
                first.get_or_insert_with(|| certificate.clone());
                certificate.is_valid_for(&host, now)
            })
        });
        valid.or(first).map(|certificate| certificate.key.clone())
    }

    /// Whether an object lists the host for TLS on port 443, even if its Secret is missing.
    pub(crate) fn has_tls_host(&self, host: &str) -> bool {
        let names_host = |(_, offer): &&(Source, HostCertificate)| {
            offer.listener == Listener::HTTPS && offer.host != HostMatch::Any
        };
        self.certificates.find_map(host, |offers| offers.iter().find(names_host)).is_some()
    }

    /// Returns one listener per port. If both schemes are wanted, 443 gets HTTPS and other ports HTTP.
    fn listeners_to_bind(&self) -> Vec<Listener> {
        let listeners = self.listeners.keys().map(|it| Listener { address: None, ..*it });
        let mut listeners: Vec<Listener> = listeners.collect();
        listeners.sort_by_key(|it| (it.port, *it != Listener::HTTPS, it.scheme));
        listeners.dedup_by_key(|it| it.port);
        listeners
    }

    fn insert(&mut self, source: &Source, set: &RouteSet) {
        for listener in &set.listeners {
            *self.listeners.entry(*listener).or_default() += 1;
        }
        for offer in &set.certificates {
            self.certificates.update(&offer.host, |offers| {
                let rank = (offer.created, source);
                let position = offers.partition_point(|(source, it)| (it.created, source) <= rank);
                offers.reserve_exact(1);
                offers.insert(position, (source.clone(), offer.clone()));
                true
            });
        }
        for route in &set.routes {
            self.routes.update(&route.host, |routes| {
                routes.insert(route);
                true
            });
        }
    }

    fn remove(&mut self, source: &Source, set: &InsertedSet) {
        for listener in set.listeners.iter() {
            self.listeners.entry(*listener).and_modify(|count| *count -= 1);
        }
        self.listeners.retain(|_, count| *count > 0);
        for host in set.certificate_hosts.iter().collect::<BTreeSet<_>>() {
            self.certificates.update(host, |offers| {
                offers.retain(|(other, _)| other != source);
                !offers.is_empty()
            });
        }
        for host in set.routes.iter().map(|route| &route.host).collect::<BTreeSet<_>>() {
            self.routes.update(host, |routes| {
                routes.remove(source);
                !routes.is_empty()
            });
        }
    }
}
