//! The end of the filter chain for requests to an [`HttpService`](crate::interfaces::service::HttpService).
//!
//! These paths need no RBAC rule of their own, because a service shows callers only the data of objects
//! that they may read.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt;

use super::Peer;
use super::identity::{ANONYMOUS, is_open, presented_credential};
use crate::api::body::{self, Body, Reply};
use crate::api::changes::ImageWrite;
use crate::api::state::Api;
use crate::api::state::service_routes;
use crate::api::state::services::{MountedService, Services};
use crate::client::User;
use crate::interfaces::service::{Caller, Parameters, ServiceRequest};
use crate::interfaces::session::Credential;
use crate::object::status::{Result, Status};
use crate::stdx::budget::Tenant;
use crate::stdx::limits::REQUEST_TIMEOUT;

const ANONYMOUS_BODY_BYTES_MAX: usize = 16 * 1024;
/// A parsed parameter takes forty times the memory of the shortest one.
const PARAMETERS_MAX: usize = 10_000;
/// A stream ends after this time, so that its client must authenticate again.
const STREAM_LIFETIME: Duration = Duration::from_secs(30 * 60);
const FORM: &[u8] = b"application/x-www-form-urlencoded";

/// The service that a request addresses, and the path below its prefix.
#[derive(Clone, Copy)]
pub(super) struct ServiceRoute<'a> {
    services: &'a Services,
    mounted: &'a MountedService,
    path: &'a str,
}

impl<'a> ServiceRoute<'a> {
    pub(super) fn find(api: &'a Api, path: &'a str) -> Option<Self> {
        let services = api.services.get()?;
        let at = |mounted: &'a MountedService| {
            Some(Self { services, mounted, path: mounted.relative_path(path)? })
        };
        services.mounted.iter().find_map(at)
    }

    pub(super) fn is_long_running(self) -> bool {
        self.mounted.service.is_long_running(self.path)
    }

    /// Serves an authenticated or anonymous request, within the service's limits.
    pub(super) async fn serve(
        self,
        api: &Api,
        peer: &Peer,
        (user, credential): (User, Credential),
        mut parts: Parts,
        body: Body,
    ) -> Result<Reply> {
        let is_anonymous = user.name == ANONYMOUS;
        let is_long_running = self.is_long_running();
        if is_anonymous && !self.mounted.service.is_public(self.path) {
            return Err(Status::unauthorized());
        }

        if !service_routes::is_listed(self.mounted.service.prefix(), self.path) {
            return self.mounted.service.unknown_path(self.path);
        }

        let tenant = Tenant::caller(&user.name, &user.groups);
        let (permit, body) = if is_anonymous {
            // Clients can share an address, so one that sends its body slowly must not hold a permit.
            let bytes_max = self.mounted.service.anonymous_body_bytes_max(self.path);
            let bytes_max = bytes_max.unwrap_or(ANONYMOUS_BODY_BYTES_MAX);
            let is_large = expected_length(&parts, &body, bytes_max) > ANONYMOUS_BODY_BYTES_MAX;
            let _large = is_large.then(|| self.mounted.admit_large_anonymous_body()).transpose()?;
            let body = with_timeout(body::read(body, bytes_max)).await?;
            (self.mounted.take_anonymous_permit(peer.address, is_long_running)?, body)
        } else {
            let bytes_max = self.mounted.service.body_bytes_max(self.path);
            let body_bytes = expected_length(&parts, &body, bytes_max);
            let permit = self.mounted.take_permit(&user, is_long_running, body_bytes)?;
            (permit, with_timeout(body::read(body, bytes_max)).await?)
        };

        if let Some(Ok(host)) = parts.uri.authority().map(|it| HeaderValue::from_str(it.as_str())) {
            parts.headers.insert(header::HOST, host);
        }
        let request = ServiceRequest {
            parameters: parse_parameters(&parts, &body)?,
            method: parts.method,
            path: self.path.to_owned(),
            headers: parts.headers,
            credential,
            source: peer.address,
            body,
            caller: Caller { user: Arc::new(user), access: self.services.access.clone() },
        };

        let history = api.change_history.get();
        let image_write =
            history.and_then(|it| ImageWrite::of(it, self.mounted.service.prefix(), &request));
        let mut reply = with_timeout(self.mounted.service.handle(request)).await?;
        if let Some(write) = image_write {
            reply = write.record_outcome(reply);
        }

        let no_sniffing = HeaderValue::from_static("nosniff");
        reply.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, no_sniffing);
        if is_anonymous && !is_long_running {
            return Ok(reply);
        }
        if !is_long_running {
            return self.mounted.charge_until_sent(&tenant, reply).await;
        }

        let stop = api.tasks.stop_token();
        let end = async move {
            let _permit = permit;
            stop.run_until_cancelled(tokio::time::sleep(STREAM_LIFETIME)).await;
        };
        Ok(reply.map(|body| body::stream(body.into_data_stream().take_until(end))))
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, work).await;
    result.unwrap_or_else(|_| Err(super::timeout_error()))
}

/// Returns how many bytes of a request's body may be read.
fn expected_length(parts: &Parts, body: &Body, bytes_max: usize) -> usize {
    if body.is_end_stream() {
        return 0;
    }

    let declared = parts.headers.get(header::CONTENT_LENGTH);
    let declared = declared.and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    declared.map_or(bytes_max, |length| length.min(bytes_max))
}

fn parse_parameters(parts: &Parts, body: &[u8]) -> Result<Parameters> {
    let query = parts.uri.query().unwrap_or("");
    let text = match parts.headers.get(header::CONTENT_TYPE) {
        Some(content_type) if content_type.as_bytes().starts_with(FORM) => {
            format!("{}&{query}", String::from_utf8_lossy(body))
        }
        _ => query.to_owned(),
    };

    if text.matches('&').count() > PARAMETERS_MAX {
        let message = format!("the request has more than {PARAMETERS_MAX} parameters");
        return Err(Status::bad_request(message));
    }

    Ok(Parameters::parse(&text))
}

/// Sends a browser that opens the root path to the dashboard.
pub(super) fn redirect_to_dashboard(api: &Api, parts: &Parts) -> Option<Reply> {
    if parts.uri.path() != "/" || parts.method != Method::GET || api.sessions().is_none() {
        return None;
    }
    parts.headers.get(header::ACCEPT).filter(|it| it.as_bytes().starts_with(b"text/html"))?;
    let mut reply = body::reply(StatusCode::FOUND, "text/plain; charset=utf-8", "");
    reply.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/ui/"));
    Some(reply)
}

/// Returns whether browsers must give the response an origin of its own. A namespace's administrator can open
/// `pods/proxy` to anonymous users, and that pod's scripts would otherwise run in the dashboard's origin.
pub(super) fn needs_sandbox(peer: &Peer, request: &Request<Body>) -> bool {
    peer.certificates.is_empty()
        && presented_credential(peer, request.headers()).bearer.is_none()
        && !is_open(request.uri().path())
}
