//! Reads the annotations that decide which backend and endpoint get a request, and how it is sent.

use super::error::AnnotationError;
use super::reader::{Reader, parse_bool, parse_choice, parse_number, parse_size, parse_timeout};
use crate::ingress::filters::affinity::CookieAffinity;
use crate::ingress::filters::canary::{Canary, HeaderCondition};
use crate::ingress::filters::{BackendProtocol, HttpsRedirect, RouteSettings, headers};
use crate::ingress::table::budget::MEMORY;
use crate::stdx::budget::{Charge, KIB};
use crate::stdx::regex::{Options, Regex};

pub(super) const HEADER_PATTERN: &str = "canary-by-header-pattern";
/// What an Ingress is charged for a [`HEADER_PATTERN`], and so the limit of that expression.
pub(super) const HEADER_PATTERN_BYTES: usize = 256 * KIB;

pub(super) fn read_settings(reader: &mut Reader<'_>) -> RouteSettings {
    let protocols = [
        ("HTTP", BackendProtocol::Http),
        ("HTTPS", BackendProtocol::Https),
        ("GRPC", BackendProtocol::Grpc),
        ("GRPCS", BackendProtocol::Grpcs),
    ];

    let redirects = reader.parse("ssl-redirect", parse_bool).unwrap_or(true);
    let https_redirect = match (reader.flag("force-ssl-redirect"), redirects) {
        (true, _) => HttpsRedirect::Always,
        (false, true) => HttpsRedirect::IfCertificate,
        (false, false) => HttpsRedirect::Never,
    };

    // Zero means no limit.
    let tries = reader.parse("proxy-next-upstream-tries", parse_number);
    let tries = tries.map(|tries| u8::try_from(tries).ok().filter(|tries| *tries > 0));
    let no_retry = reader.parse("proxy-next-upstream", |text| parse_choice(text, &[("off", 1)]));

    RouteSettings {
        protocol: reader.parse("backend-protocol", |text| parse_choice(text, &protocols)),
        https_redirect,
        body_bytes_max: reader.parse("proxy-body-size", parse_size).filter(|size| *size > 0),
        connect_timeout: reader.parse("proxy-connect-timeout", parse_timeout),
        send_timeout: reader.parse("proxy-send-timeout", parse_timeout),
        read_timeout: reader.parse("proxy-read-timeout", parse_timeout),
        request_timeout: None,
        tries: no_retry.or(tries.map(|tries| tries.unwrap_or(u8::MAX))),
        use_cluster_address: reader.flag("service-upstream"),
        skip_access_log: reader.parse("enable-access-log", parse_bool) == Some(false),
        names_endpoint_as_host: false,
        site_id: None,
    }
}

/// The cookie's path is empty if it is that of each rule.
pub(super) fn read_cookie_affinity(reader: &mut Reader<'_>) -> Option<CookieAffinity> {
    reader.parse("affinity", |text| parse_choice(text, &[("cookie", ())]))?;

    let modes = [("balanced", false), ("persistent", true)];
    let same_site = ["None", "Lax", "Strict"].map(|value| (value, value));
    let max_age = reader.parse("session-cookie-max-age", parse_number);
    let domain = reader.parse("session-cookie-domain", parse_cookie_attribute);
    let same_site = reader.parse("session-cookie-samesite", |text| parse_choice(text, &same_site));
    let attributes = [
        max_age.map(|seconds| format!("; Max-Age={seconds}")),
        domain.map(|domain| format!("; Domain={domain}")),
        same_site.map(|value| format!("; SameSite={value}")),
    ];

    let name = reader.parse("session-cookie-name", parse_cookie_name);
    Some(CookieAffinity {
        name: name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
        path: reader.parse("session-cookie-path", parse_cookie_attribute).unwrap_or_default(),
        attributes: attributes.into_iter().flatten().collect(),
        expires_seconds: reader.parse("session-cookie-expires", parse_number),
        is_secure: reader.flag("session-cookie-secure").then_some(true),
        is_http_only: true,
        is_persistent: reader.parse("affinity-mode", |text| parse_choice(text, &modes))
            == Some(true),
        changes_on_failure: reader.flag("session-cookie-change-on-failure"),
    })
}

fn parse_cookie_name(text: &str) -> Result<String, AnnotationError> {
    // Cookies and headers have the same syntax for names.
    let name = headers::parse_name(text).map(|_| text.to_owned());
    name.map_err(|_| AnnotationError::malformed(text, "a cookie name"))
}

pub(super) fn parse_cookie_attribute(text: &str) -> Result<String, AnnotationError> {
    if text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';') {
        return Ok(text.to_owned());
    }
    Err(AnnotationError::InvalidCookieAttribute(text.to_owned()))
}

pub(super) fn read_canary(reader: &mut Reader<'_>) -> Option<Canary> {
    if !reader.flag("canary") {
        return None;
    }

    let header = reader.parse("canary-by-header", headers::parse_name);
    let header = header.and_then(|name| Some((name, read_header_condition(reader)?)));

    let total = reader.parse("canary-weight-total", |text| match parse_number(text)? {
        ..100 => Err(AnnotationError::BelowMinimum(100)),
        total => Ok(total),
    });

    let behaviors = [("sticky", true), ("legacy", false)];
    let is_sticky = reader.parse("affinity-canary-behavior", |text| parse_choice(text, &behaviors));
    Some(Canary {
        header,
        cookie: reader.parse("canary-by-cookie", parse_cookie_name),
        weight: reader.parse("canary-weight", parse_number).unwrap_or(0),
        weight_total: total.unwrap_or(100),
        is_sticky: is_sticky.unwrap_or(true),
    })
}

/// `None` for an invalid pattern, which matches nothing.
fn read_header_condition(reader: &mut Reader<'_>) -> Option<HeaderCondition> {
    let has_pattern = reader.unread.get(HEADER_PATTERN).is_some_and(|pattern| !pattern.is_empty());
    match reader.text("canary-by-header-value") {
        Some(value) => {
            if reader.text(HEADER_PATTERN).is_some() {
                reader.warn(HEADER_PATTERN, "canary-by-header-value takes precedence");
            }
            Some(HeaderCondition::Value(value.to_owned()))
        }
        None if has_pattern => reader.parse(HEADER_PATTERN, |pattern| {
            // `parse_annotations` has charged the Ingress this much.
            let mut charge = Charge::standalone(MEMORY, HEADER_PATTERN_BYTES);
            Regex::compile(pattern, Options::default(), &mut charge).map(HeaderCondition::Pattern)
        }),
        None => Some(HeaderCondition::AlwaysOrNever),
    }
}
