//! Decides between namespaces that name the same host.
//!
//! If the owner invites the others (`guests`), they share it, each with its own paths. A path belongs to the
//! namespace that reserved it first, however another spells it. The certificate and the ACME challenges
//! belong to the one that reserved the host first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::RouteTable;
use super::guests::{Uninvited, is_dashboard};
use super::matches::{HostMatch, PathMatch, literal_start};
use super::names::{Listener, Source};
use super::paths::{HostRoutes, specificity};
use super::route::{HostCertificate, ReservationTime, Route, TieBreak};
use crate::model::ownership::sharing::SHARED_WITH;
use crate::stdx::sort::StableSort;

/// Whoever answers the paths below it can get a certificate for the host.
pub(crate) const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// An expression that matches a path followed by this element is not meant for particular paths below it.
const ARBITRARY_ELEMENT: &str = "q7xw";
/// So many pairs of routes are compared to find the conflicts of one host, for events only.
const COMPARISONS_MAX: usize = 100_000;
/// No longer path of another namespace is tried on an expression, since that is done for each request.
const SAMPLE_BYTES_MAX: usize = 256;

/// Since when something has been served where it is. The earliest wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Since {
    time: ReservationTime,
    /// Routes that came along with their Gateway keep their order.
    before_move: Option<ReservationTime>,
}

impl Since {
    fn new(claimed: ReservationTime, placed: i64) -> Self {
        let placed = ReservationTime::At(placed);
        Self { time: claimed.max(placed), before_move: (claimed <= placed).then_some(claimed) }
    }

    pub(super) fn of_host(route: &Route) -> Self {
        Self::new(route.reservation.host_since, route.reservation.placed)
    }

    pub(super) fn of_offer(offer: &HostCertificate) -> Self {
        Self::new(ReservationTime::At(offer.since), 0)
    }
}

impl Route {
    /// Returns the path with which the `PathRegexp` of an IngressRoute starts.
    pub(crate) fn expression_start(&self) -> Option<&str> {
        self.rule.as_ref()?.expression_start.as_deref()
    }
}

/// The object that reserved a host first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner<'a> {
    since: Since,
    source: &'a Source,
    gateway_namespace: Option<&'a str>,
}

impl Owner<'_> {
    /// The namespace of a Gateway has the certificates for the hosts of its routes.
    pub(super) fn includes(self, source: &Source) -> bool {
        source.namespace == self.source.namespace
            || self.gateway_namespace == Some(&*source.namespace)
    }
}

/// Something that an object asks for and does not get, because another namespace has it.
pub(crate) struct Conflict {
    pub(crate) source: Source,
    loss: Loss,
}

/// A host, path, certificate or port, and the object that has it.
pub(super) struct Loss {
    what: String,
    winner: Source,
    /// Whether the winner can end the conflict by sharing its host.
    needs_invitation: bool,
}

impl Loss {
    pub(super) fn new(what: &str, winner: &Source) -> Self {
        Self { what: what.to_owned(), winner: winner.clone(), needs_invitation: false }
    }

    fn message(&self, winner: &str) -> String {
        let what = &self.what;
        if self.needs_invitation {
            return format!(
                "{winner} was first to reserve {what}; use another host, or have this namespace \
                 listed in that object's annotation {SHARED_WITH}"
            );
        }

        format!("{winner} was first to reserve {what}; remove that from one of the two")
    }
}

impl Conflict {
    /// Returns the message for an administrator, which names the object that has won.
    pub(crate) fn message(&self) -> String {
        let Source { kind, namespace, name } = &self.loss.winner;
        self.loss.message(&format!("{kind} {namespace}/{name}"))
    }

    /// Returns the message for the users of the namespace that has lost.
    pub(crate) fn message_for_tenant(&self) -> String {
        self.loss.message(&self.loss.winner.to_holder().as_seen_from(&self.source.namespace))
    }
}

/// Whether a route has a longer reservation on its path than a route of another namespace.
fn is_senior(route: &Route, other: &Route) -> bool {
    route.source.namespace != other.source.namespace && seniority(route) < seniority(other)
}

pub(super) fn seniority(route: &Route) -> (Since, TieBreak<'_>) {
    (Since::new(route.reservation.path_since, route.reservation.placed), route.tie_break())
}

/// Returns the path of a route, or the literal start of its expression.
fn stem(route: &Route) -> &str {
    match &route.path {
        PathMatch::Regex(_) => literal_start(route.path.as_str()),
        literal => literal.as_str(),
    }
}

fn trimmed_stem(route: &Route) -> &str {
    stem(route).trim_end_matches('/')
}

/// Whether `route` has no path of its own, but is another way to write that of `senior`.
fn repeats(route: &Route, senior: &Route) -> bool {
    let base = trimmed_stem(senior);
    if route.path.regex().is_some() {
        if stem(senior).len() > SAMPLE_BYTES_MAX {
            return stem(route).len() <= stem(senior).len();
        }

        let samples =
            [stem(senior).to_owned(), format!("{base}/"), format!("{base}/{ARBITRARY_ELEMENT}")];
        let mut samples = samples.iter().filter(|sample| senior.path.matches(sample));
        return route.path.as_str() == senior.path.as_str()
            || samples.any(|sample| route.path.matches(sample));
    }

    // The Gateway API specifies that the more specific match wins, between all routes of a Gateway.
    let gateway = &route.reservation.gateway_namespace;
    let is_refinement = gateway.is_some()
        && *gateway == senior.reservation.gateway_namespace
        && specificity(route) > specificity(senior);

    trimmed_stem(route) == base && !is_refinement
}

/// Whether `route` must leave a request for `path` to `other`, if both match it.
fn gives_way(route: &Route, other: &Route, path: &str) -> bool {
    if !is_senior(other, route) {
        return false;
    }

    // An expression like `/(a|b)/.*` has no path that stands for it. Only a longer start is surely different.
    if route.path.regex().is_some()
        && other.path.regex().is_some()
        && !other.path.matches(stem(other))
    {
        let start = path.get(..stem(route).len()).unwrap_or_default();
        return start.len() <= stem(other).len() || !start.eq_ignore_ascii_case(stem(route));
    }

    repeats(route, other)
}

/// Whether an Ingress that matches `path` only as Traefik reads it keeps the request from `other`. As with
/// any path, another namespace needs an earlier reservation or a longer path.
pub(super) fn keeps_as_traefik(route: &Route, other: &Route, path: &str) -> bool {
    let Some(traefik) = &route.traefik else { return false };
    let (since, ..) = seniority(other);

    traefik.reserved_at.is_some_and(|time| Since::new(ReservationTime::At(time), 0) < since)
        && route.source.namespace != other.source.namespace
        && route.host == other.host
        && path.starts_with(traefik.reserved_start())
        && trimmed_stem(other).len() <= traefik.reserved_start().len()
}

/// Chooses between the routes that match a request, which are in order of precedence.
pub(super) fn choose<'a>(candidates: &[&'a Arc<Route>], path: &str) -> Option<&'a Arc<Route>> {
    let mut namespaces = BTreeSet::new();
    let mut best_of_each = candidates.to_vec();
    best_of_each.retain(|route| namespaces.insert(route.source.namespace.clone()));

    let expressions = Expressions::among(candidates);
    candidates.iter().copied().find(|route| {
        expressions.owner_of(route).is_none()
            && !best_of_each.iter().any(|other| gives_way(route, other, path))
    })
}

/// The first route for each path with which a `PathRegexp` starts. It has that path as a prefix would.
struct Expressions<'a>(BTreeMap<&'a str, &'a Route>);

impl<'a> Expressions<'a> {
    fn among(routes: &[&'a Arc<Route>]) -> Self {
        let mut first: BTreeMap<&str, &Route> = BTreeMap::new();
        for &route in routes {
            let Some(start) = route.expression_start() else { continue };
            if first.get(start).is_none_or(|known| seniority(route) < seniority(known)) {
                first.insert(start, route);
            }
        }

        Self(first)
    }

    /// Returns the route of another namespace that had the path of `route` first.
    fn owner_of(&self, route: &Route) -> Option<&'a Route> {
        let own = trimmed_stem(route);
        if route.path.regex().is_none() {
            return self.0.get(own).copied().filter(|other| is_senior(other, route));
        }

        // Only a longer start makes an expression surely different.
        let mut covered = self.0.iter().filter(|(start, _)| {
            start.get(..own.len()).is_some_and(|start| start.eq_ignore_ascii_case(own))
        });
        covered.find(|(_, other)| is_senior(other, route)).map(|(_, other)| *other)
    }
}

impl RouteTable {
    /// Returns the owner of the most specific name that matches `host`. Rules without a host own nothing.
    pub(super) fn owner(&self, host: &str, listener: Listener) -> Option<Owner<'_>> {
        let mut names = HostMatch::names_for(host);
        names.find_map(|name| self.owner_of_name(&name, listener))
    }

    fn owner_of_name(&self, name: &HostMatch, listener: Listener) -> Option<Owner<'_>> {
        // A Gateway's own address has its own owners.
        let routes = self.routes.get(name).into_iter().flat_map(HostRoutes::main_routes);
        let routes =
            routes.filter(|it| it.listeners.iter().any(|own| own.address == listener.address));
        let by_route = routes.map(|route| Owner {
            since: Since::of_host(route),
            source: &route.source,
            gateway_namespace: route.reservation.gateway_namespace.as_deref(),
        });

        let offers = self.certificates.get(name).into_iter().flatten();
        let offers = offers.filter(|(_, offer)| offer.listener.address == listener.address);
        let by_offer = offers.map(|(source, offer)| Owner {
            since: Since::of_offer(offer),
            source,
            gateway_namespace: None,
        });

        by_route.chain(by_offer).min()
    }

    /// Returns one conflict for each object that loses a host, a path, a certificate or a challenge.
    pub(crate) fn conflicts(&self) -> Vec<Conflict> {
        let mut losses = BTreeMap::new();
        for (host, routes) in self.routes.iter() {
            if routes.is_shared() {
                find_path_conflicts(&host, routes, &mut losses);
            }
            self.find_challenge_conflicts(&host, routes, &mut losses);
            self.find_stream_conflicts(&host, routes, &mut losses);
        }
        for Uninvited { route, owner } in self.uninvited() {
            let loss = Loss::new(&format!("the host {}", route.host), owner);
            let loss = Loss { needs_invitation: !is_dashboard(owner), ..loss };
            losses.insert(route.source.clone(), loss);
        }
        for (host, offers) in self.certificates.iter() {
            find_certificate_conflicts(&host, offers, &mut losses);
        }

        losses.into_iter().map(|(source, loss)| Conflict { source, loss }).collect()
    }

    fn find_challenge_conflicts(
        &self,
        host: &HostMatch,
        routes: &HostRoutes,
        losses: &mut BTreeMap<Source, Loss>,
    ) {
        let challenges = routes.main_routes().filter(|it| stem(it).starts_with(CHALLENGE_PATH));
        for route in challenges.take(COMPARISONS_MAX.isqrt()).filter(|_| *host != HostMatch::Any) {
            let owner = route.listeners.first().and_then(|it| self.owner_of_name(host, *it));
            if let Some(owner) = owner.filter(|owner| !owner.includes(&route.source)) {
                let what = format!("the ACME challenges of {host}");
                losses.insert(route.source.clone(), Loss::new(&what, owner.source));
            }
        }
    }
}

fn find_certificate_conflicts(
    host: &HostMatch,
    offers: &[(Source, HostCertificate)],
    losses: &mut BTreeMap<Source, Loss>,
) {
    let Some((first_source, first)) = offers.first() else { return };
    let Some(served) = first.secret.certificate() else { return };

    // Namespaces that share a host often have copies of one certificate.
    for (source, offer) in offers.iter().filter(|(_, it)| it.listener == first.listener) {
        let is_copy = offer.secret.certificate().is_some_and(|it| it.key.cert == served.key.cert);
        // A stack asks for a certificate only in case that its host has none.
        let is_content = offer.allows_http_meanwhile && offer.secret.certificate().is_none();
        if source.namespace != first_source.namespace && !is_copy && !is_content {
            let what = format!("the certificate of {host}");
            losses.entry(source.clone()).or_insert_with(|| Loss::new(&what, first_source));
        }
    }
}

fn find_path_conflicts(host: &HostMatch, routes: &HostRoutes, losses: &mut BTreeMap<Source, Loss>) {
    let mut by_stem: BTreeMap<&str, Vec<&Arc<Route>>> = BTreeMap::new();
    let mut all = Vec::from_iter(routes.main_routes().filter(|route| !route.filters.is_host_wide));
    all.sort_stable_by(|a, b| seniority(a).cmp(&seniority(b)));

    let expressions = Expressions::among(&all);
    let mut comparisons_left = COMPARISONS_MAX;
    for (position, &route) in all.iter().enumerate() {
        let same_stem = by_stem.entry(trimmed_stem(route)).or_default();
        let earlier = if route.path.regex().is_some() { &all[..position] } else { &same_stem[..] };
        let earlier = &earlier[..earlier.len().min(comparisons_left)];

        let found = earlier.iter().position(|other| is_conflict(route, other));
        comparisons_left -= found.map_or(earlier.len(), |index| index + 1);

        let owner = found.map(|index| &**earlier[index]);
        if let Some(owner) = owner.or_else(|| expressions.owner_of(route)) {
            let path = Some(route.path.as_str()).filter(|path| !path.is_empty()).unwrap_or("/");
            let what = format!("the path {path:.200} of {host}");
            losses.entry(route.source.clone()).or_insert_with(|| Loss::new(&what, &owner.source));
        }
        same_stem.push(route);
    }
}

fn is_conflict(route: &Route, other: &Route) -> bool {
    // Many Ingresses have a default backend, and only one is expected to get the requests for other hosts.
    let is_fallback = matches!(route.path, PathMatch::Fallback);
    let is_comparable = is_fallback == matches!(other.path, PathMatch::Fallback)
        && !(is_fallback && route.host == HostMatch::Any);

    is_comparable
        && is_senior(other, route)
        && route.listeners.iter().any(|listener| other.listeners.contains(listener))
        && !other.has_rule_conditions()
        && other.conditions.is_implied_by(&route.conditions)
        && (route.path.regex().is_some() || other.path.matches(stem(route)))
        && repeats(route, other)
}
