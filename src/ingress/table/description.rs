//! Describes the table for the diagnosis. A URL goes through the same search as a request.

use std::collections::BTreeMap;

use http::{HeaderMap, Method};
use jiff::Timestamp;
use rustls::sign::CertifiedKey;

use super::RouteTable;
use super::matches::{HostMatch, Origin, RouteRequest};
use super::names::{Listener, Scheme, Source};
use super::route::{Action, HostCertificate, Route};
use super::router::Warnings;
use super::search_cost::Effort;
use super::secret::Certificate;
use crate::model::request_path::{
    Backend, Matched, Offer, RouteId, RouteQuery, Served, Table, Url, rule_name,
};

const NAMED_RULES_MAX: usize = 5;

struct Found<'a> {
    listener: Listener,
    route: &'a Route,
}

impl RouteTable {
    pub(crate) fn describe(
        &self,
        query: &RouteQuery,
        warnings: &BTreeMap<Source, Warnings>,
    ) -> Table {
        let url = query.url.as_ref();
        let mut objects: BTreeMap<Source, Served> = BTreeMap::new();

        for (_, routes) in self.routes.iter().filter(|(host, _)| concerns(url, host)) {
            let uninvited = routes.uninvited.iter().map(|waiting| &waiting.route);
            for route in routes.main_routes().chain(uninvited) {
                if query.namespaces.contains(&route.source.namespace) {
                    add_rule(objects.entry(route.source.clone()).or_default(), route);
                }
            }
        }

        for (_, offers) in self.certificates.iter().filter(|(host, _)| concerns(url, host)) {
            for (source, offer) in offers {
                if query.namespaces.contains(&source.namespace) {
                    let served = objects.entry(source.clone()).or_default();
                    served.ports.insert(offer.listener.port);
                    served.certificates.extend(self.describe_offer(offer, url));
                }
            }
        }

        for conflict in self.conflicts() {
            if let Some(served) = objects.get_mut(&conflict.source) {
                served.conflict = Some(conflict.message());
            }
        }

        let objects = objects.into_iter().map(|(source, it)| named(it, &source, warnings));
        Table { objects: objects.collect(), matched: url.and_then(|it| self.follow(it, warnings)) }
    }

    /// Describes the certificate that a route offers for a host. Returns `None` for a host that asks for the
    /// default certificate.
    fn describe_offer(&self, offer: &HostCertificate, url: Option<&Url>) -> Option<Offer> {
        let secret = Some(offer.secret.name.name.to_string()).filter(|name| !name.is_empty())?;
        let exact_host = match &offer.host {
            HostMatch::Exact(name) => Some(&**name),
            _ => url.map(|url| url.host.as_str()),
        };
        let host = exact_host.map_or_else(|| offer.host.to_string(), str::to_owned);

        // Clients do not notice the fault if another Secret serves the host.
        let fault = offer.secret.certificate_fault(exact_host, Timestamp::now());
        let fault = fault.filter(|_| !self.has_valid_certificate(offer.listener, &host));
        Some(Offer { host, secret, fault })
    }

    fn has_valid_certificate(&self, listener: Listener, host: &str) -> bool {
        self.certificate(listener, Some(host))
            .and_then(|key| Certificate::new(CertifiedKey::clone(&key)))
            .is_some_and(|it| it.is_valid_for(host, Timestamp::now().as_second()))
    }

    fn follow(&self, url: &Url, warnings: &BTreeMap<Source, Warnings>) -> Option<Matched> {
        let mut found = self.find_url(url)?;
        if !url.is_https && self.redirects_to_https(&url.host, found.route) {
            let secure = Url { is_https: true, port: Listener::HTTPS.port, ..url.clone() };
            found = self.find_url(&secure).unwrap_or(found);
        }

        let mut served = named(Served::default(), &found.route.source, warnings);
        add_rule(&mut served, found.route);
        served.ports = [found.listener.port].into();

        let has_valid_certificate = matches!(found.listener.scheme, Scheme::Https | Scheme::Tls)
            .then_some(Listener { scheme: Scheme::Https, ..found.listener })
            .map(|listener| self.has_valid_certificate(listener, &url.host));
        Some(Matched { served, has_valid_certificate })
    }

    /// Finds the route of a URL. The host is not resolved, so among a port's listeners, the one with the most
    /// specific host wins.
    fn find_url(&self, url: &Url) -> Option<Found<'_>> {
        let scheme = if url.is_https { Scheme::Https } else { Scheme::Http };
        let headers = HeaderMap::new();

        // In reverse, a Gateway's own address and TLS passthrough come first.
        let listeners = self.listeners.keys().rev().filter(|listener| {
            listener.port == url.port
                && [scheme, Scheme::Tcp].contains(&listener.scheme.of_socket())
        });
        let found = listeners.filter_map(|&listener| {
            let request = RouteRequest {
                listener,
                host: &url.host,
                path: &url.path,
                query: url.query.as_deref(),
                method: &Method::GET,
                headers: &headers,
                origin: Origin { is_https: url.is_https, ..Origin::default() },
            };
            Some(Found { listener, route: self.search(&request, Effort::Full).ok()??.route })
        });
        found.min_by_key(|found| found.route.host.clone())
    }
}

fn concerns(url: Option<&Url>, host: &HostMatch) -> bool {
    url.is_none_or(|url| host.matches(&url.host))
}

fn route_id(source: &Source) -> RouteId {
    RouteId {
        kind: source.kind.to_owned(),
        namespace: source.namespace.to_string(),
        name: source.name.to_string(),
    }
}

fn named(served: Served, source: &Source, warnings: &BTreeMap<Source, Warnings>) -> Served {
    let warnings = warnings.get(source).map(|it| it.messages.clone()).unwrap_or_default();
    Served { id: route_id(source), warnings, ..served }
}

fn add_rule(served: &mut Served, route: &Route) {
    if served.rules.len() < NAMED_RULES_MAX {
        served.rules.insert(rule_name(&route.host.to_string(), route.path.as_str()));
    }
    // An Ingress is also on port 443, but needs that only if it offers a certificate.
    served.ports.extend(route.listeners.first().map(|listener| listener.port));
    served.is_closed |= route.filters.is_closed();

    // An Ingress that only redirects must still name a backend, which need not exist.
    let Action::Forward(backends) = &route.action else { return };
    if route.filters.always_answers() {
        return;
    }

    let used = backends.iter().filter(|it| it.weight > 0).filter_map(|it| it.backend.as_ref());
    served.backends.extend(used.map(|backend| Backend {
        namespace: backend.service.namespace.to_string(),
        service: backend.service.name.to_string(),
        port: backend.port.to_string(),
        protocol: backend.port.protocol().to_owned(),
    }));
}
