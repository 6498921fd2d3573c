//! The keys under which hosts and paths are in the [record of ownership](crate::model::ownership).

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::filters::server_aliases;
use super::table::{
    HostMatch, PathMatch, REGEX_OPERATORS, Reservation, ReservationTime, Route, RouteSet,
    literal_start,
};
use crate::model::ownership::sharing::{self, SHARED_WITH};
use crate::model::ownership::{Record, ReservationKey, Reservations};
use crate::model::published_dashboard;

/// The endings with which a prefix is usually written as a regular expression.
const PREFIX_ENDINGS: [&str; 4] = ["(/|$)(.*)", "/?(.*)", "(.*)", ".*"];
/// The route table keeps only so much of [`SHARED_WITH`], because it compares the text between routes.
const SHARED_WITH_BYTES_MAX: usize = 4096;

pub(crate) fn host_key(host: &HostMatch) -> ReservationKey {
    sharing::host_key(&host.to_string())
}

/// Adding `rewrite-target` to a prefix does not change its key.
fn path_key(route: &Route) -> ReservationKey {
    let text = route.path.as_str();
    let (kind, text) = match route.path {
        PathMatch::Exact(_) => ("exact", text),
        PathMatch::Fallback => ("fallback", text),
        PathMatch::Prefix(_) | PathMatch::StringPrefix(_) => ("prefix", text),
        PathMatch::Regex(_) => as_prefix(text).map_or(("regex", text), |it| ("prefix", it)),
    };

    key_on_host(route, kind, text)
}

/// Returns the path that a `PathRegexp` reserves, unless that is the root.
pub(super) fn expression_start(pattern: &str) -> Option<Box<str>> {
    let pattern = pattern.trim_start_matches("(?i)").replace("\\/", "/").replace("\\.", ".");
    let start = literal_start(&pattern).trim_end_matches('/');
    start.starts_with('/').then(|| start.into())
}

fn expression_key(route: &Route) -> Option<ReservationKey> {
    Some(key_on_host(route, "prefix", route.expression_start()?))
}

/// The key of the requests that an Ingress's path matches only as Traefik reads it.
fn traefik_key(route: &Route) -> Option<ReservationKey> {
    let traefik = route.traefik.as_ref().filter(|_| route.rule.is_none())?;
    let start = traefik.reserved_start();

    let (kind, text) = match (&route.path, &traefik.path) {
        (PathMatch::Regex(_), _) => return None,
        // Such an expression could otherwise be edited to match the whole host.
        (_, PathMatch::Regex(_)) if start.len() <= 1 => ("expression", traefik.path.as_str()),
        (_, PathMatch::Regex(_)) => ("expression start", start),
        (PathMatch::Prefix(_), _) if !start.ends_with('/') => ("characters", start),
        _ => return None,
    };

    (!text.is_empty()).then(|| ReservationKey::new(&[kind, &route.host.to_string(), text]))
}

fn key_on_host(route: &Route, kind: &str, path: &str) -> ReservationKey {
    ReservationKey::new(&[kind, &route.host.to_string(), path.trim_end_matches('/')])
}

/// Returns the prefix that an expression stands for, if it matches no other paths in lower case.
fn as_prefix(pattern: &str) -> Option<&str> {
    let prefix = PREFIX_ENDINGS.iter().find_map(|it| pattern.strip_suffix(it)).unwrap_or(pattern);
    let is_plain = prefix.chars().all(|character| {
        !REGEX_OPERATORS.contains(&character) && character != '.' && !character.is_uppercase()
    });

    is_plain.then_some(prefix)
}

pub(super) fn add_host(reservations: &mut Reservations, host: &HostMatch) {
    if reservations.hosts.insert(host.to_string()) {
        reservations.add(host_key(host));
    }
}

/// Returns the reservations of a translated Ingress or IngressRoute.
pub(crate) fn of_routes(set: &RouteSet) -> Reservations {
    let mut reservations = Reservations::default();
    for offer in &set.certificates {
        add_host(&mut reservations, &offer.host);
    }

    for route in &set.routes {
        add_host(&mut reservations, &route.host);
        match &route.path {
            _ if route.filters.is_canary() || route.filters.is_host_wide => {}
            PathMatch::Exact(path) => {
                reservations.add_within(path_key(route), key_on_host(route, "prefix", path));
            }
            _ => reservations.add(path_key(route)),
        }
        if let Some(key) = expression_key(route) {
            reservations.add(key);
        }
        if let Some(key) = traefik_key(route).filter(|_| !route.filters.is_canary()) {
            reservations.add_dated(key);
        }
    }

    reservations
}

/// Returns the hosts that count for certificates, even if the Ingress has no route for them or is not served.
pub(crate) fn named_hosts(ingress: &Ingress) -> BTreeSet<String> {
    let mut hosts: BTreeSet<String> = server_aliases(ingress).into_iter().collect();
    if let Some(spec) = &ingress.spec {
        hosts.extend(spec.rules.iter().flatten().filter_map(|rule| rule.host.clone()));
        hosts.extend(spec.tls.iter().flatten().flat_map(|tls| tls.hosts.iter().flatten().cloned()));
    }

    hosts
}

pub(crate) fn with_named_hosts(mut reservations: Reservations, ingress: &Ingress) -> Reservations {
    for host in named_hosts(ingress) {
        add_host(&mut reservations, &HostMatch::ingress(&host));
    }

    reservations
}

/// Returns the list of namespaces with which an object shares its hosts.
pub(super) fn shared_with(metadata: &ObjectMeta) -> Option<Arc<str>> {
    let list = metadata.annotations.as_ref()?.get(SHARED_WITH)?;
    Some(list.get(..SHARED_WITH_BYTES_MAX).unwrap_or(list).into())
}

/// Sets the times and the sharing of an object's routes and certificates, which nothing else refers to yet.
pub(super) fn date_routes(metadata: &ObjectMeta, set: &mut RouteSet) {
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    if published_dashboard::has_name(namespace, metadata.name.as_deref().unwrap_or_default()) {
        return date_before_all_others(set);
    }

    if let Some(shared_with) = shared_with(metadata) {
        for route in set.routes.iter_mut().filter_map(Arc::get_mut) {
            route.reservation.shared_with = Some(shared_with.clone());
        }
    }

    let record = Record::of(metadata);
    if record.is_empty() {
        return;
    }

    for offer in &mut set.certificates {
        offer.since = record.since(&host_key(&offer.host));
    }
    for route in set.routes.iter_mut().filter_map(Arc::get_mut) {
        route.reservation.host_since = ReservationTime::At(record.since(&host_key(&route.host)));

        // A route that gives way to all others keeps doing so.
        if route.reservation.path_since != ReservationTime::Last {
            let of_expression = expression_key(route).map_or(0, |key| record.since(&key));
            let since = record.since(&path_key(route)).max(of_expression);
            route.reservation.path_since = ReservationTime::At(since);
        }

        if let Some(key) = traefik_key(route)
            && let Some(traefik) = &mut route.traefik
        {
            traefik.reserved_at = record.listed(&key);
        }
    }
}

/// Gives the published dashboard its host name even if another route had it first. Login links lead to that
/// name, so whoever else served it could sign in as their users.
fn date_before_all_others(set: &mut RouteSet) {
    for offer in &mut set.certificates {
        offer.since = 0;
    }
    for route in set.routes.iter_mut().filter_map(Arc::get_mut) {
        route.reservation = Reservation::since(ReservationTime::At(0));
    }
}
