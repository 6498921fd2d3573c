//! The filter that the common directives of ingress-nginx's snippets translate to. No snippet is executed.
//!
//! As in nginx, rewrites and answers come first, then the choice of a location, and then `allow` and `deny`.

mod directives;
mod syntax;

use std::net::IpAddr;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode};

pub(super) use self::directives::{Context, SnippetError, expression_cost, parse_snippet};
use super::access::AddressRanges;
use super::headers::{EditKind, ResponseEdit};
use super::redirect::redirect_response;
use super::rewrite::{self, Target};
use super::variables::{Template, TooLong};
use super::{ExchangeState, RequestInfo, error_response};
use crate::ingress::table::{PathMatch, SEARCH_COST_MAX, decode_path};

/// The limit of a snippet's response headers after their variables are replaced.
const RESPONSE_HEADER_BYTES_MAX: usize = 64 * 1024;

/// A `server-snippet` or `configuration-snippet`.
#[derive(Debug, Default)]
pub(crate) struct Snippet {
    top: Block,
    locations: Vec<Location>,
    /// The total size of the regular expressions.
    regex_size: usize,
}

/// The directives of a location, or those outside of all locations.
#[derive(Debug, Default)]
struct Block {
    steps: Vec<Step>,
    /// The first rule that matches decides.
    address_rules: Vec<AddressRule>,
    response_headers: Vec<ResponseHeader>,
    skips_access_log: bool,
}

#[derive(Debug)]
struct Location {
    path: PathMatch,
    /// For `^~`: no regular expression is tried if this is the longest prefix.
    excludes_expressions: bool,
    block: Block,
}

/// A `rewrite` or `return`.
#[derive(Debug)]
enum Step {
    Rewrite {
        pattern: PathMatch,
        target: Target,
        is_last: bool,
    },
    /// Without a pattern, it takes all requests.
    Redirect {
        pattern: Option<PathMatch>,
        url: Target,
        status: StatusCode,
    },
    Respond {
        status: StatusCode,
        text: Option<Bytes>,
    },
}

#[derive(Debug)]
struct AddressRule {
    allows: bool,
    /// `None` for `all`.
    ranges: Option<AddressRanges>,
}

#[derive(Debug)]
struct ResponseHeader {
    name: HeaderName,
    value: Template,
    kind: EditKind,
}

type Verdict = Result<(), Response<Bytes>>;

impl Snippet {
    pub(super) fn is_empty(&self) -> bool {
        let Block { steps, address_rules, response_headers, .. } = &self.top;
        let has_headers = !response_headers.is_empty();
        steps.is_empty() && address_rules.is_empty() && !has_headers && self.locations.is_empty()
    }

    pub(super) fn restricts_access(&self) -> bool {
        self.top.restricts_access() || self.locations.iter().any(|it| it.block.restricts_access())
    }

    /// The exact paths and prefixes of the locations that never need a backend.
    pub(super) fn answered_paths(&self) -> impl Iterator<Item = &PathMatch> {
        let answering = self.locations.iter().filter(|it| it.block.always_answers());
        answering.map(|it| &it.path).filter(|path| path.regex().is_none())
    }

    /// Leaves a rewritten target in `exchange`, so that authentication still sees the client's own.
    /// `route_path` competes with the locations, as it would as a location of nginx.
    pub(super) fn apply(
        &self,
        route_path: &PathMatch,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) -> Verdict {
        self.top.prepare_response(request, info, exchange).map_err(too_long)?;

        let original = request.uri.clone();
        if let Some(rewritten) = exchange.rewritten_target.take() {
            request.uri = rewritten;
        }
        let verdict = self.run(route_path, request, info, exchange);

        if request.uri != original {
            exchange.rewritten_target = Some(std::mem::replace(&mut request.uri, original));
        }
        verdict
    }

    fn run(
        &self,
        route_path: &PathMatch,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) -> Verdict {
        self.run_steps(&self.top, route_path, request, info)?;

        self.check_search_cost(request).map_err(too_long)?;
        let mut deciding = &self.top;
        let location = self.find_location(route_path, &decode_path(request.uri.path()));
        if let Some(Location { path, block, .. }) = location {
            block.prepare_response(request, info, exchange).map_err(too_long)?;
            self.run_steps(block, path, request, info)?;
            if !block.address_rules.is_empty() {
                deciding = block;
            }
        }

        if deciding.admits(info.client) {
            Ok(())
        } else {
            Err(error_response(StatusCode::FORBIDDEN))
        }
    }

    /// The groups of `block_path` are the values of `$1` to `$9` in a `return`.
    fn run_steps(
        &self,
        block: &Block,
        block_path: &PathMatch,
        request: &mut Parts,
        info: &RequestInfo<'_>,
    ) -> Verdict {
        for step in &block.steps {
            self.check_search_cost(request).map_err(too_long)?;
            let uri = request.uri.clone();
            let path = decode_path(uri.path());

            match step {
                Step::Rewrite { pattern, target, is_last } if pattern.matches(&path) => {
                    let captures = rewrite::capture(pattern, &uri);
                    let target = target.expand(request, info, &captures).map_err(too_long)?;
                    let target = rewrite::with_leading_slash(target);
                    rewrite::set_target(request, &target).map_err(error_response)?;
                    if *is_last {
                        break;
                    }
                }
                Step::Redirect { pattern, url, status }
                    if pattern.as_ref().is_none_or(|pattern| pattern.matches(&path)) =>
                {
                    let captures = rewrite::capture(pattern.as_ref().unwrap_or(block_path), &uri);
                    let url = url.expand(request, info, &captures).map_err(too_long)?;
                    return Err(redirect_response(*status, &url));
                }
                Step::Respond { status, text } => {
                    return Err(error_response(*status).map(|own| text.clone().unwrap_or(own)));
                }
                _ => {}
            }
        }

        Ok(())
    }

    fn check_search_cost(&self, request: &Parts) -> Result<(), TooLong> {
        let cost = self.regex_size.saturating_mul(request.uri.path().len());
        if cost > SEARCH_COST_MAX { Err(TooLong) } else { Ok(()) }
    }

    /// An exact path comes first, then the first regular expression, and then the longest prefix.
    fn find_location(&self, route_path: &PathMatch, path: &str) -> Option<&Location> {
        let literals = self.locations.iter().filter(|it| it.path.regex().is_none());
        let literal = literals
            .filter(|it| it.path.matches(path))
            .max_by_key(|it| (it.is_exact(), it.path.as_str().len()));

        let route_length = if route_path.regex().is_some() { 0 } else { route_path.as_str().len() };
        let literal = literal.filter(|it| it.path.as_str().len() >= route_length);
        if literal.is_some_and(|it| it.is_exact() || it.excludes_expressions) {
            return literal;
        }

        let mut expressions = self.locations.iter().filter(|it| it.path.regex().is_some());
        expressions.find(|it| it.path.matches(path)).or(literal)
    }
}

impl Location {
    fn is_exact(&self) -> bool {
        matches!(self.path, PathMatch::Exact(_))
    }
}

impl Block {
    fn restricts_access(&self) -> bool {
        self.address_rules.iter().any(|rule| !rule.allows) || self.steps.iter().any(Step::is_return)
    }

    fn always_answers(&self) -> bool {
        let first = self.address_rules.first();
        first.is_some_and(|rule| !rule.allows && rule.ranges.is_none())
            || self.steps.first().is_some_and(Step::is_return)
    }

    fn admits(&self, client: IpAddr) -> bool {
        let mut rules = self.address_rules.iter();
        let rule = rules.find(|rule| rule.ranges.as_ref().is_none_or(|it| it.contains(client)));
        rule.is_none_or(|rule| rule.allows)
    }

    fn prepare_response(
        &self,
        request: &Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) -> Result<(), TooLong> {
        exchange.skips_access_log |= self.skips_access_log;

        let mut bytes = 0;
        for ResponseHeader { name, value, kind } in &self.response_headers {
            let value = value.expand(request, info, &[])?;
            bytes += value.len();
            if bytes > RESPONSE_HEADER_BYTES_MAX {
                return Err(TooLong);
            }

            let value = HeaderValue::try_from(value).ok().filter(|value| !value.is_empty());
            exchange.response_edits.push(ResponseEdit { name: name.clone(), value, kind: *kind });
        }
        Ok(())
    }
}

impl Step {
    fn is_return(&self) -> bool {
        matches!(self, Self::Respond { .. } | Self::Redirect { pattern: None, .. })
    }
}

fn too_long(error: TooLong) -> Response<Bytes> {
    error_response(error.into())
}
