//! Redirects: to HTTPS, Gateway API's RequestRedirect, and to URLs with nginx variables.

use bytes::Bytes;
use http::header::LOCATION;
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};

use super::error::FilterError;
use super::rewrite::{self, PathModifier, Target};
use super::{RequestInfo, empty_response, error_response};
use crate::ingress::table::PathMatch;

pub(super) fn redirect_response(status: StatusCode, url: &str) -> Response<Bytes> {
    let Ok(location) = HeaderValue::try_from(rewrite::encode_url(url)) else {
        return error_response(StatusCode::BAD_REQUEST);
    };
    let mut response = empty_response(status);
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Omits the port if it is `None` or the scheme's default.
pub(super) fn format_url(https: bool, host: &str, port: Option<u16>, target: &str) -> String {
    let (scheme, default_port) = if https { ("https", 443) } else { ("http", 80) };
    match port.filter(|port| *port != default_port) {
        Some(port) => format!("{scheme}://{host}:{port}{target}"),
        None => format!("{scheme}://{host}{target}"),
    }
}

/// Redirects a request to the same URL with HTTPS. The status 308 makes clients keep the method and body.
pub(crate) fn redirect_to_https(path_and_query: &str, info: &RequestInfo<'_>) -> Response<Bytes> {
    let url = format_url(true, info.host, Some(info.https_port), path_and_query);
    redirect_response(StatusCode::PERMANENT_REDIRECT, &url)
}

/// Redirects to the request's URL with some parts replaced.
#[derive(Clone, Debug)]
pub(crate) struct Redirect {
    https: Option<bool>,
    hostname: Option<String>,
    port: Option<u16>,
    path: Option<PathModifier>,
    status: StatusCode,
}

impl Redirect {
    /// Without `port`, the port is the default of `scheme` if that is set, and otherwise the listener's.
    pub(crate) fn new(
        scheme: Option<&str>,
        hostname: Option<&str>,
        port: Option<u16>,
        path: Option<PathModifier>,
        status: u16,
    ) -> Result<Self, FilterError> {
        if let Some(scheme) = scheme.filter(|scheme| !matches!(*scheme, "http" | "https")) {
            return Err(FilterError::InvalidRedirectScheme(scheme.to_owned()));
        }
        hostname.map(rewrite::check_hostname).transpose()?;

        let known = StatusCode::from_u16(status).ok();
        let status = known
            .filter(|_| matches!(status, 301..=303 | 307 | 308))
            .ok_or(FilterError::InvalidRedirectStatus(status))?;

        let https = scheme.map(|scheme| scheme == "https");
        Ok(Self { https, hostname: hostname.map(str::to_owned), port, path, status })
    }

    pub(super) fn respond(&self, request: &Parts, info: &RequestInfo<'_>) -> Response<Bytes> {
        // A trusted proxy that ends TLS sends HTTPS requests to port 80, which is not the client's port.
        let keeps_port = self.https.is_none() && !(info.https && info.port == 80);
        let url = format_url(
            self.https.unwrap_or(info.https),
            self.hostname.as_deref().unwrap_or(info.host),
            self.port.or(keeps_port.then_some(info.port)),
            &rewrite::modified_target(self.path.as_ref(), &request.uri),
        );
        redirect_response(self.status, &url)
    }
}

/// Redirects to a URL with variables.
#[derive(Debug)]
pub(crate) struct TemplateRedirect {
    pub(super) path: PathMatch,
    pub(super) url: Target,
    pub(super) status: StatusCode,
}

impl TemplateRedirect {
    pub(super) fn respond(&self, request: &Parts, info: &RequestInfo<'_>) -> Response<Bytes> {
        let captures = rewrite::capture(&self.path, &request.uri);
        match self.url.expand(request, info, &captures) {
            Ok(url) => redirect_response(self.status, &url),
            Err(error) => error_response(error.into()),
        }
    }
}
