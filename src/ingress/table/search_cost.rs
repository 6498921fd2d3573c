//! Bounds the time that one request spends in the regular expressions of a host.
//!
//! At worst, a search takes one step for each byte of text and each state of the expression.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::StatusCode;

use super::matches::{HostMatch, PathMatch, RouteRequest, SEARCH_COST_MAX};
use super::names::Source;
use super::route::{Action, Route};

/// Answers a request that is too long for the expressions that it would have to be compared with.
pub(super) static TOO_COSTLY: LazyLock<Arc<Route>> = LazyLock::new(|| {
    let text =
        "414 URI Too Long: the request is too long for the regular expressions of this host\n";
    let action = Action::Respond { status: StatusCode::URI_TOO_LONG, body: Bytes::from(text) };
    let source = Source::new("", "", "");

    Arc::new(Route::new(source, 0, 0, Vec::new(), HostMatch::Any, PathMatch::Fallback, action))
});

/// The total sizes of the expressions of some routes.
#[derive(Clone, Copy, Default)]
pub(super) struct RegexSizes {
    paths: usize,
    values: usize,
}

impl RegexSizes {
    pub(super) fn add(&mut self, route: &Route) {
        // The expressions of a rule may read either.
        let of_rule = route.rule.as_ref().map_or(0, |rule| rule.regex_size());
        self.paths += path_size(route) + of_rule;
        self.values += route.conditions.regex_size() + of_rule;
    }

    /// Whether the request is within the limit even if every expression reads all of it.
    pub(super) fn is_affordable(self, request: &RouteRequest<'_>) -> bool {
        let mut cost = self.paths.saturating_mul(request.path.len());
        if self.values > 0 {
            let headers: usize = request.headers.values().map(|value| value.len()).sum();
            let length = headers + request.query.map_or(0, str::len);
            cost = cost.saturating_add(self.values.saturating_mul(length));
        }

        cost <= SEARCH_COST_MAX
    }
}

fn path_size(route: &Route) -> usize {
    route.path.regex().map_or(0, |regex| regex.size())
}

/// Returns the namespaces whose routes are too expensive to compare with the request.
pub(super) fn namespaces_over_limit<'a>(
    routes: impl Iterator<Item = &'a Arc<Route>>,
    request: &RouteRequest<'_>,
) -> BTreeSet<&'a str> {
    let mut costs: BTreeMap<&str, usize> = BTreeMap::new();
    for route in routes {
        let cost = path_size(route) * request.path.len()
            + route.conditions.search_cost(request)
            + route.rule.as_ref().map_or(0, |rule| rule.search_cost(request));
        let total = costs.entry(&route.source.namespace).or_default();
        *total = total.saturating_add(cost);
    }

    costs.retain(|_, cost| *cost > SEARCH_COST_MAX);
    costs.into_keys().collect()
}
