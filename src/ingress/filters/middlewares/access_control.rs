//! The middlewares that decide who may use a route: basicAuth, forwardAuth and ipAllowList.

use std::sync::Arc;

use http::Method;
use serde::Deserialize;

use super::MiddlewareUse;
use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use super::header_budget::HeaderBudget;
use super::patterns::compile;
use super::step::PasswordCheck;
use crate::ingress::filters::FilterRule;
use crate::ingress::filters::access::{AccessControl, AddressRanges};
use crate::ingress::filters::basic_auth::{BasicAuth, SecretFormat};
use crate::ingress::filters::external_auth::{AuthUrl, ExternalAuth, Relay, Trust};
use crate::ingress::table::ObjectName;
use crate::ingress::table::budget::SECRET_BYTES;
use crate::object::{Value, names};
use crate::stdx::budget::Charge;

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
    headers: &mut HeaderBudget,
    charge: &mut Charge,
) -> Result<PasswordCheck, MiddlewareError> {
    let spec = BasicAuthSpec::deserialize(settings)?;
    refuse_other_fields(&spec.other, &[])?;
    if !names::validate_dns_subdomain(&spec.secret).is_empty() {
        return Err(MiddlewareError::invalid("secret", "is not the name of a Secret"));
    }

    charge.add(SECRET_BYTES)?;
    let secret = usage.references.secret(ObjectName::new(&usage.name.namespace, &spec.secret));
    let realm = spec.realm.as_deref().filter(|realm| !realm.is_empty()).unwrap_or("traefik");
    let user_header = spec.header_field.filter(|name| !name.is_empty());
    Ok(PasswordCheck {
        auth: BasicAuth::new(secret, SecretFormat::Traefik, realm),
        removes_credentials: spec.remove_header,
        user_header: user_header.map(|name| headers.name(&name)).transpose()?,
    })
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ForwardAuthSpec {
    address: String,
    auth_response_headers: Vec<String>,
    auth_response_headers_regex: Option<String>,
    auth_request_headers: Vec<String>,
    add_auth_cookies_to_response: Vec<String>,
    trust_forward_header: bool,
    max_response_body_size: Option<i64>,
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
    headers: &mut HeaderBudget,
    charge: &mut Charge,
) -> Result<FilterRule, MiddlewareError> {
    let spec = ForwardAuthSpec::deserialize(settings)?;
    // A Location is never changed.
    refuse_other_fields(&spec.other, &["preserveLocationHeader"])?;
    refuse_other_fields(&spec.tls.other, &[])?;

    if spec.address.contains('$') {
        return Err(MiddlewareError::invalid("address", "must have %24 instead of $"));
    }
    let url = AuthUrl::parse(&spec.address, |name, port| usage.references.backend(name, port))
        .map_err(|error| MiddlewareError::invalid("address", &format!("is invalid: {error}")))?;

    let pattern = spec.auth_response_headers_regex.filter(|pattern| !pattern.trim().is_empty());
    let pattern = pattern.map(|pattern| compile("authResponseHeadersRegex", &pattern, charge));
    let external = ExternalAuth {
        // The network policies of the route's namespace apply, also if the Middleware is in another.
        ingress: usage.user.clone(),
        url,
        trust: if spec.tls.insecure_skip_verify { Trust::Any } else { Trust::System },
        method: Method::GET,
        sign_in: None,
        request_redirect: None,
        identity_headers: headers.names(&spec.auth_response_headers)?,
        always_sets_cookies: true,
        request_headers: Vec::new(),
        relay: Some(Relay {
            client_headers: headers.names(&spec.auth_request_headers)?,
            cookies: spec.add_auth_cookies_to_response,
            identity_pattern: pattern.transpose()?,
            keeps_forwarded_proto: spec.trust_forward_header,
            body_bytes_max: spec.max_response_body_size.and_then(|it| usize::try_from(it).ok()),
        }),
    };

    let access = AccessControl { external: Some(external), ..AccessControl::default() };
    Ok(FilterRule::Access(Arc::new(access)))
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

    if spec.source_range.iter().any(|range| range.is_empty() || range.contains([',', ' '])) {
        let problem = "must have one range in each item, without spaces";
        return Err(MiddlewareError::invalid("sourceRange", problem));
    }

    let allowed = Some(AddressRanges::parse(&spec.source_range.join(","))?);
    Ok(FilterRule::Access(Arc::new(AccessControl { allowed, ..AccessControl::default() })))
}
