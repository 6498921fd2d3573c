//! Gives a request to the route that Traefik would choose, within the namespace that has its host and path.
//!
//! The usual search comes first and selects the namespace, so a priority cannot take a request from another
//! namespace. Only a recorded reservation can, for the paths that an Ingress matches as a `PathRegexp` or by
//! characters. Among the selected namespace's routes, the greatest priority wins, whatever their hosts.
//!
//! If the winner displaces a route with access control or a redirect, the request must pass those too.
//! Release 0.2.0 had only the usual search, and an upgrade must not expose what was protected.

use std::borrow::Cow;
use std::sync::Arc;

use super::matches::HostMatch;
use super::names::Listener;
use super::ownership::{CHALLENGE_PATH, keeps_as_traefik, seniority};
use super::paths::compare_as_traefik;
use super::route::Route;
use super::search_cost::{COMPARISON_COST, Search, TOO_COSTLY};
use super::{RouteMatch, RouteTable};
use crate::ingress::filters::HttpsRedirect;
use crate::stdx::encoding::percent;

/// The characters whose escapes Traefik does not decode for routing. It also keeps those of brackets, but
/// our normalization has escaped the ones that a client sent as they are.
const RESERVED: &[u8] = b":/?#@!$&'()*+,;=%";
/// The cost of finding the literal start of a path, for each of its bytes.
const START_COST: usize = 1024;

/// One request, with both readings of its path.
pub(super) struct TraefikSearch<'a, 's> {
    table: &'a RouteTable,
    search: &'s Search<'s>,
    decoded_path: &'s str,
    routing_path: Cow<'s, str>,
}

impl<'a, 's> TraefikSearch<'a, 's> {
    pub(super) fn new(table: &'a RouteTable, search: &'s Search<'s>, path: &'s str) -> Self {
        let written = search.request.path;
        let routing_path =
            if path == written { path.into() } else { decode_unreserved(written).into() };
        Self { table, search, decoded_path: path, routing_path }
    }

    /// Continues from the result of the usual search.
    pub(super) fn find(&self, usual: Option<RouteMatch<'a>>) -> Option<RouteMatch<'a>> {
        let usual_route = usual.map(|found| found.route);
        if usual_route.is_some_and(|route| Arc::ptr_eq(route, &TOO_COSTLY)) {
            return usual;
        }

        let first = self.on_closer_host(usual_route).or(usual_route)?;
        let first = self.reserved_before(first).unwrap_or(first);
        let best = self.best_in_namespace_of(first);

        // A backend may decode what Traefik does not, so an escape leads around no access control.
        let has_escapes = self.routing_path != self.decoded_path;
        let decoding = Self { routing_path: self.decoded_path.into(), ..*self };
        let decoded = has_escapes.then(|| decoding.best_in_namespace_of(first)).flatten();
        if self.search.is_exhausted(first) {
            return Some(RouteMatch::of(&TOO_COSTLY));
        }

        let Some(route) = best else {
            return usual.filter(|found| self.only_redirects(found.route));
        };
        let of_decoded_path = decoded.filter(|decoded| !Arc::ptr_eq(decoded, route));
        if let Some(usual) = usual.filter(|usual| Arc::ptr_eq(usual.route, route)) {
            return Some(RouteMatch { of_decoded_path, ..usual });
        }

        let displaced = usual_route.filter(|usual| {
            usual.source.namespace == route.source.namespace
                && (has_escapes || keeps_access_control(usual, route))
                && of_decoded_path.is_none_or(|decoded| !Arc::ptr_eq(decoded, usual))
        });
        let canary = self.table.routes.get(&route.host).and_then(|it| it.find_canary(route));
        Some(RouteMatch { route, canary, displaced, of_decoded_path, host_wide: None })
    }

    /// Finds a route that matches only as Traefik reads it, on a more specific host than that of `usual`.
    fn on_closer_host(&self, usual: Option<&Arc<Route>>) -> Option<&'a Arc<Route>> {
        if usual.is_some_and(|route| matches!(route.host, HostMatch::Exact(_)))
            || self.decoded_path.starts_with(CHALLENGE_PATH)
        {
            return None;
        }

        self.table.routes.find_map(self.search.request.host, |routes| {
            let all = routes.for_traefik.iter();
            let closer = all.take_while(|route| usual.is_none_or(|it| route.host < it.host));
            let matching = closer.filter(|route| {
                usual.is_none_or(|it| may_take_from(route, it)) && self.accepts(route)
            });
            matching.min_by(|a, b| seniority(a).cmp(&seniority(b)))
        })
    }

    /// Finds the Ingress of another namespace that had the request before `found` came to their host.
    fn reserved_before(&self, found: &Route) -> Option<&'a Arc<Route>> {
        let routes = self.table.routes.get(&found.host).filter(|routes| routes.is_shared())?;
        if self.decoded_path.starts_with(CHALLENGE_PATH) {
            return None;
        }

        let owners = routes.for_traefik.iter().filter(|route| {
            reserved_at(route).is_some()
                && self.search.pay(route, COMPARISON_COST + START_COST * route.path.as_str().len())
                && keeps_as_traefik(route, found, self.decoded_path)
                && self.accepts(route)
        });
        owners.min_by_key(|route| reserved_at(route))
    }

    fn best_in_namespace_of(&self, first: &'a Arc<Route>) -> Option<&'a Arc<Route>> {
        let namespace = &first.source.namespace;
        let mut ordinary = Some(first).filter(|route| route.traefik.is_none());
        let mut best = None;

        self.table.routes.find_map(self.search.request.host, |routes| {
            let mut own = routes.for_traefik.iter().filter(|it| it.source.namespace == *namespace);
            best = better(best, own.find(|route| self.accepts(route)));
            ordinary = ordinary
                .or_else(|| routes.find_ordinary(self.search, self.decoded_path, namespace));
            None::<()>
        });

        better(best, ordinary)
    }

    fn accepts(&self, route: &Route) -> bool {
        let Some(traefik) = &route.traefik else { return false };
        let request = self.search.request;
        let path = &*self.routing_path;

        // A trusted proxy that ends TLS sends the redirected client to port 80 again.
        let is_redirected = request.listener == Listener::HTTP
            && request.origin.is_https
            && traefik.entry_points.websecure
            && keeps_redirect(route);

        (traefik.entry_points.contains(request.listener) || is_redirected)
            && self.search.path_matches(route, &traefik.path, path)
            && route.rule.as_ref().is_none_or(|rule| rule.matches(route, self.search, path))
    }

    /// Whether the route only redirects this request to HTTPS. No backend then gets the request, so the route
    /// may have it although Traefik would answer 404.
    fn only_redirects(&self, route: &Route) -> bool {
        !self.search.request.origin.is_https && keeps_redirect(route)
    }
}

fn better<'a>(a: Option<&'a Arc<Route>>, b: Option<&'a Arc<Route>>) -> Option<&'a Arc<Route>> {
    a.into_iter().chain(b).min_by(|a, b| compare_as_traefik(a, b))
}

fn reserved_at(route: &Route) -> Option<i64> {
    route.traefik.as_ref()?.reserved_at
}

/// Whether `route` may take a request from `usual`. An Ingress that release 0.2.0 has written takes no more
/// from another namespace than it did in that release.
fn may_take_from(route: &Route, usual: &Route) -> bool {
    route.source.namespace == usual.source.namespace
        || route.rule.is_some()
        || reserved_at(route).is_some()
}

fn is_strict(route: &Route) -> bool {
    route.traefik.as_ref().is_some_and(|traefik| traefik.is_strict)
}

fn keeps_redirect(route: &Route) -> bool {
    route.filters.settings.https_redirect == HttpsRedirect::Always && !is_strict(route)
}

/// Whether the access control and redirects of `displaced` apply to the requests that `winner` takes from it.
pub(super) fn keeps_access_control(displaced: &Route, winner: &Route) -> bool {
    // The paths of an Ingress have the same annotations, and the alternatives of a rule the same filters.
    let is_ingress_path = displaced.rule.is_none() && displaced.traefik.is_some();
    let has_same_access_control = (is_ingress_path && displaced.source == winner.source)
        || Arc::ptr_eq(&displaced.filters, &winner.filters);

    !has_same_access_control && !is_strict(displaced)
}

fn decode_unreserved(path: &str) -> String {
    let mut parts = path.split('%');
    let mut escaped_twice = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let byte = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        let is_reserved = byte.is_some_and(|byte| RESERVED.contains(&byte));
        escaped_twice.extend([if is_reserved { "%25" } else { "%" }, part]);
    }

    percent::decode(&escaped_twice)
}
