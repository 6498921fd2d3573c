//! The middlewares that decide who may use a route: basicAuth, forwardAuth, ipAllowList and rateLimit.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::MiddlewareUse;
use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use super::step::PasswordGuard;
use crate::ingress::filters::FilterRule;
use crate::ingress::filters::access::{AccessControl, AddressRanges};
use crate::ingress::filters::basic_auth::{BasicAuth, SecretFormat};
use crate::ingress::filters::error::FilterError;
use crate::ingress::filters::external_auth::{AuthUrl, ExternalAuth, Relay};
use crate::ingress::filters::headers::modifiable_name;
use crate::ingress::filters::rate_limit::{LimitId, Rate, RateLimit};
use crate::ingress::filters::variables::Template;
use crate::ingress::table::ObjectName;
use crate::ingress::table::budget::SECRET_BYTES;
use crate::object::{Value, names};
use crate::stdx::budget::Charge;
use crate::stdx::duration;

/// What Traefik tells an authentication service about the request, besides the usual forwarded headers.
const FORWARDED_HEADERS: [(&str, &str); 3] = [
    ("x-forwarded-method", "$request_method"),
    ("x-forwarded-proto", "$scheme"),
    ("x-forwarded-uri", "$request_uri"),
];
const PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);
const BURST_MAX: u32 = 100_000;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BasicAuthSpec {
    secret: String,
    realm: Option<String>,
    remove_header: bool,
    header_field: Option<String>,
    #[serde(flatten)]
    other: OtherFields,
}

pub(super) fn basic_auth(
    settings: &Value,
    usage: &MiddlewareUse<'_>,
    charge: &mut Charge,
) -> Result<PasswordGuard, MiddlewareError> {
    let spec = BasicAuthSpec::deserialize(settings)?;
    refuse_other_fields(&spec.other, &[])?;
    if !names::validate_dns_subdomain(&spec.secret).is_empty() {
        return Err(MiddlewareError::invalid("secret", "is not the name of a Secret"));
    }

    charge.add(SECRET_BYTES)?;
    let secret = usage.references.secret(ObjectName::new(&usage.name.namespace, &spec.secret));
    let realm = spec.realm.as_deref().unwrap_or("traefik");
    Ok(PasswordGuard {
        auth: BasicAuth::new(secret, SecretFormat::Traefik, realm),
        removes_credentials: spec.remove_header,
        user_header: spec.header_field.as_deref().map(modifiable_name).transpose()?,
    })
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ForwardAuthSpec {
    address: String,
    auth_response_headers: Vec<String>,
    auth_request_headers: Vec<String>,
    add_auth_cookies_to_response: Vec<String>,
    tls: ClientTls,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientTls {
    insecure_skip_verify: bool,
    #[serde(flatten)]
    other: OtherFields,
}

pub(super) fn forward_auth(
    settings: &Value,
    usage: &MiddlewareUse<'_>,
) -> Result<FilterRule, MiddlewareError> {
    let spec = ForwardAuthSpec::deserialize(settings)?;
    // Forwarded headers are trusted by their sender, and a Location is never changed.
    let harmless = ["maxResponseBodySize", "preserveLocationHeader", "trustForwardHeader"];
    refuse_other_fields(&spec.other, &harmless)?;
    refuse_other_fields(&spec.tls.other, &[])?;

    if spec.address.starts_with("https:") && !spec.tls.insecure_skip_verify {
        let problem = "has a certificate that cannot be verified: name the Service with http://, or \
                       set tls.insecureSkipVerify";
        return Err(MiddlewareError::invalid("address", problem));
    }
    if spec.address.contains('$') {
        return Err(MiddlewareError::invalid("address", "must have %24 instead of $"));
    }
    let url = AuthUrl::parse(&spec.address, |name, port| usage.references.backend(name, port))
        .map_err(|error| MiddlewareError::invalid("address", &format!("is invalid: {error}")))?;

    let forwarded = FORWARDED_HEADERS.iter().filter_map(|(name, value)| {
        Some((HeaderName::from_static(name), Template::parse(value).ok()?))
    });
    let external = ExternalAuth {
        // The network policies of the route's namespace apply, also if the Middleware is in another.
        ingress: usage.user.clone(),
        url,
        method: Method::GET,
        sign_in: None,
        request_redirect: None,
        identity_headers: header_names(&spec.auth_response_headers)?,
        always_sets_cookies: true,
        request_headers: forwarded.collect(),
        relay: Some(Relay {
            client_headers: header_names(&spec.auth_request_headers)?,
            cookies: spec.add_auth_cookies_to_response,
        }),
    };

    let access = AccessControl { external: Some(external), ..AccessControl::default() };
    Ok(FilterRule::Access(Arc::new(access)))
}

fn header_names(names: &[String]) -> Result<Vec<HeaderName>, FilterError> {
    names.iter().map(|name| modifiable_name(name)).collect()
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AllowListSpec {
    source_range: Vec<String>,
    #[serde(flatten)]
    other: OtherFields,
}

pub(super) fn allow_list(settings: &Value) -> Result<FilterRule, MiddlewareError> {
    let spec = AllowListSpec::deserialize(settings)?;
    refuse_other_fields(&spec.other, &[])?;

    let allowed = Some(AddressRanges::parse(&spec.source_range.join(","))?);
    Ok(FilterRule::Access(Arc::new(AccessControl { allowed, ..AccessControl::default() })))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RateLimitSpec {
    average: u32,
    period: Option<IntOrString>,
    burst: u32,
    #[serde(flatten)]
    other: OtherFields,
}

pub(super) fn rate_limit(
    settings: &Value,
    usage: &MiddlewareUse<'_>,
) -> Result<RateLimit, MiddlewareError> {
    let spec = RateLimitSpec::deserialize(settings)?;
    refuse_other_fields(&spec.other, &[])?;

    let period = match &spec.period {
        None => Some(Duration::from_secs(1)),
        Some(IntOrString::Int(seconds)) => u64::try_from(*seconds).ok().map(Duration::from_secs),
        Some(IntOrString::String(text)) => duration::parse_flag(text).ok(),
    };
    let period = period.filter(|period| !period.is_zero() && *period <= PERIOD_MAX);
    let period = period.ok_or_else(|| MiddlewareError::invalid("period", "is not 24h or less"))?;

    let rates = [Rate::with_burst(spec.average, period, spec.burst.min(BURST_MAX)), None];
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let id = LimitId {
        namespace: hasher.hash_one(&usage.user.namespace),
        limit: hasher.hash_one((&usage.user.name, &usage.name, rates)),
    };
    Ok(RateLimit { id, rates, connections_max: None, exempt: AddressRanges::default() })
}
