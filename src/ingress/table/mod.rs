//! The route table, which finds the route of a request and the certificate of a TLS connection.
//!
//! A table is immutable. A changed object yields a new table that shares all other hosts with the old one.
//! Hosts are tried from the most specific to the least specific, until one has a matching route.

mod backend;
mod backlog;
pub(crate) mod budget;
mod description;
mod guests;
mod host_wide;
mod hosts;
mod matches;
mod names;
mod ownership;
#[cfg(test)]
mod ownership_tests;
mod paths;
mod references;
mod route;
mod router;
mod rule;
mod search_cost;
mod secret;
mod streams;
#[cfg(test)]
mod tests;
mod traefik_differences;
mod traefik_order;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use rustls::sign::CertifiedKey;

pub(crate) use self::backend::{
    Backend, BackendTls, Endpoints, NamespaceId, PortPolicy, ServicePort, TlsPolicy,
};
pub(crate) use self::backlog::{Backlog, RETRY_INTERVAL, Translated};
pub(crate) use self::guests::Uninvited;
use self::hosts::HostMap;
pub(crate) use self::matches::{
    Conditions, HostMatch, Origin, PathMatch, REGEX_OPERATORS, RouteRequest, SEARCH_COST_MAX,
    ValueMatch, decode_path, literal_start,
};
pub(crate) use self::names::{Listener, ObjectName, Scheme, Source};
pub(crate) use self::ownership::CHALLENGE_PATH;
use self::paths::HostRoutes;
pub(crate) use self::references::References;
pub(crate) use self::route::{
    Action, HostCertificate, Reservation, ReservationTime, Route, RouteSet, WeightedBackend,
    creation_millis,
};
pub(crate) use self::router::{Router, Warnings};
pub(crate) use self::rule::{
    EntryPoints, Priority, RuleCondition, RuleMatch, RuleTest, TraefikMatch,
};
use self::search_cost::Search;
pub(crate) use self::search_cost::{Effort, NeedsEffort};
use self::secret::Certificate;
pub(crate) use self::secret::{CertificateError, SecretData, SecretHandle, parse_certificate};
pub(crate) use self::streams::TlsRoute;
use self::traefik_order::TraefikSearch;
use crate::ingress::filters::HttpsRedirect;
use crate::stdx::sort::StableSort;

/// The routes, certificates and listeners of all objects that a node serves.
#[derive(Clone, Default)]
pub(crate) struct RouteTable {
    routes: HostMap<HostRoutes>,
    /// The certificates of each host, oldest first.
    certificates: HostMap<Vec<(Source, HostCertificate)>>,
    /// The number of objects that need each listener.
    listeners: BTreeMap<Listener, usize>,
    /// The number of routes for Traefik without an exact host. They can outrank a route that has one.
    wide_traefik_routes: usize,
    /// The TLS Secrets of the objects that are written for Traefik, by namespace.
    traefik_secrets: imbl::OrdMap<Arc<str>, SecretsBySource>,
}

type SecretsBySource = imbl::OrdMap<Source, Vec<Arc<SecretHandle>>>;

/// What is needed to remove an object's [`RouteSet`] from the table.
struct InsertedSet {
    listeners: Arc<[Listener]>,
    certificate_hosts: Box<[HostMatch]>,
    routes: Box<[Arc<Route>]>,
}

/// A loaded certificate, and since when its object has named the host.
struct Offered {
    since: i64,
    certificate: Arc<Certificate>,
}

/// The route of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RouteMatch<'a> {
    pub(crate) route: &'a Arc<Route>,
    /// A route whose backend may take the request instead.
    pub(crate) canary: Option<&'a Arc<Route>>,
    /// A route whose access controls and redirects the request must pass too.
    pub(crate) displaced: Option<&'a Arc<Route>>,
    /// The route that the request would have without its escapes. Its Service's access controls
    /// apply as well.
    pub(crate) of_decoded_path: Option<&'a Arc<Route>>,
    /// A route whose access control applies to the whole host.
    pub(crate) host_wide: Option<&'a Arc<Route>>,
}

impl<'a> RouteMatch<'a> {
    fn of(route: &'a Arc<Route>) -> Self {
        Self { route, canary: None, displaced: None, of_decoded_path: None, host_wide: None }
    }
}

impl RouteTable {
    /// Returns the listener of a connection that the socket for `bound` accepted at `local_ip`.
    pub(crate) fn listener(&self, local_ip: IpAddr, bound: Listener) -> Listener {
        // Listeners with an address sort last, and most clusters have none.
        if self.listeners.last_key_value().is_none_or(|(last, _)| last.address.is_none()) {
            return bound;
        }

        let specific = Listener { address: Some(local_ip.to_canonical()), ..bound };
        let has_own = self.has_listener(specific)
            || (bound.scheme == Scheme::Https && self.has_tls_routes(specific));
        if has_own { specific } else { bound }
    }

    #[cfg(test)]
    pub(crate) fn find(&self, request: &RouteRequest<'_>) -> Option<RouteMatch<'_>> {
        self.search(request, Effort::Quick).or_else(|_| self.search(request, Effort::Full)).unwrap()
    }

    pub(crate) fn search(
        &self,
        request: &RouteRequest<'_>,
        effort: Effort,
    ) -> Result<Option<RouteMatch<'_>>, NeedsEffort> {
        self.find_by_path(request, &matches::decode_path(request.path), effort)
    }

    /// Like [`Self::search`], but takes the escapes in the path for ordinary characters.
    pub(crate) fn search_undecoded(
        &self,
        request: &RouteRequest<'_>,
        effort: Effort,
    ) -> Result<Option<RouteMatch<'_>>, NeedsEffort> {
        self.find_by_path(request, request.path, effort)
    }

    /// Whether every path of the host leads to this route.
    pub(crate) fn takes_all_paths(&self, host: &str, route: &Route) -> bool {
        let most_specific = self.routes.find_map(host, Some);
        route.path.as_str().is_empty()
            && !route.has_rule_conditions()
            && route.traefik.as_ref().is_none_or(|it| it.path.as_str().len() <= 1)
            && self.routes.find_map(host, |routes| routes.other_for_traefik(route)).is_none()
            && most_specific
                .is_some_and(|routes| routes.main_routes().all(|it| std::ptr::eq(&**it, route)))
    }

    fn find_by_path(
        &self,
        request: &RouteRequest<'_>,
        path: &str,
        effort: Effort,
    ) -> Result<Option<RouteMatch<'_>>, NeedsEffort> {
        let is_challenge = path.starts_with(CHALLENGE_PATH);
        let owner = if is_challenge { self.owner(request.host, request.listener) } else { None };

        let search = Search::new(request, effort);
        let mut concerns_traefik = self.wide_traefik_routes > 0;
        let mut controls = Vec::new();
        let mut found = self.routes.find_map(request.host, |routes| {
            controls.extend(&routes.host_wide);
            concerns_traefik |= !routes.for_traefik.is_empty();
            routes.find(&search, path, owner)
        });
        if concerns_traefik {
            found = TraefikSearch::new(self, &search, path).find(found);
        }

        if !controls.is_empty() {
            found = found.map(|found| host_wide::apply(found, &controls, is_challenge));
        }

        search.finish()?;
        Ok(found)
    }

    /// Selects the certificate for a server name. One that has expired or is for other names is used only
    /// if there is no valid one, so that it cannot break a host that another object also serves.
    pub(crate) fn certificate(
        &self,
        listener: Listener,
        server_name: Option<&str>,
    ) -> Option<Arc<CertifiedKey>> {
        let host = server_name.unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
        let owner = self.owner(&host, listener);
        let now = jiff::Timestamp::now().as_second();

        let mut own_invalid: Option<Offered> = None;
        let mut foreign_valid: Option<Offered> = None;
        let mut foreign_invalid: Option<Offered> = None;
        let own_valid = self.certificates.find_map(&host, |offers| {
            for (source, offer) in offers.iter().filter(|(_, offer)| offer.listener == listener) {
                let Some(certificate) = offer.secret.certificate() else { continue };
                let is_own = owner.is_none_or(|owner| owner.includes(source));
                let is_valid = certificate.is_valid_for(&host, now);

                let offered = Offered { since: offer.since, certificate };
                match (is_own, is_valid) {
                    (true, true) => return Some(offered),
                    (true, false) => _ = own_invalid.get_or_insert(offered),
                    (false, true)
                        if foreign_valid.as_ref().is_some_and(|it| it.since <= offer.since) => {}
                    (false, true) => foreign_valid = Some(offered),
                    (false, false) => _ = foreign_invalid.get_or_insert(offered),
                }
            }
            None
        });

        if own_valid.is_none()
            && let Some(certificate) = self.certificate_by_name(listener, &host, now)
        {
            return Some(certificate.key.clone());
        }

        // A namespace that came later cannot replace the owner's certificate, even if that is not valid.
        let foreign_valid =
            foreign_valid.filter(|it| own_invalid.as_ref().is_none_or(|own| it.since < own.since));
        let chosen = own_valid.or(foreign_valid).or(own_invalid).or(foreign_invalid)?;
        Some(chosen.certificate.key.clone())
    }

    /// Traefik picks a certificate by the names in it, whichever object has loaded it. Here, that object
    /// must be in the namespace that has the host, or any namespace could answer under a wildcard's names.
    fn certificate_by_name(
        &self,
        listener: Listener,
        host: &str,
        now_seconds: i64,
    ) -> Option<Arc<Certificate>> {
        let owner = self.owner(host, listener);
        let route = self.routes.find_map(host, |routes| {
            let mut all = routes.for_traefik.iter().filter(|it| it.listeners.contains(&listener));
            all.find(|route| owner.is_none_or(|owner| owner.includes(&route.source)))
        })?;

        let secrets = self.traefik_secrets.get(&route.source.namespace)?.values().flatten();
        secrets.filter_map(|it| it.certificate()).find(|it| it.is_valid_for(host, now_seconds))
    }

    /// Whether a route redirects the requests for a host that come without TLS.
    pub(crate) fn redirects_to_https(&self, host: &str, route: &Route) -> bool {
        match route.filters.settings.https_redirect {
            HttpsRedirect::Never => false,
            HttpsRedirect::IfCertificate => self.has_tls_host(host, route),
            HttpsRedirect::Always => true,
        }
    }

    /// Whether an object lists the host for TLS on port 443, even if its Secret is missing. Another
    /// namespace's object counts for `route` only if it came first, or it could force clients to its own
    /// certificate.
    pub(crate) fn has_tls_host(&self, host: &str, route: &Route) -> bool {
        let found = self.certificates.find_map(host, |offers| {
            offers.iter().find(|(source, offer)| {
                offer.listener == Listener::HTTPS
                    && offer.host != HostMatch::Any
                    && (!offer.allows_http_meanwhile || offer.secret.certificate().is_some())
                    && (ReservationTime::At(offer.since) < route.reservation.host_since
                        || source.namespace == route.source.namespace)
            })
        });

        found.is_some()
    }

    /// Returns one listener per TCP or UDP port. If both schemes are wanted, 443 gets HTTPS and
    /// other ports HTTP.
    fn listeners_to_bind(&self) -> Vec<Listener> {
        let listeners = self.listeners.keys();
        let listeners =
            listeners.map(|it| Listener { address: None, scheme: it.scheme.of_socket(), ..*it });
        let mut listeners: Vec<Listener> = listeners.collect();
        listeners.sort_stable_by_key(|it| (it.port, *it != Listener::HTTPS, it.scheme));
        listeners.dedup_by_key(|it| (it.port, it.scheme == Scheme::Udp));
        listeners
    }

    fn insert(&mut self, source: &Source, set: &RouteSet) {
        for listener in &set.listeners {
            *self.listeners.entry(*listener).or_default() += 1;
        }

        for offer in &set.certificates {
            self.certificates.update(&offer.host, |offers| {
                let rank = (offer.since, source);
                let position = offers.partition_point(|(source, it)| (it.since, source) <= rank);
                offers.reserve_exact(1);
                offers.insert(position, (source.clone(), offer.clone()));
                true
            });
        }

        self.wide_traefik_routes += count_wide_traefik_routes(&set.routes);
        if !set.certificates.is_empty() && set.routes.iter().any(|route| route.traefik.is_some()) {
            let mut secrets: Vec<_> = set.certificates.iter().map(|it| it.secret.clone()).collect();
            secrets.dedup_by(|a, b| Arc::ptr_eq(a, b));
            let by_source = self.traefik_secrets.entry(source.namespace.clone()).or_default();
            by_source.insert(source.clone(), secrets);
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

        self.wide_traefik_routes -= count_wide_traefik_routes(&set.routes);
        if let Some(by_source) = self.traefik_secrets.get_mut(&source.namespace) {
            by_source.remove(source);
            if by_source.is_empty() {
                self.traefik_secrets.remove(&source.namespace);
            }
        }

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

fn count_wide_traefik_routes(routes: &[Arc<Route>]) -> usize {
    let wide = routes.iter().filter(|route| !matches!(route.host, HostMatch::Exact(_)));
    wide.filter(|route| route.traefik.is_some()).count()
}
