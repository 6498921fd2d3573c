//! The middlewares that redirect a request or change its path.

use bytes::Bytes;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use serde::Deserialize;

use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use super::patterns::{SearchBudget, compile, compile_all};
use crate::ingress::filters::redirect::redirect_response;
use crate::ingress::filters::rewrite::{self, PathModifier};
use crate::ingress::filters::variables::{TooLong, path_and_query};
use crate::ingress::filters::{ExchangeState, RequestInfo, error_response};
use crate::ingress::table::decode_path;
use crate::object::Value;
use crate::stdx::budget::Charge;
use crate::stdx::regex::Regex;

const KINDS: [&str; 5] =
    ["addPrefix", "redirectRegex", "replacePath", "replacePathRegex", "stripPrefix"];
const REPLACEMENT_BYTES_MAX: usize = 2048;
/// With the limit of the result, this bounds the memory of one replacement.
const REFERENCES_MAX: usize = 16;
const RESULT_BYTES_MAX: usize = 32 * 1024;

/// The settings of the middlewares in [`KINDS`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UrlSpec {
    permanent: bool,
    regex: Option<String>,
    replacement: String,
    prefixes: Vec<String>,
    force_slash: bool,
    prefix: String,
    path: String,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StripRegexSpec {
    regex: Vec<String>,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Debug)]
pub(crate) enum UrlStep {
    RedirectRegex { replacement: Replacement, is_permanent: bool },
    StripPrefix { prefixes: Vec<String>, keeps_slash: bool },
    StripPrefixRegex(Vec<Regex>),
    AddPrefix(String),
    ReplacePath(String),
    ReplacePathRegex(Replacement),
}

impl UrlStep {
    pub(super) fn parse(
        kind: &str,
        settings: &Value,
        charge: &mut Charge,
    ) -> Result<Self, MiddlewareError> {
        if kind == "stripPrefixRegex" {
            let spec = StripRegexSpec::deserialize(settings)?;
            refuse_other_fields(&spec.other, &[])?;
            return Ok(Self::StripPrefixRegex(compile_all("regex", &spec.regex, charge)?));
        }
        if !KINDS.contains(&kind) {
            return Err(MiddlewareError::UnsupportedType(kind.to_owned()));
        }

        let spec = UrlSpec::deserialize(settings)?;
        refuse_other_fields(&spec.other, &[])?;

        Ok(match kind {
            "redirectRegex" => {
                let replacement = Replacement::new(&spec, charge)?;
                Self::RedirectRegex { replacement, is_permanent: spec.permanent }
            }
            "stripPrefix" => {
                let prefixes = spec.prefixes.iter().map(|it| decode_path(it.trim()).into_owned());
                Self::StripPrefix { prefixes: prefixes.collect(), keeps_slash: spec.force_slash }
            }
            "addPrefix" if spec.prefix.is_empty() => return Err(MiddlewareError::Empty),
            "addPrefix" => Self::AddPrefix(spec.prefix),
            "replacePath" => Self::ReplacePath(spec.path),
            _ => Self::ReplacePathRegex(Replacement::new(&spec, charge)?),
        })
    }

    pub(super) fn apply(
        &self,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) -> Result<(), Response<Bytes>> {
        let uri = request.uri.clone();
        let path = if exchange.chain.is_path_empty { "" } else { uri.path() };
        let budget = &mut exchange.chain.searches;

        let new_path = match self {
            Self::RedirectRegex { replacement, is_permanent } => {
                let host = request.headers.get(HOST).and_then(|host| host.to_str().ok());
                let host = host.unwrap_or(info.host);
                let old = format!("{}://{host}{}", info.scheme(), path_and_query(&uri));
                return match replacement.apply(&old, budget).map_err(too_long)? {
                    Some(new) if new != old => Err(redirect(request, &new, *is_permanent)),
                    _ => Ok(()),
                };
            }
            Self::StripPrefix { prefixes, keeps_slash } => {
                let decoded = rewrite::decode_with_offsets(path);
                let prefix = prefixes.iter().find(|it| decoded.text.starts_with(it.as_str()));
                let rest = prefix.and_then(|it| strip(request, path, decoded.offsets[it.len()]));
                if *keeps_slash { rest.map(rewrite::with_leading_slash) } else { rest }
            }
            Self::StripPrefixRegex(patterns) => {
                let decoded = rewrite::decode_with_offsets(path);
                let length = matched_start(patterns, &decoded.text, budget).map_err(too_long)?;
                length.and_then(|length| strip(request, path, decoded.offsets[length]))
            }
            Self::AddPrefix(prefix) => Some(format!("{prefix}{path}")),
            Self::ReplacePath(new) => Some(new.clone()),
            Self::ReplacePathRegex(replacement) => {
                replacement.apply(path, budget).map_err(too_long)?
            }
        };
        let Some(new_path) = new_path else { return Ok(()) };

        if matches!(self, Self::ReplacePath(_) | Self::ReplacePathRegex(_))
            && let Ok(old) = HeaderValue::from_str(path)
        {
            request.headers.insert("x-replaced-path", old);
        }

        exchange.chain.is_path_empty = new_path.is_empty();
        set_path(request, &new_path)
    }
}

fn too_long(error: TooLong) -> Response<Bytes> {
    error_response(error.into())
}

/// Returns the length of the first match with which the path starts.
fn matched_start(
    patterns: &[Regex],
    path: &str,
    budget: &mut SearchBudget,
) -> Result<Option<usize>, TooLong> {
    for pattern in patterns {
        budget.pay(pattern, path)?;
        let matched = pattern.find(path).map_or("", |found| &path[found.range()]);
        if !matched.is_empty() && path.starts_with(matched) {
            return Ok(Some(matched.len()));
        }
    }

    Ok(None)
}

/// Returns an encoded path without its first `length` bytes, which a header tells the backend.
fn strip(request: &mut Parts, path: &str, length: usize) -> Option<String> {
    let (prefix, rest) = path.split_at_checked(length)?;
    if let Ok(prefix) = HeaderValue::from_str(&decode_path(prefix)) {
        request.headers.append("x-forwarded-prefix", prefix);
    }

    Some(rest.to_owned())
}

pub(super) fn redirect(request: &Parts, url: &str, is_permanent: bool) -> Response<Bytes> {
    let status = match (is_permanent, request.method == Method::GET) {
        (true, true) => StatusCode::MOVED_PERMANENTLY,
        (true, false) => StatusCode::PERMANENT_REDIRECT,
        (false, true) => StatusCode::FOUND,
        (false, false) => StatusCode::TEMPORARY_REDIRECT,
    };
    redirect_response(status, url)
}

/// Keeps the query.
fn set_path(request: &mut Parts, path: &str) -> Result<(), Response<Bytes>> {
    // A replacement can cut an escape in two.
    let mut escapes = path.split('%').skip(1).map(|rest| rest.as_bytes().get(..2));
    if !escapes.all(|digits| digits.is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit))) {
        return Err(error_response(StatusCode::INTERNAL_SERVER_ERROR));
    }

    let target = rewrite::modified_target(Some(&PathModifier::full(path)), &request.uri);
    rewrite::set_target(request, &target).map_err(error_response)
}

/// Replaces all matches of an expression, as Go's `ReplaceAllString` does.
#[derive(Debug)]
pub(crate) struct Replacement {
    regex: Regex,
    text: String,
}

impl Replacement {
    fn new(spec: &UrlSpec, charge: &mut Charge) -> Result<Self, MiddlewareError> {
        let text = spec.replacement.trim();
        if text.len() > REPLACEMENT_BYTES_MAX || text.matches('$').count() > REFERENCES_MAX {
            return Err(MiddlewareError::invalid("replacement", "is too long"));
        }

        let pattern = spec.regex.as_deref();
        let pattern = pattern.ok_or_else(|| MiddlewareError::invalid("regex", "is missing"))?;
        let regex = compile("regex", pattern, charge)?;
        Ok(Self { regex, text: text.to_owned() })
    }

    /// `None` if nothing matches.
    fn apply(&self, old: &str, budget: &mut SearchBudget) -> Result<Option<String>, TooLong> {
        let mut matches = self.regex.captures_iter(old);
        let mut new = String::new();
        let mut end = None;
        loop {
            budget.pay(&self.regex, old)?;
            let Some(groups) = matches.next() else { break };
            let Some(found) = groups.get_match() else { break };

            new += &old[end.unwrap_or(0)..found.start()];
            groups.interpolate_string_into(old, &self.text, &mut new);
            end = Some(found.end());
            if new.len() > RESULT_BYTES_MAX {
                return Err(TooLong);
            }
        }

        Ok(end.map(|end| new + &old[end..]))
    }
}
