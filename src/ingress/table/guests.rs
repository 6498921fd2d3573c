//! Keeps a namespace off a host name that another namespace had first, unless the owner has invited it.
//!
//! A path on another namespace's site would be served under the owner's certificate, and would get the site's
//! cookies. The owner invites a namespace with [`SHARED_WITH`](sharing::SHARED_WITH). The routes of other
//! namespaces wait beside those of the host, where no search finds them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::RouteTable;
use super::matches::{HostMatch, PathMatch};
use super::names::{Scheme, Source};
use super::ownership::{CHALLENGE_PATH, Since};
use super::paths::HostRoutes;
use super::route::Route;
use crate::model::ownership::sharing;
use crate::model::published_dashboard;

/// A route that is not served, because the owner of its host has not invited its namespace.
#[derive(Clone)]
pub(crate) struct Uninvited {
    pub(crate) route: Arc<Route>,
    /// The object that named the host first.
    pub(crate) owner: Source,
}

impl RouteTable {
    /// Returns the routes that wait for an invitation.
    pub(crate) fn uninvited(&self) -> impl Iterator<Item = &Uninvited> {
        self.routes.iter().flat_map(|(_, routes)| &routes.uninvited)
    }

    /// Decides again which routes of a host are served. Call it after those routes have changed.
    pub(super) fn apply_invitations(&mut self, host: &HostMatch) {
        if *host == HostMatch::Any || !self.routes.get(host).is_some_and(may_have_guests) {
            return;
        }

        self.routes.update(host, |routes| {
            for waiting in std::mem::take(&mut routes.uninvited) {
                routes.insert(&waiting.route);
            }

            let uninvited = find_uninvited(routes);
            let excluded: BTreeSet<*const Route> =
                uninvited.iter().map(|waiting| Arc::as_ptr(&waiting.route)).collect();
            routes.retain(|route| !excluded.contains(&Arc::as_ptr(route)));
            routes.uninvited = uninvited;
            true
        });
    }
}

fn may_have_guests(routes: &HostRoutes) -> bool {
    routes.is_shared()
        || !routes.uninvited.is_empty()
        || routes.main_routes().any(|route| is_dashboard(&route.source))
}

pub(super) fn is_dashboard(source: &Source) -> bool {
    published_dashboard::has_name(&source.namespace, &source.name)
}

fn find_uninvited(routes: &HostRoutes) -> Vec<Uninvited> {
    let mut oldest_first: Vec<&Arc<Route>> =
        routes.main_routes().filter(|route| !answers_only_challenges(route)).collect();
    oldest_first.sort_unstable_by(|a, b| {
        (Since::of_host(a), &a.source).cmp(&(Since::of_host(b), &b.source))
    });

    let mut invitations = Invitations::of(routes);
    // A Gateway's own address has its own owners.
    let mut owners: BTreeMap<Option<IpAddr>, &Arc<Route>> = BTreeMap::new();
    let mut uninvited = Vec::new();
    for route in oldest_first {
        // `streams` decides between the routes that are not read as HTTP.
        let listeners = route.listeners.iter();
        for listener in listeners.filter(|own| matches!(own.scheme, Scheme::Http | Scheme::Https)) {
            let owner = *owners.entry(listener.address).or_insert(route);
            if !invitations.admit(owner, route) {
                uninvited.push(Uninvited { route: route.clone(), owner: owner.source.clone() });
                break;
            }
        }
    }

    uninvited
}

/// Whether a route is like those of cert-manager's solvers. Such a route neither keeps others off its host
/// nor needs an invitation, because `ownership` decides who gets the challenges.
fn answers_only_challenges(route: &Route) -> bool {
    let is_challenge =
        |path: &PathMatch| path.regex().is_none() && path.as_str().starts_with(CHALLENGE_PATH);

    is_challenge(&route.path)
        && route.traefik.as_ref().is_none_or(|traefik| is_challenge(&traefik.path))
}

/// The namespaces with which the routes of one host share it.
#[derive(Default)]
struct Invitations<'a> {
    /// The values of the annotation, by the namespace of their routes.
    lists: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The answers so far, by the namespaces of the owner and of the guest. The lists can be long.
    answers: BTreeMap<(&'a str, &'a str), bool>,
}

impl<'a> Invitations<'a> {
    fn of(routes: &'a HostRoutes) -> Self {
        let mut invitations = Self::default();
        for route in routes.main_routes() {
            if let Some(list) = route.reservation.shared_with.as_deref() {
                invitations.lists.entry(&*route.source.namespace).or_default().insert(list);
            }
        }

        invitations
    }

    /// Returns whether `route` may be served on the host that `owner` named first.
    fn admit(&mut self, owner: &'a Route, route: &'a Route) -> bool {
        // Any other page of the dashboard's origin could read the session token.
        if is_dashboard(&owner.source) {
            return route.source == owner.source;
        }

        // Gateway API requires that a Gateway's routes are merged. Its `allowedRoutes` is the invitation.
        let gateway = owner.reservation.gateway_namespace.as_deref();
        let guest = &*route.source.namespace;
        let shares_gateway = gateway.is_some_and(|gateway| {
            gateway == guest || route.reservation.gateway_namespace.as_deref() == Some(gateway)
        });

        let inviter = &*owner.source.namespace;
        if inviter == guest || shares_gateway {
            return true;
        }

        let mut lists = self.lists.get(inviter).into_iter().flatten();
        let answer = self.answers.entry((inviter, guest));
        *answer.or_insert_with(|| lists.any(|list| sharing::includes(list, guest)))
    }
}
