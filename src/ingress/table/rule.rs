//! What the rules of Traefik add to a route: a priority, and conditions that may be negated.

use super::matches::{Conditions, PathMatch, RouteRequest, ValueMatch};
use super::ownership::CHALLENGE_PATH;
use super::route::Route;

/// The length of ``Host(``) && PathPrefix(``)``, the rule that Traefik writes for the path of an Ingress.
const INGRESS_RULE_BYTES: usize = 26;

#[derive(Debug)]
pub(crate) struct RuleMatch {
    /// Of the matching routes of one namespace and host, the one with the greatest is used.
    pub(crate) priority: i64,
    /// All of them must hold.
    pub(crate) conditions: Vec<RuleCondition>,
}

#[derive(Clone, Debug)]
pub(crate) struct RuleCondition {
    pub(crate) is_negated: bool,
    pub(crate) test: RuleTest,
}

#[derive(Clone, Debug)]
pub(crate) enum RuleTest {
    Host(ValueMatch),
    Path(PathMatch),
    Request(Conditions),
}

impl RuleMatch {
    pub(super) fn matches(&self, request: &RouteRequest<'_>, path: &str) -> bool {
        self.conditions.iter().all(|condition| {
            let holds = match &condition.test {
                RuleTest::Host(host) => host.matches(request.host),
                RuleTest::Path(expected) => expected.matches(path),
                RuleTest::Request(conditions) => conditions.matches(request),
            };
            holds != condition.is_negated
        })
    }

    /// Returns the total size of the expressions.
    pub(super) fn regex_size(&self) -> usize {
        let sizes = self.conditions.iter().map(|condition| match &condition.test {
            RuleTest::Host(host) => host.regex_size(),
            RuleTest::Path(path) => path.regex().map_or(0, |regex| regex.size()),
            RuleTest::Request(conditions) => conditions.regex_size(),
        });
        sizes.sum()
    }

    /// Returns the size of each expression times the length of what it reads of the request.
    pub(super) fn search_cost(&self, request: &RouteRequest<'_>) -> usize {
        let costs = self.conditions.iter().map(|condition| match &condition.test {
            RuleTest::Host(host) => host.regex_size() * request.host.len(),
            RuleTest::Path(path) => path.regex().map_or(0, |it| it.size()) * request.path.len(),
            RuleTest::Request(conditions) => conditions.search_cost(request),
        });
        costs.sum()
    }
}

/// As in Traefik, a route without a priority of its own has the length of its rule.
pub(super) fn priority(route: &Route) -> i64 {
    match (&route.rule, &route.path) {
        (Some(rule), _) => rule.priority,
        (None, PathMatch::Fallback) => i64::MIN,
        // A route that redirects a whole host must not keep it from getting its certificate.
        (None, path) if path.as_str().starts_with(CHALLENGE_PATH) => i64::MAX,
        (None, path) => {
            let length = INGRESS_RULE_BYTES + route.host.text_bytes() + path.as_str().len().max(1);
            i64::try_from(length).unwrap_or(i64::MAX)
        }
    }
}
