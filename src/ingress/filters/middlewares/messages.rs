//! The middleware `headers`: custom headers, security headers and CORS.

use std::collections::BTreeMap;

use http::header::STRICT_TRANSPORT_SECURITY;
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use serde::Deserialize;

use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use crate::ingress::filters::error::FilterError;
use crate::ingress::filters::headers::{EditKind, ResponseEdit, modifiable_name, replace_all};
use crate::ingress::filters::{Cors, ExchangeState, RequestInfo};
use crate::object::Value;

/// Fields that make no difference here: Vary is always sent, and only trusted proxies tell host and scheme.
const WITHOUT_EFFECT: [&str; 3] = ["addVaryHeader", "hostsProxyHeaders", "sslProxyHeaders"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct HeadersSpec {
    custom_request_headers: BTreeMap<String, String>,
    custom_response_headers: BTreeMap<String, String>,
    access_control_allow_credentials: bool,
    access_control_allow_headers: Vec<String>,
    access_control_allow_methods: Vec<String>,
    access_control_allow_origin_list: Vec<String>,
    access_control_expose_headers: Vec<String>,
    access_control_max_age: u32,
    sts_seconds: u64,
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
    other: OtherFields,
}

#[derive(Debug)]
pub(crate) struct HeaderStep {
    request: Vec<(HeaderName, HeaderValue)>,
    response: Vec<ResponseEdit>,
    sends_sts_without_tls: bool,
}

pub(super) fn parse(settings: &Value) -> Result<(HeaderStep, Option<Cors>), MiddlewareError> {
    let spec = HeadersSpec::deserialize(settings)?;
    refuse_other_fields(&spec.other, &WITHOUT_EFFECT)?;

    let mut request = Vec::new();
    for (name, value) in &spec.custom_request_headers {
        request.push(parse_header(name, value)?);
    }

    let sts = spec.strict_transport_security();
    let security = spec.security_headers(sts.as_deref());
    let custom = spec.custom_response_headers.iter().map(|(name, value)| (&name[..], &value[..]));
    let mut response = Vec::new();
    for (name, value) in custom.chain(security) {
        let (name, value) = parse_header(name, value)?;
        let value = (!value.is_empty()).then_some(value);
        response.push(ResponseEdit { name, value, kind: EditKind::Set });
    }

    // A custom header of that name is sent whatever the scheme.
    let sends_sts_without_tls = spec.force_sts_header || sts.is_none();
    Ok((HeaderStep { request, response, sends_sts_without_tls }, spec.cors()?))
}

fn parse_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), FilterError> {
    let name = modifiable_name(name)?;
    match HeaderValue::try_from(value.trim().replace(['\r', '\n'], " ")) {
        Ok(value) => Ok((name, value)),
        Err(_) => Err(FilterError::InvalidHeaderValue(name)),
    }
}

impl HeadersSpec {
    fn strict_transport_security(&self) -> Option<String> {
        let subdomains = if self.sts_include_subdomains { "; includeSubDomains" } else { "" };
        let preload = if self.sts_preload { "; preload" } else { "" };
        (self.sts_seconds > 0).then(|| format!("max-age={}{subdomains}{preload}", self.sts_seconds))
    }

    fn security_headers<'a>(&'a self, sts: Option<&'a str>) -> Vec<(&'a str, &'a str)> {
        let frames = self.custom_frame_options_value.as_deref();
        let scripts = self.custom_browser_xss_value.as_deref();
        let report_only = self.content_security_policy_report_only.as_deref();

        let headers = [
            ("strict-transport-security", sts),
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

    fn cors(&self) -> Result<Option<Cors>, FilterError> {
        let origins = &self.access_control_allow_origin_list;
        if origins.is_empty() {
            return Ok(None);
        }

        // Traefik answers `*`, with which browsers send no credentials. This filter names the origin.
        let is_open = origins.iter().any(|origin| origin == "*");
        let cors = Cors::new(
            origins,
            &self.access_control_allow_methods,
            &self.access_control_allow_headers,
            &self.access_control_expose_headers,
            self.access_control_allow_credentials && !is_open,
            self.access_control_max_age,
        );
        cors.map(Some)
    }
}

impl HeaderStep {
    pub(super) fn apply(
        &self,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) {
        replace_all(self.request.iter().cloned(), &mut request.headers);

        // A response passes the middlewares in reverse order.
        let sends_sts = info.https || self.sends_sts_without_tls;
        let edits =
            self.response.iter().filter(|it| sends_sts || it.name != STRICT_TRANSPORT_SECURITY);
        exchange.response_edits.splice(..0, edits.cloned());
    }
}
