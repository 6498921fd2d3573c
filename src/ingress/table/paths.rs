//! The routes of one host, in order of precedence.
//!
//! An exact path comes first. Prefixes and regular expressions follow, by the length of their text.
//! Ties are broken as the Gateway API specifies: by method, number of headers, number of query parameters,
//! age, name, and position in the object. Between namespaces, `ownership` has the last word.
//!
//! Where a namespace has routes of an IngressRoute, priorities decide between its own routes. For routes
//! that are written for Traefik, `traefik_order` continues from this result.

use std::cmp::{Ordering, Reverse};
use std::sync::Arc;

use super::RouteMatch;
use super::guests::Uninvited;
use super::matches::{PathMatch, SEARCH_COST_MAX};
use super::names::Source;
use super::ownership::{self, Owner};
use super::route::Route;
use super::rule::{Priority, priority};
use super::search_cost::{Search, TOO_COSTLY};

/// A shorter list of routes has no spare capacity.
const EXACT_CAPACITY_MAX: usize = 16;
/// The cost of a matching route on a shared host, where it is compared with the other matching routes.
const CANDIDATE_COST: usize = SEARCH_COST_MAX / 4096;

#[derive(Clone, Default)]
pub(super) struct HostRoutes {
    /// Exact paths and prefixes, sorted by their text.
    literals: Vec<Arc<Route>>,
    /// Regular expressions, longest first.
    regexes: Vec<Arc<Route>>,
    fallbacks: Vec<Arc<Route>>,
    /// Routes that only take a share of the requests of another route.
    canaries: Vec<Arc<Route>>,
    /// The main routes that are written for Traefik, once more, in its order.
    pub(super) for_traefik: Vec<Arc<Route>>,
    /// The main routes whose access control applies to the whole host, once more.
    pub(super) host_wide: Vec<Arc<Route>>,
    /// The routes that are in none of the lists above, because the host's owner has not invited them.
    pub(super) uninvited: Vec<Uninvited>,
    /// Whether the main routes belong to several namespaces.
    is_shared: bool,
    has_priorities: bool,
}

fn path_bytes(route: &Route) -> &[u8] {
    route.path.as_str().as_bytes()
}

pub(super) fn is_exact(route: &Route) -> bool {
    matches!(route.path, PathMatch::Exact(_))
}

fn is_fallback(route: &Route) -> bool {
    matches!(route.path, PathMatch::Fallback)
}

/// Of two routes with the same path, the one with the greater value precedes.
pub(super) fn specificity(route: &Route) -> (bool, bool, usize, usize) {
    let it = &route.conditions;
    (is_exact(route), it.method.is_some(), it.headers.len(), it.query.len())
}

/// Orders two routes whose paths are equally specific.
pub(super) fn compare_precedence(a: &Route, b: &Route) -> Ordering {
    let a = (Reverse(specificity(a)), a.tie_break(), a.index);
    a.cmp(&(Reverse(specificity(b)), b.tie_break(), b.index))
}

/// Orders routes as Traefik does: by priority, and then IngressRoutes first. It leaves further ties to
/// chance, so a route with access control gets them.
pub(super) fn compare_as_traefik(a: &Route, b: &Route) -> Ordering {
    fn rank(route: &Route) -> (Priority, bool) {
        let priority = route.traefik.as_ref().map_or_else(|| priority(route), |it| it.priority);
        (priority, route.rule.is_some())
    }

    let by_rank = rank(b).cmp(&rank(a));
    by_rank
        .then_with(|| b.restricts_access().cmp(&a.restricts_access()))
        .then_with(|| compare_precedence(a, b))
}

fn trimmed_path(route: &Route) -> &str {
    route.path.as_str().trim_end_matches('/')
}

/// Whether a regular expression is used instead of an exact path or prefix, if both match.
fn regex_precedes(regex: &Route, literal: &Route) -> bool {
    // `rewrite-target` makes an ordinary path an expression, which must not change its precedence.
    if trimmed_path(regex) == trimmed_path(literal) {
        return compare_precedence(regex, literal).is_lt();
    }
    !is_exact(literal) && path_bytes(regex).len() > path_bytes(literal).len()
}

/// Returns the routes with the longest text that `path` starts with.
fn longest_prefix_routes<'a>(routes: &'a [Arc<Route>], mut path: &[u8]) -> &'a [Arc<Route>] {
    loop {
        let before = &routes[..routes.partition_point(|route| path_bytes(route) <= path)];
        let Some(last) = before.last().map(|route| path_bytes(route)) else { return &[] };
        if path.starts_with(last) {
            let count = before.iter().rev().take_while(|route| path_bytes(route) == last).count();
            return &before[before.len() - count..];
        }

        // A prefix of `path` that sorts before `last` is also a prefix of `last`.
        path = &path[..path.iter().zip(last).take_while(|(a, b)| a == b).count()];
    }
}

impl HostRoutes {
    /// Returns the list that a route belongs in, and how that list is ordered by path.
    fn list_for(&mut self, route: &Route) -> (&mut Vec<Arc<Route>>, fn(&[u8], &[u8]) -> Ordering) {
        match route.path {
            _ if route.filters.is_canary() => (&mut self.canaries, |_, _| Ordering::Equal),
            PathMatch::Regex(_) => (&mut self.regexes, |a, b| b.len().cmp(&a.len())),
            PathMatch::Fallback => (&mut self.fallbacks, |_, _| Ordering::Equal),
            _ => (&mut self.literals, |a, b| a.cmp(b)),
        }
    }

    pub(super) fn insert(&mut self, route: &Arc<Route>) {
        let namespace = &route.source.namespace;
        let is_foreign =
            self.main_routes().next().is_some_and(|it| it.source.namespace != *namespace);
        self.is_shared |= is_foreign && !route.filters.is_canary();
        self.has_priorities |= route.rule.is_some();

        let (list, compare_paths) = self.list_for(route);
        let position = list.partition_point(|other| {
            let by_path = compare_paths(path_bytes(other), path_bytes(route));
            by_path.then_with(|| compare_precedence(other, route)).is_le()
        });

        // Most hosts have one route, and spare capacity would be most of their memory.
        if list.len() < EXACT_CAPACITY_MAX {
            list.reserve_exact(1);
        }
        list.insert(position, route.clone());

        if route.filters.is_host_wide {
            self.host_wide.push(route.clone());
        }
        if route.traefik.is_some() {
            let list = &mut self.for_traefik;
            let position = list.partition_point(|other| compare_as_traefik(other, route).is_le());
            list.insert(position, route.clone());
        }
    }

    /// Removes all routes of an object.
    pub(super) fn remove(&mut self, source: &Source) {
        self.uninvited.retain(|waiting| waiting.route.source != *source);
        self.retain(|route| route.source != *source);
    }

    /// Removes the served routes for which `keep` is false.
    pub(super) fn retain(&mut self, keep: impl Fn(&Arc<Route>) -> bool) {
        for list in [&mut self.literals, &mut self.regexes, &mut self.fallbacks, &mut self.canaries]
        {
            list.retain(&keep);
        }
        self.for_traefik.retain(&keep);
        self.host_wide.retain(&keep);

        let first = self.main_routes().next().map(|route| &route.source.namespace);
        let is_shared = self.main_routes().any(|route| Some(&route.source.namespace) != first);
        self.is_shared = is_shared;

        let has_priorities = self.main_routes().any(|route| route.rule.is_some());
        self.has_priorities = has_priorities;
    }

    pub(super) fn is_shared(&self) -> bool {
        self.is_shared
    }

    pub(super) fn is_empty(&self) -> bool {
        self.main_routes().next().is_none() && self.canaries.is_empty() && self.uninvited.is_empty()
    }

    /// Returns a route that may take requests from `route` by its priority.
    pub(super) fn other_for_traefik(&self, route: &Route) -> Option<&Arc<Route>> {
        let mut others = self.for_traefik.iter().filter(|it| !std::ptr::eq(&***it, route));
        others.find(|other| other.source.namespace == route.source.namespace)
    }

    /// Returns all routes but the canaries.
    pub(super) fn main_routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.literals.iter().chain(&self.regexes).chain(&self.fallbacks)
    }

    /// Finds the route of a request whose decoded path is `path`. With an `owner`, only its routes count.
    pub(super) fn find(
        &self,
        search: &Search<'_>,
        path: &str,
        owner: Option<Owner<'_>>,
    ) -> Option<RouteMatch<'_>> {
        let accepts = |route: &Route| {
            owner.is_none_or(|owner| owner.includes(&route.source))
                && self.accepts(route, search, path)
        };

        let mut selected = self.select(path, accepts);
        if search.has_refused() {
            // Routes may have matched before their namespace ran out.
            let again = self.select(path, accepts).filter(|route| !search.is_exhausted(route));
            selected = again.or(Some(&*TOO_COSTLY));
        }

        let route = selected?;
        Some(RouteMatch { canary: self.find_canary(route), ..RouteMatch::of(route) })
    }

    fn accepts(&self, route: &Route, search: &Search<'_>, path: &str) -> bool {
        !search.is_exhausted(route)
            && route.accepts(search, path)
            && (!self.is_shared || search.pay(route, CANDIDATE_COST))
    }

    /// Finds the best route of a namespace among those that are not written for Traefik.
    pub(super) fn find_ordinary(
        &self,
        search: &Search<'_>,
        path: &str,
        namespace: &str,
    ) -> Option<&Arc<Route>> {
        self.select_by_path(path, |route| {
            route.traefik.is_none()
                && *route.source.namespace == *namespace
                && self.accepts(route, search, path)
        })
    }

    /// Returns the first route in order of precedence that `accepts`.
    fn select(&self, path: &str, accepts: impl Fn(&Route) -> bool) -> Option<&Arc<Route>> {
        let by_path = self.select_by_path(path, &accepts)?;
        if !self.has_priorities {
            return Some(by_path);
        }

        // Paths have decided which namespace gets the request, so that a priority cannot take it away.
        let is_candidate =
            |route: &Route| route.source.namespace == by_path.source.namespace && accepts(route);
        let plain = self.select_by_path(path, |route| route.rule.is_none() && is_candidate(route));
        let with_rules = self.literals.iter().filter(|it| it.rule.is_some() && is_candidate(it));

        with_rules
            .chain(plain)
            .min_by(|a, b| priority(b).cmp(&priority(a)).then_with(|| compare_precedence(a, b)))
    }

    fn select_by_path(&self, path: &str, accepts: impl Fn(&Route) -> bool) -> Option<&Arc<Route>> {
        if self.is_shared {
            return self.select_between_namespaces(path, accepts);
        }

        let literal = match self.literals.as_slice() {
            // Most hosts have one route, which needs no binary search.
            [only] => (path.starts_with(only.path.as_str()) && accepts(only)).then_some(only),
            _ => self.literals_before(path).find(|route| accepts(route)),
        };
        let shortest = literal.map_or(0, |literal| path_bytes(literal).len());

        let mut regexes = self.regexes.iter().take_while(|it| path_bytes(it).len() >= shortest);
        let regex = regexes
            .find(|regex| literal.is_none_or(|it| regex_precedes(regex, it)) && accepts(regex));

        regex.or(literal).or_else(|| self.fallbacks.iter().find(|route| accepts(route)))
    }

    fn select_between_namespaces(
        &self,
        path: &str,
        accepts: impl Fn(&Route) -> bool,
    ) -> Option<&Arc<Route>> {
        let mut regexes: Vec<_> = self.regexes.iter().filter(|route| accepts(route)).collect();
        let mut candidates = Vec::new();
        for literal in self.literals_before(path).filter(|route| accepts(route)) {
            candidates.extend(regexes.extract_if(.., |regex| {
                path_bytes(regex).len() >= path_bytes(literal).len()
                    && regex_precedes(regex, literal)
            }));
            candidates.push(literal);
        }
        candidates.append(&mut regexes);

        ownership::choose(&candidates, path).or_else(|| {
            let fallbacks = self.fallbacks.iter().filter(|route| accepts(route));
            fallbacks.min_by(|a, b| ownership::seniority(a).cmp(&ownership::seniority(b)))
        })
    }

    /// Returns the exact paths and prefixes with whose text `path` starts, in order of precedence.
    fn literals_before<'a>(&'a self, path: &str) -> impl Iterator<Item = &'a Arc<Route>> {
        let mut rest = Some(path.as_bytes());
        let by_length = std::iter::from_fn(move || {
            let path = rest?;
            let routes = longest_prefix_routes(&self.literals, path);
            rest = path_bytes(routes.first()?).len().checked_sub(1).map(|length| &path[..length]);
            Some(routes)
        });

        by_length.flatten()
    }

    /// Finds the oldest canary with the namespace and path of `route`. The kinds of match may differ,
    /// because a canary does not repeat the annotations that make a path a regular expression.
    pub(super) fn find_canary(&self, route: &Route) -> Option<&Arc<Route>> {
        fn identity(route: &Route) -> (&str, &str, &str, bool) {
            (route.source.kind, &route.source.namespace, trimmed_path(route), is_fallback(route))
        }
        self.canaries.iter().find(|canary| identity(canary) == identity(route))
    }
}
