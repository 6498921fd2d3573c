//! The middleware `headers`: custom headers, security headers and CORS.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use serde::Deserialize;

use super::cors::{CorsHeaders, CorsSpec};
use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use super::header_budget::HeaderBudget;
use crate::ingress::filters::headers::{EditKind, ResponseEdit, replace_all};
use crate::ingress::filters::redirect::{format_url, redirect_response};
use crate::ingress::filters::variables::path_and_query;
use crate::ingress::filters::{ExchangeState, RequestInfo};
use crate::object::Value;
use crate::stdx::budget::Charge;

/// In Traefik 3, the first only serves `allowedHosts`, and the others do nothing.
const WITHOUT_EFFECT: [&str; 3] = ["hostsProxyHeaders", "sslForceHost", "sslHost"];

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
struct HeadersSpec {
    custom_request_headers: BTreeMap<String, String>,
    custom_response_headers: BTreeMap<String, String>,
    ssl_redirect: bool,
    ssl_temporary_redirect: bool,
    ssl_proxy_headers: BTreeMap<String, String>,
    sts_seconds: Option<u64>,
    sts_include_subdomains: bool,
    sts_preload: bool,
    #[serde(rename = "forceSTSHeader")]
    force_sts_header: bool,
    frame_deny: bool,
    custom_frame_options_value: Option<String>,
    content_type_nosniff: bool,
    browser_xss_filter: bool,
    #[serde(rename = "customBrowserXSSValue")]
    custom_browser_xss_value: Option<String>,
    content_security_policy: Option<String>,
    content_security_policy_report_only: Option<String>,
    referrer_policy: Option<String>,
    permissions_policy: Option<String>,
    feature_policy: Option<String>,
    #[serde(flatten)]
    cors: CorsSpec,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Debug)]
pub(crate) struct HeaderStep {
    request: Vec<(HeaderName, HeaderValue)>,
    response: Vec<ResponseEdit>,
    sts: Option<ResponseEdit>,
    sends_sts_without_tls: bool,
    /// A request with one of these counts as one with TLS.
    tls_marks: Vec<(HeaderName, HeaderValue)>,
    pub(super) https_redirect: Option<StatusCode>,
    pub(super) cors: Option<CorsHeaders>,
}

pub(super) fn parse(
    settings: &Value,
    budget: &mut HeaderBudget,
    charge: &mut Charge,
) -> Result<HeaderStep, MiddlewareError> {
    let spec = HeadersSpec::deserialize(settings)?;
    refuse_other_fields(&spec.other, &WITHOUT_EFFECT)?;
    if spec == HeadersSpec::default() {
        return Err(MiddlewareError::Empty);
    }

    // A custom header replaces a security header of the same name.
    let custom = spec.custom_response_headers.iter().map(|(name, value)| (&name[..], &value[..]));
    let mut response = Vec::new();
    for (name, value) in spec.security_headers().into_iter().chain(custom) {
        response.push(parse_edit(name, value, budget)?);
    }

    let sts = spec.strict_transport_security();
    let sts = sts.map(|value| parse_edit("strict-transport-security", &value, budget));
    let status = if spec.ssl_temporary_redirect {
        StatusCode::TEMPORARY_REDIRECT
    } else {
        StatusCode::MOVED_PERMANENTLY
    };

    Ok(HeaderStep {
        request: parse_headers(&spec.custom_request_headers, budget)?,
        response,
        sts: sts.transpose()?,
        sends_sts_without_tls: spec.force_sts_header,
        tls_marks: parse_headers(&spec.ssl_proxy_headers, budget)?,
        https_redirect: spec.ssl_redirect.then_some(status),
        cors: CorsHeaders::new(spec.cors, budget, charge)?,
    })
}

fn parse_headers(
    headers: &BTreeMap<String, String>,
    budget: &mut HeaderBudget,
) -> Result<Vec<(HeaderName, HeaderValue)>, MiddlewareError> {
    headers.iter().map(|(name, value)| budget.header(name, value)).collect()
}

fn parse_edit(
    name: &str,
    value: &str,
    budget: &mut HeaderBudget,
) -> Result<ResponseEdit, MiddlewareError> {
    let (name, value) = budget.header(name, value)?;
    Ok(ResponseEdit { name, value: (!value.is_empty()).then_some(value), kind: EditKind::Set })
}

impl HeadersSpec {
    fn strict_transport_security(&self) -> Option<String> {
        let seconds = self.sts_seconds.filter(|seconds| *seconds > 0)?;
        let subdomains = if self.sts_include_subdomains { "; includeSubDomains" } else { "" };
        let preload = if self.sts_preload { "; preload" } else { "" };
        Some(format!("max-age={seconds}{subdomains}{preload}"))
    }

    fn security_headers(&self) -> Vec<(&str, &str)> {
        let frames = self.custom_frame_options_value.as_deref().filter(|it| !it.is_empty());
        let scripts = self.custom_browser_xss_value.as_deref().filter(|it| !it.is_empty());
        let report_only = self.content_security_policy_report_only.as_deref();

        let headers = [
            ("x-frame-options", frames.or(self.frame_deny.then_some("DENY"))),
            ("x-content-type-options", self.content_type_nosniff.then_some("nosniff")),
            ("x-xss-protection", scripts.or(self.browser_xss_filter.then_some("1; mode=block"))),
            ("content-security-policy", self.content_security_policy.as_deref()),
            ("content-security-policy-report-only", report_only),
            ("referrer-policy", self.referrer_policy.as_deref()),
            ("permissions-policy", self.permissions_policy.as_deref()),
            ("feature-policy", self.feature_policy.as_deref()),
        ];
        let set = headers.into_iter().filter_map(|(name, value)| Some((name, value?)));
        set.filter(|(_, value)| !value.is_empty()).collect()
    }
}

impl HeaderStep {
    /// Whether it tells later Middlewares and the backend that every request came with TLS.
    pub(super) fn claims_https(&self) -> bool {
        let mut schemes = self.request.iter().filter(|(name, _)| name == "x-forwarded-proto");
        schemes.any(|(_, value)| is_secure_scheme(value) == Some(true))
    }

    pub(super) fn apply(
        &self,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) -> Result<(), Response<Bytes>> {
        let budget = &mut exchange.chain.searches;
        if let Some(answer) = self.cors.as_ref().and_then(|it| it.answer_preflight(request, budget))
        {
            return Err(answer);
        }

        replace_all(self.request.iter().cloned(), &mut request.headers);

        let has_tls = info.https
            || self.tls_marks.iter().any(|(name, value)| request.headers.get(name) == Some(value));
        if let Some(status) = self.https_redirect.filter(|_| !has_tls) {
            let target = path_and_query(&request.uri);
            let url = format_url(true, info.host, Some(info.https_port), target);
            return Err(redirect_response(status, &url));
        }

        let sts = self.sts.iter().filter(|_| has_tls || self.sends_sts_without_tls);
        let cors = self.cors.as_ref().map(|cors| cors.edits(request, budget)).unwrap_or_default();

        // A response passes the middlewares in reverse order.
        exchange.response_edits.splice(..0, sts.chain(&self.response).cloned().chain(cors));
        Ok(())
    }
}

/// Reads a value of X-Forwarded-Proto.
pub(super) fn is_secure_scheme(value: &HeaderValue) -> Option<bool> {
    match value.to_str().ok()?.to_ascii_lowercase().as_str() {
        "https" | "wss" => Some(true),
        "http" | "ws" => Some(false),
        _ => None,
    }
}
