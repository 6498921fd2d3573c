//! Handles one request: checks it, finds its route, runs the filters and forwards it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::header::SERVER;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Response, StatusCode, Uri};
use http_body::Body;

use super::backend::{self, BackendBody, BackendRequest, Destination};
use super::client_body::ClientBody;
use super::connection::Client;
use super::failure::Failure;
use super::forwarded::Forwarded;
use super::request_body::RequestBody;
use super::response::{self, RequestRecord, ResponseBody};
use super::tls_policy::required_tls;
use super::tunnel::Tunnel;
use super::written_target::WrittenTarget;
use super::{headers, path, target};
use crate::ingress::filters::{self, Exchange, Filters, HttpsRedirect, RequestInfo};
use crate::ingress::table::{Action, Backend, Route, RouteRequest};

/// The maximum length of the path and query. A longer one gets a 414.
const URI_BYTES_MAX: usize = 16 * 1024;

/// Why a request is answered without a backend.
enum LocalAnswer {
    Failure(Failure),
    /// From a filter, or from a route with a fixed response.
    Response(Box<Response<Bytes>>),
}

impl From<Failure> for LocalAnswer {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

impl From<Response<Bytes>> for LocalAnswer {
    fn from(response: Response<Bytes>) -> Self {
        Self::Response(Box::new(response))
    }
}

pub(super) async fn handle(
    client: Arc<Client>,
    mut request: Parts,
    body: ClientBody,
) -> Result<Response<ResponseBody>, Infallible> {
    let unmasked = client.masked_targets.take_next();
    if let Some(original) = &unmasked {
        // Without a path, the request is refused below.
        request.uri =
            target::to_path_and_query(original).map_or_else(|| Uri::from_static("*"), Uri::from);
    }

    let mut record = RequestRecord::new(client.clone(), &request);
    let is_grpc = headers::is_grpc(&request);
    let (mut head, body) = match respond(&client, &mut request, unmasked, body, &mut record).await {
        Ok(response) => {
            record.status = Some(response.status());
            response.into_parts()
        }
        Err(answer) => {
            let response = match answer {
                LocalAnswer::Response(response) => *response,
                LocalAnswer::Failure(failure) => {
                    record.failure = Some(failure);
                    response::for_failure(failure, request.version)
                }
            };
            record.status = Some(response.status());
            let is_head = request.method == Method::HEAD;
            response::adapt_local(response, is_grpc, is_head)
                .map(BackendBody::Complete)
                .into_parts()
        }
    };

    let responder = record.endpoint.filter(|_| record.failure.is_none());
    for exchange in [&record.route_exchange, &record.backend_exchange].into_iter().flatten() {
        exchange.on_response(head.status, &mut head.headers, responder);
    }
    head.headers.entry(SERVER).or_insert(const { HeaderValue::from_static("clusterd") });

    record.set_waiting(false);
    let body = match body {
        BackendBody::Http1(stream) if head.status == StatusCode::SWITCHING_PROTOCOLS => {
            let (backend, from_backend, idle_timeout) = stream.into_tunnel();
            *client.tunnel.lock() =
                Some(Box::new(Tunnel { backend, from_backend, idle_timeout, record }));
            ResponseBody::new(BackendBody::Complete(Bytes::new()), None)
        }
        body => ResponseBody::new(body, Some(record)),
    };
    Ok(Response::from_parts(head, body))
}

async fn respond(
    client: &Client,
    request: &mut Parts,
    unmasked: Option<Bytes>,
    body: ClientBody,
    record: &mut RequestRecord,
) -> Result<Response<BackendBody>, LocalAnswer> {
    let mut written = check_and_normalize(client, request, unmasked)?;
    let authority = headers::resolve_authority(request, client.local_ip)?;
    let host = headers::host_name(&authority)?;
    let upgrade = headers::remove_hop_by_hop(request).filter(|_| body.is_end_stream());

    let trusted_proxies = &client.state.options.ingress_trusted_proxies;
    let forwarded = Forwarded::take_from(
        &mut request.headers,
        &client.peer,
        client.listener.scheme,
        trusted_proxies,
    );
    record.set_origin(&forwarded);

    let info = RequestInfo {
        client: forwarded.address,
        https: forwarded.is_https,
        host: &host,
        port: client.listener.port,
        https_port: client.state.options.ingress_https_port,
    };
    let (route, canary) = find_route(client, request, &mut written, &info, record)?;

    let mut forwarded = Some(&forwarded);
    if route.filters.has_rules() {
        let run = run_filters(client, &route.filters, request, &info, forwarded.take());
        record.route_exchange = Some(Box::pin(run).await?);
    }

    let exchange = record.route_exchange.as_mut();
    let canary = canary.filter(|canary| {
        has_ready_endpoint(canary) && canary.filters.selects_canary(&request.headers, exchange)
    });
    if let Some(canary) = &canary {
        record.route = Some(canary.clone());
    }

    let target = canary.as_ref().unwrap_or(&route);
    if let Action::Respond { status, body } = &target.action {
        return Err(response::plain_text(*status, body.clone()).into());
    }

    let chosen = target.choose_backend().ok_or(Failure::InvalidBackend)?;
    if let Some(filters) = chosen.filters.as_ref().filter(|filters| filters.has_rules()) {
        let run = run_filters(client, filters, request, &info, forwarded.take());
        record.backend_exchange = Some(Box::pin(run).await?);
    }

    let backend = chosen.backend.as_ref().ok_or(Failure::InvalidBackend)?;
    // Gateway API treats a missing Service as an invalid reference, and ingress-nginx as one without pods.
    if route.source.kind != "Ingress" && !backend.endpoints().service_exists {
        return Err(Failure::InvalidBackend.into());
    }

    let tls = required_tls(&client.state.router, target, backend)?;
    let settings = &route.filters.settings;
    let body = RequestBody::new(body, settings.body_bytes_max).await?;
    let preferred = preferred_endpoint(record.route_exchange.as_ref(), backend);
    let destination = Destination::Service { backend, preferred, tls: tls.as_deref() };

    // A filter that has rewritten the target decides what the backend gets.
    let written = written.filter(|it| request.uri.path_and_query() == Some(&it.normalized));
    let target = written.as_ref().map(|written| &written.original[..]);
    let mut request = BackendRequest { head: request, target, forwarded, upgrade, body };
    let pool = &client.state.pool;
    let endpoint = &mut record.endpoint;
    Ok(backend::forward(pool, &mut request, destination, settings, endpoint).await?)
}

/// Refuses a malformed request and normalizes its URI. Returns the target as it was written, if that differs.
fn check_and_normalize(
    client: &Client,
    request: &mut Parts,
    unmasked: Option<Bytes>,
) -> Result<Option<Box<WrittenTarget>>, Failure> {
    let is_ambiguous = client.has_ambiguous_length.load(Ordering::Relaxed);
    headers::check_transfer_coding(&request.headers, is_ambiguous)?;

    if request.method == Method::CONNECT {
        return Err(Failure::ConnectMethod);
    }
    if request.uri.path_and_query().is_some_and(|target| target.as_str().len() > URI_BYTES_MAX) {
        return Err(Failure::UriTooLong);
    }

    let path = path::normalize(request.uri.path())?;
    if path.is_none() && unmasked.is_none() {
        return Ok(None);
    }

    let mut text = path.unwrap_or_else(|| request.uri.path().to_owned());
    if let Some(query) = request.uri.query() {
        text.extend(["?", query]);
    }
    let normalized = PathAndQuery::try_from(text).map_err(|_| Failure::UriTooLong)?;

    let mut uri = std::mem::take(&mut request.uri).into_parts();
    let parsed = uri.path_and_query.replace(normalized.clone());
    request.uri = Uri::from_parts(uri).map_err(|_| Failure::BadRequest("the URI is invalid"))?;

    Ok(parsed.map(|parsed| {
        let original =
            unmasked.unwrap_or_else(|| Bytes::copy_from_slice(parsed.as_str().as_bytes()));
        Box::new(WrittenTarget { original, parsed, normalized })
    }))
}

/// Returns the request's route and that route's canary, or redirects the request to HTTPS. Clears
/// `written` if the backend must get the normalized target.
fn find_route(
    client: &Client,
    request: &Parts,
    written: &mut Option<Box<WrittenTarget>>,
    info: &RequestInfo<'_>,
    record: &mut RequestRecord,
) -> Result<(Arc<Route>, Option<Arc<Route>>), LocalAnswer> {
    let table = client.state.router.table();
    let wanted = RouteRequest {
        listener: table.listener(client.local_ip, client.listener),
        host: info.host,
        path: request.uri.path(),
        query: request.uri.query(),
        method: &request.method,
        headers: &request.headers,
    };
    let found = table.find(&wanted).ok_or(Failure::NoRoute)?;
    record.route = Some(found.route.clone());

    let redirects = !info.https
        && match found.route.filters.settings.https_redirect {
            HttpsRedirect::Never => false,
            HttpsRedirect::IfCertificate => table.has_tls_host(info.host, found.route),
            HttpsRedirect::Always => true,
        };
    if redirects {
        let target = written.as_ref().map(|it| &it.parsed).or(request.uri.path_and_query());
        let target = target.map_or("/", PathAndQuery::as_str);
        return Err(filters::redirect_to_https(target, info).into());
    }

    written.take_if(|written| !written.is_safe_for(found.route, &table, &wanted));
    Ok((found.route.clone(), found.canary.cloned()))
}

/// Filters see the forwarded headers, so those are inserted first if `forwarded` is still pending.
async fn run_filters(
    client: &Client,
    filters: &Filters,
    request: &mut Parts,
    info: &RequestInfo<'_>,
    forwarded: Option<&Forwarded<'_>>,
) -> Result<Exchange, Response<Bytes>> {
    if let Some(forwarded) = forwarded {
        forwarded.insert_into(&mut request.headers);
    }
    filters.on_request(&client.state.filters, request, info).await
}

fn has_ready_endpoint(route: &Route) -> bool {
    let Action::Forward(backends) = &route.action else { return false };
    let mut backends = backends.iter().filter_map(|weighted| weighted.backend.as_ref());
    backends.any(|backend| !backend.endpoints().addresses.is_empty())
}

fn preferred_endpoint(exchange: Option<&Exchange>, backend: &Backend) -> Option<SocketAddr> {
    let exchange = exchange?;
    let endpoints = backend.endpoints();
    endpoints.addresses.get(exchange.preferred_endpoint(&endpoints.addresses)?).copied()
}
