//! Reads the annotations that decide who may use an Ingress, and how often.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use http::Method;

use super::error::AnnotationError;
use super::reader::{AUTH_URL_CA, Reader, format_denial, parse_choice, parse_number, split_list};
use super::snippets::Snippets;
use crate::ingress::filters::access::{AccessControl, AddressRanges};
use crate::ingress::filters::basic_auth::{BasicAuth, SecretFormat};
use crate::ingress::filters::external_auth::{AuthUrl, ExternalAuth, Trust};
use crate::ingress::filters::headers;
use crate::ingress::filters::rate_limit::{LimitId, Rate, RateLimit};
use crate::ingress::filters::variables::{self, Template, TemplateError};
use crate::ingress::table::{ObjectName, References};
use crate::object::names;

pub(super) fn read_access_control(
    reader: &mut Reader<'_>,
    ingress: &ObjectName,
    references: &References,
) -> AccessControl {
    let allowed = reader.parse_or_deny("allowlist-source-range", AddressRanges::parse);
    let former = reader.parse_or_deny("whitelist-source-range", AddressRanges::parse);
    if allowed.is_some() && former.is_some() && allowed != former {
        reader.warn("whitelist-source-range", "allowlist-source-range takes precedence");
    }

    let satisfy = |text| parse_choice(text, &[("all", false), ("any", true)]);

    let basic = read_basic_auth_secret(reader, &ingress.namespace).map(|(secret, format)| {
        BasicAuth::new(references.secret(secret), format, reader.text("auth-realm").unwrap_or(""))
    });

    // An empty list denies nobody.
    reader.unread.retain(|name, value| *name != "denylist-source-range" || !value.is_empty());

    AccessControl {
        denied: reader.parse_or_deny("denylist-source-range", AddressRanges::parse),
        allowed: allowed.or(former),
        basic,
        external: read_external_auth(reader, ingress, references),
        satisfy_any: reader.parse("satisfy", satisfy).unwrap_or(false),
    }
}

pub(super) fn read_basic_auth_secret(
    reader: &mut Reader<'_>,
    namespace: &str,
) -> Option<(ObjectName, SecretFormat)> {
    for (name, needed) in [("auth-type", "auth-secret"), ("auth-secret", "auth-type")] {
        if reader.unread.contains_key(name) && !reader.unread.contains_key(needed) {
            reader.deny(name, &format!("{needed} is missing"));
        }
    }

    let scheme = reader.parse_or_deny("auth-type", |text| parse_choice(text, &[("basic", ())]));
    let secret = reader.parse_or_deny("auth-secret", |text| {
        let (secret_namespace, name) = text.split_once('/').unwrap_or((namespace, text));
        if secret_namespace != namespace {
            return Err(AnnotationError::ForeignSecret);
        }
        if !names::validate_dns_subdomain(name).is_empty() {
            return Err(AnnotationError::InvalidSecretName);
        }
        Ok(ObjectName::new(namespace, name))
    });

    let secret = scheme.and(secret)?;
    let formats = [("auth-file", SecretFormat::File), ("auth-map", SecretFormat::Map)];
    let format = reader.parse_or_deny("auth-secret-type", |text| parse_choice(text, &formats));
    Some((secret, format.unwrap_or(SecretFormat::File)))
}

fn read_external_auth(
    reader: &mut Reader<'_>,
    ingress: &ObjectName,
    references: &References,
) -> Option<ExternalAuth> {
    let url = reader.parse_or_deny("auth-url", |url| {
        AuthUrl::parse(url, |service, port| references.backend(service, port))
    })?;
    // An empty value of the other settings counts as missing, and denies nothing.
    reader.unread.retain(|name, value| !name.starts_with("auth-") || !value.is_empty());

    let method = reader.parse_or_deny("auth-method", |text| {
        let methods = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"];
        let method = parse_choice(text, &methods.map(|method| (method, method)))?;
        method.parse::<Method>().map_err(AnnotationError::Method)
    });

    let identity_headers = reader.parse_or_deny("auth-response-headers", |text| {
        // Each name is compared with each header of a request.
        const NAMES_MAX: usize = 256;
        if split_list(text).count() > NAMES_MAX {
            return Err(AnnotationError::TooManyEntries(NAMES_MAX));
        }
        Ok(split_list(text).map(headers::modifiable_name).collect::<Result<Vec<_>, _>>()?)
    });

    let parameter = reader.text("auth-signin-redirect-param").unwrap_or("rd");
    Some(ExternalAuth {
        ingress: ingress.clone(),
        url,
        trust: read_trust(reader),
        method: method.unwrap_or(Method::GET),
        sign_in: reader.parse("auth-signin", |url| parse_sign_in(url, parameter)),
        request_redirect: reader.parse("auth-request-redirect", Template::parse),
        identity_headers: identity_headers.unwrap_or_default(),
        always_sets_cookies: reader.flag("auth-always-set-cookie"),
        request_headers: Snippets::for_authentication(reader).request_headers,
        relay: None,
    })
}

fn read_trust(reader: &mut Reader<'_>) -> Trust {
    let Some(text) = reader.auth_url_ca else { return Trust::System };
    Trust::from_pem(text).unwrap_or_else(|| {
        reader.denials.push(format_denial(AUTH_URL_CA, "it has no certificate in PEM form"));
        Trust::System
    })
}

/// Adds the request's URL as the query parameter `parameter`, unless `url` already has it.
fn parse_sign_in(url: &str, parameter: &str) -> Result<Template, TemplateError> {
    let separator = match url.split_once('?') {
        Some((_, query)) if variables::find_parameter(query, parameter).is_some() => {
            return Template::parse(url);
        }
        Some(_) => '&',
        None => '?',
    };
    Template::parse(&format!(
        "{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"
    ))
}

pub(super) fn read_rate_limit(reader: &mut Reader<'_>, ingress: &ObjectName) -> Option<RateLimit> {
    let mut limit = |name| reader.parse(name, parse_number).filter(|limit| *limit > 0);
    let per_second = limit("limit-rps");
    let per_minute = limit("limit-rpm");
    let connections_max = limit("limit-connections");
    per_second.or(per_minute).or(connections_max)?;

    let burst = limit("limit-burst-multiplier").unwrap_or(5);
    let rates = [(per_second, 1), (per_minute, 60)]
        .map(|(requests, seconds)| Rate::new(requests?, Duration::from_secs(seconds), burst));

    let exempt = reader.parse("limit-allowlist", AddressRanges::parse);
    let exempt = exempt.or(reader.parse("limit-whitelist", AddressRanges::parse));

    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    Some(RateLimit {
        id: LimitId {
            namespace: hasher.hash_one(&ingress.namespace),
            limit: hasher.hash_one((&ingress.name, rates)),
        },
        rates,
        connections_max,
        exempt: exempt.unwrap_or_default(),
    })
}
