//! Handles one request: checks it, finds its route, runs the filters and forwards it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::header::{HOST, SERVER};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use http_body::Body;

use super::backend::{self, BackendBody, BackendRequest, Destination};
use super::client_body::ClientBody;
use super::connection::Client;
use super::displaced::Displaced;
use super::failure::Failure;
use super::forwarded::Forwarded;
use super::redirect_loop::{self, Asked};
use super::request_body::RequestBody;
use super::response::{self, RequestRecord, ResponseBody};
use super::site::SiteRequest;
use super::tls_policy::required_tls;
use super::tunnel::Tunnel;
use super::written_target::WrittenTarget;
use super::{headers, path, target};
use crate::ingress::filters::{self, Exchange, Filters, RequestInfo};
use crate::ingress::table::{
    Action, Backend, Effort, NeedsEffort, Origin, Route, RouteRequest, WeightedBackend,
};
use crate::interfaces::session::PUBLISHED_HEADER;
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::tasks::blocking::run_in_place;

/// The maximum length of the path and query. A longer one gets a 414.
const URI_BYTES_MAX: usize = 16 * 1024;

/// The threads for searches that are too long for an async one. No namespace gets both.
static LONG_SEARCHES: LazyLock<Turns> = LazyLock::new(|| Turns::new(2));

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

/// What selects the route of a request.
struct Lookup<'a> {
    client: &'a Client,
    request: &'a Parts,
    info: &'a RequestInfo<'a>,
    forwarded: &'a Forwarded<'a>,
    upgrade: Option<&'a HeaderValue>,
}

/// What the table has for a request.
struct Found {
    route: Arc<Route>,
    canary: Option<Arc<Route>>,
    displaced: Option<Box<Displaced>>,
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
    let mut exchanges = [&record.route_exchange, &record.backend_exchange];
    if record.route.as_ref().is_some_and(|route| route.traefik.is_some()) {
        // In Traefik, a route's Middlewares enclose those of its Service.
        exchanges.reverse();
    }
    for exchange in exchanges.into_iter().flatten() {
        exchange.on_response(head.status, &mut head.headers, responder);
    }
    head.headers.entry(SERVER).or_insert(const { HeaderValue::from_static("clusterd") });
    let gzip = record.site.and_then(|site| site.prepare_response(&mut head, responder.is_some()));

    record.set_waiting(false);
    let body = match body {
        BackendBody::Http1(stream) if head.status == StatusCode::SWITCHING_PROTOCOLS => {
            let (backend, from_backend, idle_timeout) = stream.into_tunnel();
            *client.tunnel.lock() =
                Some(Box::new(Tunnel { backend, from_backend, idle_timeout, record }));
            ResponseBody::new(BackendBody::Complete(Bytes::new()), None)
        }
        body => ResponseBody::new(body, Some(record)).compressed_by(gzip),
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

    let forwarded = take_forwarded(client, request);
    record.set_origin(&forwarded);

    let info = RequestInfo {
        client: forwarded.address,
        https: forwarded.is_https,
        host: &host,
        port: client.listener.port,
        https_port: client.state.options.ingress_https_port,
    };
    let lookup =
        Lookup { client, request, info: &info, forwarded: &forwarded, upgrade: upgrade.as_ref() };
    let Found { route, canary, displaced } = find_route(lookup, &mut written, record).await?;

    // A backend may rightly redirect an unusual spelling to the normalized target.
    let asked_target = if written.is_none() { request.uri.path_and_query().cloned() } else { None };

    let mut pending = Some(&forwarded);
    if route.filters.has_rules() {
        let run = run_filters(client, &route.filters, request, &info, pending.take());
        record.route_exchange = Some(Box::pin(run).await?);
    }
    if let Some(displaced) = displaced {
        Box::pin(displaced.check(&client.state.filters, request, &info, &forwarded)).await?;
    }

    let target = canary.as_ref().filter(|it| takes_canary(it, request, record)).unwrap_or(&route);
    if let Action::Respond { status, body } = &target.action {
        return Err(response::plain_text(*status, body.clone()).into());
    }

    let chosen = target.choose_backend().ok_or(Failure::InvalidBackend)?;
    if let Some(filters) = chosen.filters.as_ref().filter(|filters| filters.has_rules()) {
        let run = run_filters(client, filters, request, &info, pending.take());
        record.backend_exchange = Some(Box::pin(run).await?);
    }

    let backend = usable_backend(&route, chosen).ok_or(Failure::InvalidBackend)?;
    mark_if_for_dashboard(backend, request);
    let tls = required_tls(&client.state.router, target, backend)?;
    let of_backend = chosen.filters.as_ref().map(|it| route.filters.settings.with(&it.settings));
    let settings = of_backend.as_ref().unwrap_or(&route.filters.settings);
    let body = RequestBody::new(body, settings.body_bytes_max).await?;
    let preferred = preferred_endpoint(record, backend);
    let destination = Destination::Service { backend, preferred, tls: tls.as_deref() };

    // A filter that has rewritten the target decides what the backend gets.
    let written = written.filter(|it| request.uri.path_and_query() == Some(&it.normalized));
    let target = written.as_ref().map(|written| &written.original[..]);
    let mut request = BackendRequest { head: request, target, forwarded: pending, upgrade, body };
    let pool = &client.state.pool;
    let endpoint = &mut record.endpoint;
    let response = backend::forward(pool, &mut request, destination, settings, endpoint).await?;

    if response.status().is_redirection()
        && let Some(asked_target) = &asked_target
    {
        let asked = Asked {
            method: &request.head.method,
            is_https: info.https,
            authority: authority.to_str().unwrap_or_default(),
            target: asked_target.as_str(),
            insists_on_https: client.state.router.table().redirects_to_https(&host, &route),
        };
        record.is_redirect_loop =
            redirect_loop::leads_back(&asked, response.status(), response.headers());
    }
    Ok(response)
}

/// Tells the masters that a request has come through the published dashboard's name.
fn mark_if_for_dashboard(backend: &Backend, request: &mut Parts) {
    if backend.is_dashboard() {
        request.headers.insert(PUBLISHED_HEADER, HeaderValue::from_static("true"));
    }
}

/// Takes the forwarding headers out of a request. Only those of a trusted proxy are believed.
fn take_forwarded<'a>(client: &'a Client, request: &mut Parts) -> Forwarded<'a> {
    let trusted = &client.state.options.ingress_trusted_proxies;
    Forwarded::take_from(&mut request.headers, &client.peer, client.listener.scheme, trusted)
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
async fn find_route(
    lookup: Lookup<'_>,
    written: &mut Option<Box<WrittenTarget>>,
    record: &mut RequestRecord,
) -> Result<Found, LocalAnswer> {
    let tenant = match search(&lookup, Effort::Quick, written, record) {
        Ok(outcome) => return outcome,
        Err(NeedsEffort(namespace)) => Tenant::Namespace(namespace),
    };

    let _turn = Box::pin(LONG_SEARCHES.acquire(&tenant)).await;
    let outcome = run_in_place(|| search(&lookup, Effort::Full, written, record));
    outcome.map_err(|_| Failure::UriTooLong)?
}

fn search(
    lookup: &Lookup<'_>,
    effort: Effort,
    written: &mut Option<Box<WrittenTarget>>,
    record: &mut RequestRecord,
) -> Result<Result<Found, LocalAnswer>, NeedsEffort> {
    let Lookup { client, request, info, forwarded, upgrade } = *lookup;
    let proxy_header = |name: &HeaderName| match name.as_str() {
        "connection" => upgrade.map(|_| b"Upgrade".to_vec()),
        "upgrade" => upgrade.map(|protocol| protocol.as_bytes().to_vec()),
        name => forwarded.header(name, request.headers.get(HOST)),
    };

    let table = client.state.router.table();
    let wanted = RouteRequest {
        listener: table.listener(client.local_ip, client.listener),
        host: info.host,
        path: request.uri.path(),
        query: request.uri.query(),
        method: &request.method,
        headers: &request.headers,
        origin: Origin {
            client: Some(info.client),
            is_https: info.https,
            proxy_header: Some(&proxy_header),
        },
    };
    let Some(found) = table.search(&wanted, effort)? else {
        return Ok(Err(Failure::NoRoute.into()));
    };
    record.route = Some(found.route.clone());
    record.site = found.route.filters.settings.site_id.map(|id| SiteRequest::new(id, request));

    // Traefik's HostRegexp sees the dot, so there the request may reach another route, or none.
    if found.route.has_host_pattern()
        && request.headers.get(HOST).is_some_and(headers::has_trailing_dot)
    {
        return Ok(Err(Failure::NoRoute.into()));
    }

    if !info.https && table.redirects_to_https(info.host, found.route) {
        let target = written.as_ref().map(|it| &it.parsed).or(request.uri.path_and_query());
        let target = target.map_or("/", PathAndQuery::as_str);
        return Ok(Err(filters::redirect_to_https(target, info).into()));
    }

    // We read `/a/.` as `/a/`, and Traefik as `/a`, which may have other access controls.
    if written.as_ref().is_some_and(|written| written.ends_in_dot_segment()) {
        let cleaned = RouteRequest { path: wanted.path.trim_end_matches('/'), ..wanted };
        let other = if cleaned.path.is_empty() { None } else { table.search(&cleaned, effort)? };
        if other.into_iter().chain([found]).any(|it| it.route.traefik.is_some()) {
            return Ok(Err(Failure::BadRequest("the path ends in a dot segment").into()));
        }
    }

    written.take_if(|written| !written.is_safe_for(found.route, &table, &wanted, effort));
    let displaced = Displaced::of(&found, &table, request, info);
    Ok(Ok(Found { route: found.route.clone(), canary: found.canary.cloned(), displaced }))
}

/// Decides whether a canary takes the request, and records it as the route if so.
fn takes_canary(canary: &Arc<Route>, request: &Parts, record: &mut RequestRecord) -> bool {
    let takes = has_ready_endpoint(canary)
        && canary.filters.selects_canary(&request.headers, record.route_exchange.as_mut());
    if takes {
        record.route = Some(canary.clone());
    }
    takes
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

/// Gateway API treats a missing Service as an invalid reference, and ingress-nginx as one without pods.
fn usable_backend<'a>(route: &Route, chosen: &'a WeightedBackend) -> Option<&'a Arc<Backend>> {
    chosen
        .backend
        .as_ref()
        .filter(|it| route.source.kind == "Ingress" || it.endpoints().service_exists)
}

fn has_ready_endpoint(route: &Route) -> bool {
    let Action::Forward(backends) = &route.action else { return false };
    let mut backends = backends.iter().filter_map(|weighted| weighted.backend.as_ref());
    backends.any(|backend| !backend.endpoints().addresses.is_empty())
}

fn preferred_endpoint(record: &RequestRecord, backend: &Backend) -> Option<SocketAddr> {
    let mut exchanges = record.backend_exchange.iter().chain(&record.route_exchange);
    exchanges.find_map(|exchange| {
        let endpoints = backend.endpoints();
        endpoints.addresses.get(exchange.preferred_endpoint(&endpoints.addresses)?).copied()
    })
}
