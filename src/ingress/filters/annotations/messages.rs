//! Reads the annotations that change or answer HTTP messages: redirects, rewrites, headers and CORS.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use http::header::HOST;
use http::{HeaderName, HeaderValue, StatusCode};

use super::backend::parse_cookie_attribute;
use super::error::AnnotationError;
use super::reader::{Reader, parse_bool, parse_number, split_list};
use crate::ingress::filters::FilterRule;
use crate::ingress::filters::cors::{self, Cors, CorsDialect, OriginPattern};
use crate::ingress::filters::response_rewrite::ResponseRewrite;
use crate::ingress::filters::rewrite::Target;
use crate::ingress::filters::variables::Template;
use crate::object::ingress::STRIP_PATH_ANNOTATION;
use crate::object::names;

const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE_SECONDS: u32 = 1_728_000;

pub(crate) fn is_absolute_url(text: &str) -> bool {
    ["http://", "https://", "$scheme://"].iter().any(|scheme| text.starts_with(scheme))
}

/// A temporary redirect takes precedence over a permanent one.
pub(super) fn read_redirect(reader: &mut Reader<'_>) -> Option<(Target, StatusCode)> {
    let temporary =
        read_redirect_annotation(reader, "temporal-redirect", StatusCode::FOUND, 300..=307);
    let permanent = read_redirect_annotation(
        reader,
        "permanent-redirect",
        StatusCode::MOVED_PERMANENTLY,
        300..=308,
    );

    if temporary.is_some() && permanent.is_some() {
        reader.warn("permanent-redirect", "temporal-redirect takes precedence");
    }
    temporary.or(permanent)
}

/// Reads the URL in the annotation `name`, and the status in `name-code`.
fn read_redirect_annotation(
    reader: &mut Reader<'_>,
    name: &str,
    default: StatusCode,
    codes: RangeInclusive<u16>,
) -> Option<(Target, StatusCode)> {
    let url = reader.parse(name, |url| match is_absolute_url(url) {
        true => Ok(Target::parse_without_query(url)?),
        false => Err(AnnotationError::RelativeUrl(url.to_owned())),
    })?;

    let status = reader.parse(&format!("{name}-code"), |text| {
        let status = text.parse::<StatusCode>().ok();
        let status = status.filter(|status| codes.contains(&status.as_u16()));
        status.ok_or_else(|| AnnotationError::InvalidRedirectStatus {
            text: text.to_owned(),
            max: *codes.end(),
        })
    });
    Some((url, status.unwrap_or(default)))
}

/// The URL to which requests for `/` are redirected.
pub(super) fn read_app_root(reader: &mut Reader<'_>) -> Option<Target> {
    reader.parse("app-root", |path| {
        if !path.starts_with('/') || path == "/" {
            return Err(AnnotationError::malformed(path, "a path like /app"));
        }
        Ok(Target::parse_without_query(&format!("$scheme://$http_host{path}"))?)
    })
}

pub(super) fn read_stripped_path(annotations: &BTreeMap<String, String>) -> Option<FilterRule> {
    let prefix = annotations.get(STRIP_PATH_ANNOTATION)?;
    Some(FilterRule::StripPath(prefix.trim_end_matches('/').into()))
}

pub(super) fn read_server_aliases(reader: &mut Reader<'_>) -> Vec<String> {
    let text = reader.text("server-alias").unwrap_or("").to_ascii_lowercase();
    let mut aliases = Vec::new();
    for alias in split_list(&text).flat_map(str::split_whitespace) {
        if names::validate_dns_subdomain(alias.strip_prefix("*.").unwrap_or(alias)).is_empty() {
            aliases.push(alias.to_owned());
        } else {
            reader.warn_entry("server-alias", &format!("{alias:?} is not a host name"));
        }
    }

    aliases.sort();
    aliases.dedup();
    aliases
}

pub(super) fn read_request_headers(reader: &mut Reader<'_>) -> Vec<(HeaderName, Template)> {
    let prefix = HeaderName::from_static("x-forwarded-prefix");
    let headers = [("x-forwarded-prefix", prefix), ("upstream-vhost", HOST)].into_iter();
    headers
        .filter_map(|(name, header)| Some((header, reader.parse(name, Template::parse)?)))
        .collect()
}

pub(super) fn read_response_rewrite(reader: &mut Reader<'_>) -> Option<ResponseRewrite> {
    let mut read_cookie = |name| reader.parse(name, parse_cookie_replacement).flatten();
    let cookie_domain = read_cookie("proxy-cookie-domain");
    let cookie_path = read_cookie("proxy-cookie-path");

    let to = reader.unread.get("proxy-redirect-to").copied().filter(|to| !to.is_empty());
    let location = reader.parse("proxy-redirect-from", |from| match (from, to) {
        // `default` replaces the name of nginx's own upstream block, which no backend here can know.
        ("off" | "default", _) | (_, Some("off")) => Ok(None),
        _ if from.starts_with('~') => Err(AnnotationError::UnsupportedRegex),
        (_, Some(to)) => Ok(Some((Template::parse(from)?, Template::parse(to)?))),
        (_, None) => Err(AnnotationError::Requires("proxy-redirect-to")),
    });
    let location = location.flatten();
    if location.is_some() {
        reader.unread.remove("proxy-redirect-to");
    }

    let is_used = location.is_some() || cookie_domain.is_some() || cookie_path.is_some();
    is_used.then_some(ResponseRewrite { location, cookie_domain, cookie_path })
}

fn parse_cookie_replacement(text: &str) -> Result<Option<(String, String)>, AnnotationError> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        ["off"] => Ok(None),
        [from, to] if !text.contains(['~', '$', '"']) => {
            Ok(Some((parse_cookie_attribute(from)?, parse_cookie_attribute(to)?)))
        }
        _ => Err(AnnotationError::InvalidCookieReplacement),
    }
}

pub(super) fn read_cors(reader: &mut Reader<'_>) -> Option<Cors> {
    if !reader.flag("enable-cors") {
        return None;
    }

    let mut origins = Vec::new();
    for origin in split_list(reader.text("cors-allow-origin").unwrap_or("*")) {
        match OriginPattern::parse(origin) {
            Ok(origin) => origins.push(origin),
            Err(problem) => reader.warn_entry("cors-allow-origin", &problem.to_string()),
        }
    }

    let methods = reader.parse("cors-allow-methods", cors::parse_list);
    let headers = reader.parse("cors-allow-headers", cors::parse_list);
    Some(Cors {
        dialect: CorsDialect::Nginx,
        origins: origins.into(),
        methods: methods.or(Some(HeaderValue::from_static(CORS_METHODS))),
        headers: headers.or(Some(HeaderValue::from_static(CORS_HEADERS))),
        exposed_headers: reader.parse("cors-expose-headers", cors::parse_list),
        credentials: reader.parse("cors-allow-credentials", parse_bool).unwrap_or(true),
        max_age_seconds: reader.parse("cors-max-age", parse_number).unwrap_or(CORS_MAX_AGE_SECONDS),
    })
}
