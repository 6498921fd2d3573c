//! Turns one alternative of a rule into the host, path and conditions of a route.

use std::sync::Arc;

use http::{HeaderName, Method};

use super::rule::Matcher;
use crate::ingress::table::budget::ENTRY_BYTES;
use crate::ingress::table::{
    Conditions, HostMatch, PathMatch, RuleCondition, RuleTest, ValueMatch,
};
use crate::object::names;
use crate::stdx::budget::{Charge, Exceeded};
use crate::stdx::regex::{Error as RegexError, Options, Regex};

#[derive(Debug, thiserror::Error)]
enum MatcherError {
    #[error("is not supported with these arguments")]
    Unsupported,
    #[error("has an unsupported regular expression: {0}")]
    Regex(#[from] RegexError),
}

/// The requests that an alternative selects.
pub(super) struct Selection {
    pub(super) host: HostMatch,
    pub(super) path: PathMatch,
    pub(super) conditions: Vec<RuleCondition>,
    /// Why a matcher is left out. The selection is then too wide, and its route must refuse requests.
    pub(super) problem: Option<String>,
}

impl Selection {
    /// The first host and literal path place the route in the table, and are what it claims. Without
    /// `has_conditions`, the other matchers are left out.
    pub(super) fn new(
        matchers: &[Matcher<'_>],
        has_conditions: bool,
        charge: &mut Charge,
    ) -> Result<Self, Exceeded> {
        let mut host = None;
        let mut path = None;
        let mut conditions = Vec::new();
        let mut problem = None;

        for matcher in matchers {
            charge.add(ENTRY_BYTES + matcher.first.len() + matcher.second.map_or(0, str::len))?;

            if let Some(found) = host_of(matcher).filter(|_| host.is_none() && !matcher.is_negated)
            {
                host = Some(found);
            } else if let Some(found) =
                path_of(matcher).filter(|_| path.is_none() && !matcher.is_negated)
            {
                path = Some(found);
            } else if has_conditions {
                match test_of(matcher, charge) {
                    Ok(test) => {
                        conditions.push(RuleCondition { is_negated: matcher.is_negated, test });
                    }
                    Err(MatcherError::Regex(RegexError::TooLarge(error))) => return Err(error),
                    Err(error) => problem = Some(format!("its matcher {} {error}", matcher.name)),
                }
            }
        }

        let host = host.unwrap_or(HostMatch::Any);
        Ok(Self { host, path: path.unwrap_or_else(|| PathMatch::prefix("/")), conditions, problem })
    }
}

fn host_of(matcher: &Matcher<'_>) -> Option<HostMatch> {
    if !matches!(matcher.name, "Host" | "HostHeader") {
        return None;
    }

    let host = matcher.first.trim_end_matches('.').to_ascii_lowercase();
    let problems = names::validate_dns_subdomain(host.strip_prefix("*.").unwrap_or(&host));
    problems.is_empty().then(|| HostMatch::ingress(&host))
}

fn path_of(matcher: &Matcher<'_>) -> Option<PathMatch> {
    // Braces are the placeholders of version 2.
    let path = Some(matcher.first).filter(|path| path.starts_with('/') && !path.contains('{'))?;
    match matcher.name {
        "Path" => Some(PathMatch::exact(path)),
        "PathPrefix" => Some(PathMatch::string_prefix(path)),
        _ => None,
    }
}

fn test_of(matcher: &Matcher<'_>, charge: &mut Charge) -> Result<RuleTest, MatcherError> {
    if let Some(path) = path_of(matcher) {
        return Ok(RuleTest::Path(path));
    }
    if let Some(HostMatch::Exact(host)) = host_of(matcher) {
        return Ok(RuleTest::Host(ValueMatch::Exact(host.to_string())));
    }

    let Matcher { name, first, second, .. } = *matcher;
    let mut conditions = Conditions::default();
    match (name, second) {
        ("HostRegexp", None) if !has_placeholder(first) => {
            return Ok(RuleTest::Host(compile(first, charge)?));
        }
        ("PathRegexp", None) => {
            return Ok(RuleTest::Path(PathMatch::unanchored_regex(first, false, charge)?));
        }
        ("Method", None) => {
            let method = first.to_ascii_uppercase().parse::<Method>();
            conditions.method = Some(method.map_err(|_| MatcherError::Unsupported)?);
        }
        ("Header" | "Headers", Some(value)) => {
            conditions.headers.push((header_name(first)?, ValueMatch::Exact(value.to_owned())));
        }
        ("HeaderRegexp" | "HeadersRegexp", Some(pattern)) => {
            conditions.headers.push((header_name(first)?, compile(pattern, charge)?));
        }
        ("Query", value) if !first.contains('=') => {
            let value = ValueMatch::Exact(value.unwrap_or_default().to_owned());
            conditions.query.push((first.to_owned(), value));
        }
        ("QueryRegexp", Some(pattern)) => {
            conditions.query.push((first.to_owned(), compile(pattern, charge)?));
        }
        _ => return Err(MatcherError::Unsupported),
    }

    Ok(RuleTest::Request(conditions))
}

/// Whether a pattern has a `{name:...}` of version 2, and not a repetition.
fn has_placeholder(pattern: &str) -> bool {
    pattern.split('{').skip(1).any(|rest| rest.starts_with(char::is_alphabetic))
}

fn header_name(name: &str) -> Result<HeaderName, MatcherError> {
    name.parse().map_err(|_| MatcherError::Unsupported)
}

fn compile(pattern: &str, charge: &mut Charge) -> Result<ValueMatch, RegexError> {
    Regex::compile(pattern, Options::default(), charge).map(|it| ValueMatch::Regex(Arc::new(it)))
}
