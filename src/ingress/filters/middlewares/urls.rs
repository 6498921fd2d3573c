//! The middlewares that redirect a request or change its path.

use bytes::Bytes;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use crate::ingress::filters::redirect::{format_url, redirect_response};
use crate::ingress::filters::rewrite::{self, PathModifier};
use crate::ingress::filters::variables::{TooLong, path_and_query};
use crate::ingress::filters::{RequestInfo, error_response};
use crate::ingress::table::{SEARCH_COST_MAX, decode_path};
use crate::object::Value;
use crate::stdx::budget::Charge;
use crate::stdx::regex::{Options, Regex};

const KINDS: [&str; 6] = [
    "addPrefix",
    "redirectRegex",
    "redirectScheme",
    "replacePath",
    "replacePathRegex",
    "stripPrefix",
];
const REPLACEMENT_BYTES_MAX: usize = 2048;
/// With the limit of the result, this bounds the memory of one replacement.
const REFERENCES_MAX: usize = 16;
const RESULT_BYTES_MAX: usize = 32 * 1024;
/// The share of one middleware in the time that a request may spend in regular expressions.
const STEP_COST_MAX: usize = SEARCH_COST_MAX / 8;

/// The settings of all these middlewares.
#[derive(Default, Deserialize)]
#[serde(default)]
struct UrlSpec {
    scheme: String,
    port: Option<IntOrString>,
    permanent: bool,
    regex: Option<String>,
    replacement: String,
    prefixes: Vec<String>,
    prefix: String,
    path: String,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Debug)]
pub(crate) enum UrlStep {
    RedirectScheme { https: bool, port: Option<u16>, is_permanent: bool },
    RedirectRegex { replacement: Replacement, is_permanent: bool },
    StripPrefix(Vec<String>),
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
        if !KINDS.contains(&kind) {
            return Err(MiddlewareError::UnsupportedType(kind.to_owned()));
        }

        // A stripped path always starts with a slash.
        let spec = UrlSpec::deserialize(settings)?;
        refuse_other_fields(&spec.other, &["forceSlash"])?;

        Ok(match kind {
            "redirectScheme" => redirect_scheme(&spec)?,
            "redirectRegex" => {
                let replacement = Replacement::new(&spec, charge)?;
                Self::RedirectRegex { replacement, is_permanent: spec.permanent }
            }
            "stripPrefix" => Self::StripPrefix(spec.prefixes),
            "addPrefix" => Self::AddPrefix(spec.prefix),
            "replacePath" => Self::ReplacePath(spec.path),
            _ => Self::ReplacePathRegex(Replacement::new(&spec, charge)?),
        })
    }

    pub(super) fn apply(
        &self,
        request: &mut Parts,
        info: &RequestInfo<'_>,
    ) -> Result<(), Response<Bytes>> {
        let uri = request.uri.clone();
        match self {
            Self::RedirectScheme { https, port, is_permanent } => {
                if *https == info.https {
                    return Ok(());
                }
                let port = port.or(https.then_some(info.https_port));
                let url = format_url(*https, info.host, port, path_and_query(&uri));
                Err(redirect(request, &url, *is_permanent))
            }
            Self::RedirectRegex { replacement, is_permanent } => {
                let host = request.headers.get(HOST).and_then(|host| host.to_str().ok());
                let host = host.unwrap_or(info.host);
                let old = format!("{}://{host}{}", info.scheme(), path_and_query(&uri));
                match replacement.apply(&old).map_err(|error| error_response(error.into()))? {
                    Some(new) if new != old => Err(redirect(request, &new, *is_permanent)),
                    _ => Ok(()),
                }
            }
            Self::StripPrefix(prefixes) => {
                let found = prefixes.iter().find_map(|it| Some((it, strip(uri.path(), it)?)));
                let Some((prefix, rest)) = found else { return Ok(()) };
                set_header(request, "x-forwarded-prefix", prefix);
                set_path(request, rest)
            }
            Self::AddPrefix(prefix) => set_path(request, &format!("{prefix}{}", uri.path())),
            Self::ReplacePath(path) => {
                set_header(request, "x-replaced-path", uri.path());
                set_path(request, path)
            }
            Self::ReplacePathRegex(replacement) => {
                let path = replacement.apply(uri.path()).map_err(|it| error_response(it.into()))?;
                let Some(path) = path else { return Ok(()) };
                set_header(request, "x-replaced-path", uri.path());
                set_path(request, &path)
            }
        }
    }
}

fn redirect_scheme(spec: &UrlSpec) -> Result<UrlStep, MiddlewareError> {
    if !matches!(spec.scheme.as_str(), "http" | "https") {
        return Err(MiddlewareError::invalid("scheme", "is not http or https"));
    }

    let port = match &spec.port {
        Some(IntOrString::Int(number)) => Some(u16::try_from(*number).ok()),
        Some(IntOrString::String(text)) if !text.is_empty() => Some(text.parse().ok()),
        _ => None,
    };
    let port = port.map(|port| port.ok_or_else(|| MiddlewareError::invalid("port", "is invalid")));

    let https = spec.scheme == "https";
    Ok(UrlStep::RedirectScheme { https, port: port.transpose()?, is_permanent: spec.permanent })
}

/// Returns the rest of an encoded path. As in routing, the prefix is compared with the decoded path.
fn strip<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let prefix = decode_path(prefix);
    if !path.contains('%') {
        return path.strip_prefix(&*prefix);
    }

    let decoded = rewrite::decode_with_offsets(path);
    let start = decoded.offsets.get(prefix.len()).filter(|_| decoded.text.starts_with(&*prefix))?;
    path.get(*start..)
}

fn redirect(request: &Parts, url: &str, is_permanent: bool) -> Response<Bytes> {
    let status = match (is_permanent, request.method == Method::GET) {
        (true, true) => StatusCode::MOVED_PERMANENTLY,
        (true, false) => StatusCode::PERMANENT_REDIRECT,
        (false, true) => StatusCode::FOUND,
        (false, false) => StatusCode::TEMPORARY_REDIRECT,
    };
    redirect_response(status, url)
}

fn set_header(request: &mut Parts, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::try_from(value) {
        request.headers.insert(name, value);
    }
}

/// Keeps the query.
fn set_path(request: &mut Parts, path: &str) -> Result<(), Response<Bytes>> {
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

        let pattern = spec.regex.as_deref().map(str::trim);
        let pattern = pattern.ok_or_else(|| MiddlewareError::invalid("regex", "is missing"))?;
        let regex = Regex::compile(pattern, Options::default(), charge)?;
        Ok(Self { regex, text: text.to_owned() })
    }

    /// `None` if nothing matches.
    fn apply(&self, old: &str) -> Result<Option<String>, TooLong> {
        // Each search may read the whole text.
        let search_cost = self.regex.size().saturating_mul(old.len());
        let mut searches_left = STEP_COST_MAX / search_cost.max(1);

        let mut matches = self.regex.captures_iter(old);
        let mut new = String::new();
        let mut end = None;
        loop {
            searches_left = searches_left.checked_sub(1).ok_or(TooLong)?;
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
