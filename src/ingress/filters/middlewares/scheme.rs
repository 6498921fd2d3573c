//! The middleware redirectScheme.
//!
//! Traefik believes X-Forwarded-Proto, which an earlier Middleware can set. Release 0.2.0 did not, and an
//! upgrade drops no redirect to HTTPS. So the header ends that redirect only for a strict Middleware.

use bytes::Bytes;
use http::Response;
use http::header::HOST;
use http::request::Parts;
use http::uri::Authority;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use super::messages::is_secure_scheme;
use super::urls::redirect;
use crate::ingress::filters::RequestInfo;
use crate::ingress::filters::redirect::format_url;
use crate::ingress::filters::variables::path_and_query;
use crate::object::Value;

#[derive(Default, Deserialize)]
#[serde(default)]
struct SchemeSpec {
    scheme: String,
    port: Option<IntOrString>,
    permanent: bool,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Debug)]
pub(crate) struct SchemeRedirect {
    https: bool,
    /// Whether a request without TLS is redirected whatever its headers say.
    pub(super) needs_real_tls: bool,
    port: Option<u16>,
    is_permanent: bool,
}

impl SchemeRedirect {
    pub(super) fn parse(settings: &Value, is_strict: bool) -> Result<Self, MiddlewareError> {
        let spec = SchemeSpec::deserialize(settings)?;
        refuse_other_fields(&spec.other, &[])?;
        if !matches!(spec.scheme.as_str(), "http" | "https") {
            return Err(MiddlewareError::invalid("scheme", "is not http or https"));
        }

        let port = match &spec.port {
            Some(IntOrString::Int(number)) => Some(u16::try_from(*number).ok()),
            Some(IntOrString::String(text)) if !text.is_empty() => Some(text.parse().ok()),
            _ => None,
        };
        let port = port.map(|it| it.ok_or_else(|| MiddlewareError::invalid("port", "is invalid")));

        let https = spec.scheme == "https";
        let needs_real_tls = https && !is_strict;
        Ok(Self { https, needs_real_tls, port: port.transpose()?, is_permanent: spec.permanent })
    }

    pub(super) fn apply(
        &self,
        request: &Parts,
        info: &RequestInfo<'_>,
    ) -> Result<(), Response<Bytes>> {
        let claimed = request.headers.get("x-forwarded-proto").and_then(is_secure_scheme);
        let lacks_tls = self.needs_real_tls && !info.https;
        let has_scheme = claimed.unwrap_or(info.https) == self.https && !lacks_tls;

        let host = request.headers.get(HOST);
        let authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let default_port = if self.https { 443 } else { 80 };
        let used_port = authority.as_ref().and_then(Authority::port_u16).unwrap_or(default_port);

        // Unless a port is named, the default one will do as well as the ingress's own.
        let port = self.port.or(self.https.then_some(info.https_port));
        let has_port = Some(used_port) == port || used_port == self.port.unwrap_or(default_port);
        if has_scheme && has_port {
            return Ok(());
        }

        let host = authority.as_ref().map_or(info.host, Authority::host);
        let url = format_url(self.https, host, port, path_and_query(&request.uri));
        Err(redirect(request, &url, self.is_permanent))
    }
}
