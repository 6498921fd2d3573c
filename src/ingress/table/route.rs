//! Routes, listeners and certificates: what an Ingress or a Gateway API object translates to.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;
use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::backend::Backend;
use super::matches::{Conditions, HostMatch, PathMatch};
use super::names::{Listener, Source};
use super::rule::{RuleMatch, RuleTest, TraefikMatch};
use super::search_cost::Search;
use super::secret::SecretHandle;
use crate::ingress::filters::Filters;
use crate::ingress::proxy::RouteMetrics;

/// The conditions that all routes without any share.
static NO_CONDITIONS: LazyLock<Arc<Conditions>> = LazyLock::new(Arc::default);

/// Everything that one object adds to the route table.
#[derive(Clone, Debug, Default)]
pub(crate) struct RouteSet {
    /// The ports to bind. A route's own listeners bind nothing.
    pub(crate) listeners: Vec<Listener>,
    pub(crate) certificates: Vec<HostCertificate>,
    pub(crate) routes: Vec<Arc<Route>>,
}

/// A TLS Secret that a listener offers for a host.
#[derive(Clone, Debug)]
pub(crate) struct HostCertificate {
    pub(crate) listener: Listener,
    pub(crate) host: HostMatch,
    pub(crate) secret: Arc<SecretHandle>,
    /// Since when the object has named the host, in milliseconds since the epoch.
    pub(crate) since: i64,
    /// Whether HTTP requests for the host are served, and not redirected, while the Secret has no
    /// certificate.
    pub(crate) allows_http_meanwhile: bool,
}

/// When a host or a path was reserved. The earliest reservation wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReservationTime {
    At(i64),
    /// For a route that gives way to those of all other namespaces.
    Last,
}

/// A route's reservation of its host and path, which decides between routes of different namespaces.
/// Times are milliseconds since the epoch.
#[derive(Clone, Debug)]
pub(crate) struct Reservation {
    /// Since when the object has named the route's host.
    pub(crate) host_since: ReservationTime,
    /// Since when the object has had this path on that host.
    pub(crate) path_since: ReservationTime,
    /// Since when the route's Gateway has had the addresses and ports of its listeners, or 0.
    pub(crate) placed: i64,
    /// The namespace of the Gateway through which the route is served.
    pub(crate) gateway_namespace: Option<Arc<str>>,
    /// The namespaces with which the object shares its hosts, as its annotation lists them.
    pub(crate) shared_with: Option<Arc<str>>,
}

impl Reservation {
    pub(crate) fn since(time: ReservationTime) -> Self {
        Self {
            host_since: time,
            path_since: time,
            placed: 0,
            gateway_namespace: None,
            shared_with: None,
        }
    }
}

/// A rule that matches requests, and what to do with them.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) source: Source,
    /// The object's creation time in milliseconds. Of two equal matches, the older one is used.
    pub(crate) created: i64,
    /// Whether every equal match precedes this one, even a newer one.
    pub(crate) is_last_resort: bool,
    pub(crate) reservation: Reservation,
    /// The position within the object.
    pub(crate) index: u32,
    pub(crate) listeners: Cow<'static, [Listener]>,
    pub(crate) host: HostMatch,
    pub(crate) path: PathMatch,
    pub(crate) conditions: Arc<Conditions>,
    /// For the routes of an IngressRoute.
    pub(crate) rule: Option<Box<RuleMatch>>,
    /// For those, and for the routes of an Ingress that is written for Traefik.
    pub(crate) traefik: Option<Box<TraefikMatch>>,
    pub(crate) filters: Arc<Filters>,
    pub(crate) action: Action,
    /// Set by the proxy at the first request.
    pub(crate) metrics: OnceLock<RouteMetrics>,
}

/// Of two equal matches, the one with the lesser value is used. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TieBreak<'a> {
    is_last_resort: bool,
    created: i64,
    source: &'a Source,
}

/// What happens to a request that the filters let through.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Forward to one of the backends. The response is 500 if none has a weight.
    Forward(Vec<WeightedBackend>),
    /// Respond with plain text.
    Respond { status: StatusCode, body: Bytes },
}

impl Action {
    pub(crate) fn restricts_access(&self) -> bool {
        let Self::Forward(backends) = self else { return false };
        backends.iter().flat_map(|it| &it.filters).any(|filters| filters.restricts_access())
    }
}

/// A backend and its share of a route's requests.
#[derive(Clone, Debug)]
pub(crate) struct WeightedBackend {
    pub(crate) weight: u32,
    /// `None` for an invalid reference, whose share of the requests gets 500.
    pub(crate) backend: Option<Arc<Backend>>,
    /// Filters that apply after those of the route.
    pub(crate) filters: Option<Arc<Filters>>,
}

impl Route {
    /// Creates a route without conditions or filters.
    pub(crate) fn new(
        source: Source,
        created: i64,
        index: u32,
        listeners: impl Into<Cow<'static, [Listener]>>,
        host: HostMatch,
        path: PathMatch,
        action: Action,
    ) -> Self {
        Self {
            source,
            created,
            is_last_resort: false,
            reservation: Reservation::since(ReservationTime::At(created)),
            index,
            listeners: listeners.into(),
            host,
            path,
            conditions: NO_CONDITIONS.clone(),
            rule: None,
            traefik: None,
            filters: Arc::default(),
            action,
            metrics: OnceLock::new(),
        }
    }

    pub(super) fn tie_break(&self) -> TieBreak<'_> {
        TieBreak {
            is_last_resort: self.is_last_resort,
            created: self.created,
            source: &self.source,
        }
    }

    /// Whether the route matches a request to its host, whose decoded path is `path`.
    pub(super) fn accepts(&self, search: &Search<'_>, path: &str) -> bool {
        self.listeners.contains(&search.request.listener)
            && search.meets_conditions(self)
            && search.path_matches(self, &self.path, path)
            && self.rule.as_ref().is_none_or(|rule| rule.matches(self, search, path))
    }

    /// Whether the route, or the way to one of its backends, may refuse a request.
    pub(crate) fn restricts_access(&self) -> bool {
        self.filters.restricts_access() || self.action.restricts_access()
    }

    pub(super) fn has_rule_conditions(&self) -> bool {
        self.rule.as_ref().is_some_and(|rule| !rule.conditions.is_empty())
    }

    pub(crate) fn has_host_pattern(&self) -> bool {
        let mut conditions = self.rule.iter().flat_map(|rule| &rule.conditions);
        conditions.any(|condition| matches!(condition.test, RuleTest::HostPattern(_)))
    }

    /// Chooses a backend at random, in proportion to the weights.
    pub(crate) fn choose_backend(&self) -> Option<&WeightedBackend> {
        let Action::Forward(backends) = &self.action else { return None };
        if let [only] = backends.as_slice() {
            return (only.weight > 0).then_some(only);
        }

        let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
        if total == 0 {
            return None;
        }

        let chosen = rand::random_range(0..total);
        let mut sum = 0;
        backends.iter().find(|backend| {
            sum += u64::from(backend.weight);
            chosen < sum
        })
    }
}

/// Returns an object's creation time, which has whole seconds, in milliseconds since the epoch.
pub(crate) fn creation_millis(metadata: &ObjectMeta) -> i64 {
    metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second() * 1000)
}
