//! Selects the requests that go to a canary Ingress instead of the main one.

use http::{HeaderMap, HeaderName};

use super::affinity::Session;
use super::headers;
use crate::ingress::table::SEARCH_COST_MAX;
use crate::stdx::regex::Regex;

/// Which values of the canary header select the canary.
#[derive(Debug)]
pub(super) enum HeaderCondition {
    AlwaysOrNever,
    Value(String),
    Pattern(Regex),
}

/// The first of session, header, cookie and weight that applies to a request decides.
#[derive(Debug)]
pub(super) struct Canary {
    pub(super) header: Option<(HeaderName, HeaderCondition)>,
    pub(super) cookie: Option<String>,
    pub(super) weight: u32,
    /// Not zero.
    pub(super) weight_total: u32,
    /// Whether the main route's cookie affinity also keeps clients on the canary.
    pub(super) is_sticky: bool,
}

impl Canary {
    /// Updates `session` for the choice.
    pub(super) fn selects(&self, headers: &HeaderMap, session: &mut Option<Session>) -> bool {
        let earlier = session.as_ref().and_then(Session::was_on_canary);
        let is_selected = earlier
            .filter(|was_on_canary| self.is_sticky || !was_on_canary)
            .or_else(|| self.select_by_header(headers))
            .or_else(|| always_or_never(headers::find_cookie(headers, self.cookie.as_ref()?)?))
            .unwrap_or_else(|| rand::random_range(0..self.weight_total) < self.weight);

        if is_selected && !self.is_sticky {
            *session = None;
        } else if is_selected && let Some(session) = session {
            session.move_to_canary();
        }
        is_selected
    }

    fn select_by_header(&self, headers: &HeaderMap) -> Option<bool> {
        let (name, condition) = self.header.as_ref()?;
        let value = std::str::from_utf8(headers.get(name)?.as_bytes()).ok()?;
        match condition {
            HeaderCondition::AlwaysOrNever => always_or_never(value),
            HeaderCondition::Value(expected) => (expected == value).then_some(true),
            HeaderCondition::Pattern(pattern) => {
                let is_affordable = pattern.size() * value.len() <= SEARCH_COST_MAX;
                (is_affordable && pattern.is_match(value)).then_some(true)
            }
        }
    }
}

fn always_or_never(value: &str) -> Option<bool> {
    match value {
        "always" => Some(true),
        "never" => Some(false),
        _ => None,
    }
}
