//! Finds the paths that one namespace has added to the site of another.
//!
//! Such a path is served under the owner's certificate and gets the site's cookies, so the owner is told. An
//! owner that shares the host on purpose says so with [`SHARED_WITH`](sharing::SHARED_WITH).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::RouteTable;
use super::matches::HostMatch;
use super::names::Source;
use super::ownership::{Since, trimmed_stem};
use super::paths::HostRoutes;
use super::route::Route;
use crate::model::ownership::sharing;
use crate::model::request_path::rule_name;

/// An object that serves a path on a host that another namespace named first.
pub(crate) struct GuestPath {
    pub(crate) source: Source,
    /// The object that named the host first.
    pub(crate) owner: Source,
    /// The host and the path.
    pub(crate) rule: String,
}

impl GuestPath {
    /// Returns the message for the users of the owner's namespace.
    pub(crate) fn message_for_owner(&self) -> String {
        format!(
            "{} serves {}, and gets the cookies of this site. If that is intended, list that \
             namespace in this object's annotation {}. Otherwise tell the cluster's administrator",
            self.source.to_holder().as_seen_from(&self.owner.namespace),
            self.rule,
            sharing::SHARED_WITH
        )
    }
}

impl RouteTable {
    /// Returns one path for each host and each other namespace that is on that host without an invitation.
    pub(crate) fn guests(&self) -> Vec<GuestPath> {
        let mut guests = Vec::new();
        for (host, routes) in self.routes.iter() {
            if routes.is_shared() && host != HostMatch::Any {
                guests.extend(guests_of(&host, routes));
            }
        }

        guests.sort_unstable_by(|a, b| a.rule.cmp(&b.rule));
        guests
    }
}

fn guests_of(host: &HostMatch, routes: &HostRoutes) -> Vec<GuestPath> {
    let first = routes.main_routes().min_by_key(|route| (Since::of_host(route), &route.source));
    let Some(first) = first else { return Vec::new() };
    let is_own = |route: &&Arc<Route>| route.source.namespace == first.source.namespace;

    let own = || routes.main_routes().filter(is_own);
    let own_paths: BTreeSet<&str> = own().map(|route| trimmed_stem(route)).collect();
    let invitations: BTreeSet<&str> =
        own().filter_map(|route| route.reservation.shared_with.as_deref()).collect();

    // A route with one of the owner's paths gets no requests, and has a conflict instead.
    let mut by_namespace: BTreeMap<&str, &Arc<Route>> = BTreeMap::new();
    for route in routes.main_routes().filter(|route| !is_own(route)) {
        let shares_listener = route.listeners.iter().any(|own| first.listeners.contains(own));
        if shares_listener && !own_paths.contains(trimmed_stem(route)) {
            by_namespace.entry(&route.source.namespace).or_insert(route);
        }
    }
    by_namespace
        .retain(|namespace, _| !invitations.iter().any(|list| sharing::includes(list, namespace)));

    let guests = by_namespace.into_values().map(|route| GuestPath {
        source: route.source.clone(),
        owner: first.source.clone(),
        rule: rule_name(&host.to_string(), route.path.as_str()),
    });
    guests.collect()
}
