//! The filter chain that every request from the network passes, in this order:
//!
//! 1. request ID, which is also the audit ID, and the `request` tracing span;
//! 2. parsing of method, path and query ([`super::router`]);
//! 3. panic recovery, which logs and returns a 500, and request metrics;
//! 4. authentication ([`identity`]): certificate or token (401 if invalid), else anonymous. The audit
//!    policy applies to this user. The published dashboard's name accepts only sessions;
//! 5. impersonation ([`impersonate`]), which is itself authorized;
//! 6. flow control, which may queue or reject a request, unless it is a stream other than a watch;
//! 7. authorization;
//! 8. a timeout, unless the request is long-running;
//! 9. dispatch to an extension API server or to a handler ([`super::handlers`]).
//!
//! Before step 1, a node's watch may wait for a turn on the CPU.
//! After step 5, a request to monitoring, log search or the dashboard continues in `service`.
//! For a long request of a grantee or a dashboard session, `revocation` repeats steps 4, 5 and 7 for as long
//! as the request lasts.
//!
//! The server's security depends on this order, so the steps are called in sequence in this file.

mod audit;
mod constrained;
pub(crate) mod identity;
pub(crate) mod impersonate;
mod old_client;
pub(super) mod revocation;
mod service;

use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::{HeaderValue, Request, StatusCode, header};
use rustls::pki_types::CertificateDer;
use tracing::{Instrument, Span};

use self::impersonate::Impersonated;
use self::service::ServiceRoute;
use super::audit::{AuditRecord, with_record};
use super::authorize::authorize_and_audit;
use super::body::{self, Body, Reply};
use super::changes::IMPERSONATOR;
pub use super::context::Incoming;
use super::context::{Attributes, RequestContext, request_span};
use super::flow_control::{self, Permit, RejectionDelay, Schema, work};
use super::query::Query;
use super::router::{self, Route};
use super::state::Api;
use super::state::request_metrics;
use super::{dispatch, member_proxy, offload, websocket};
use crate::client::{REVISION, User};
use crate::object::status::{Result, Status};
use crate::stdx::limits::REQUEST_TIMEOUT;

/// The client side of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// The client's certificate chain, leaf first.
    pub certificates: Vec<CertificateDer<'static>>,
}

/// Serves one request.
pub async fn handle(api: Arc<Api>, peer: Arc<Peer>, request: Request<Body>) -> Reply {
    let query = Query::parse(request.uri().query().unwrap_or(""));
    let is_node_watch = query.flag("watch") && Box::pin(identity::is_node(&api, &peer)).await;
    let flow_control = is_node_watch.then(|| api.flow_control.clone());

    // Boxed when it starts, so that a watch that waits for its turn needs little memory.
    let serving = std::pin::pin!(async move { Box::pin(serve(api, peer, request, query)).await });
    match flow_control {
        Some(flow_control) => flow_control.start_node_watch(serving).await,
        None => serving.await,
    }
}

async fn serve(api: Arc<Api>, peer: Arc<Peer>, request: Request<Body>, query: Query) -> Reply {
    let id = audit::audit_id(request.headers());
    let uri = request.uri().clone();
    let named = query.selected_name();
    let path = uri.path();
    let route = router::route(request.method(), path, query.flag("watch"), named.as_deref());
    let route = Arc::new(route);

    let service = ServiceRoute::find(&api, path);
    let long_running =
        service.map_or_else(|| is_long_running(&route, &query), ServiceRoute::is_long_running);
    let record = audit::begin(&api, &peer, &request, &id, &route, long_running);

    let mut flow_schema = None;
    let mut rejection_delay = None;
    let info = RequestInfo {
        query,
        route: route.clone(),
        service,
        long_running,
        record: record.as_deref(),
        flow_schema: &mut flow_schema,
        rejection_delay: &mut rejection_delay,
    };

    let failure_format = body::failure_format(request.headers());
    let needs_sandbox = service.is_none() && service::needs_sandbox(&peer, &request);
    let start = api.clock.monotonic();
    let Route { verb, gvr, subresource, namespace, name, .. } = &*route;
    let span = request_span(&id, verb, gvr.as_ref(), subresource, namespace, name, path);
    let result = {
        let filters = std::pin::pin!(run_filters(&api, &peer, request, info, &id, &span));
        let filters = with_record(record.as_ref(), filters);
        AssertUnwindSafe(filters).catch_unwind().instrument(span.clone()).await
    };

    let mut reply = match result {
        Ok(Ok(reply)) => reply,
        Ok(Err(status)) => body::failure(&status),
        Err(_) => {
            tracing::error!(parent: &span, audit_id = id, verb, path, "request handler panicked");
            if let Some(record) = &record {
                record.record_panic();
            }
            let text = "This request caused apiserver to panic. Look in the logs for details.\n";
            body::reply(StatusCode::INTERNAL_SERVER_ERROR, "text/plain; charset=utf-8", text)
        }
    };

    if let Some(record) = record {
        let is_api_object = audit::responds_with_api_object(&api, &route, long_running);
        record.finish(&mut reply, is_api_object).await;
    }
    body::encode_failure(&mut reply, failure_format);

    let latency = (!long_running).then(|| api.clock.monotonic().saturating_sub(start));
    let known = route.gvr.as_ref().filter(|gvr| api.is_served(gvr));
    let known = known.map(|_| request_metrics::subresource(&api.registry.load(), &route));
    api.request_metrics.count(&route, known, reply.status().as_u16(), latency);
    tracing::trace!(parent: &span, code = reply.status().as_u16(), ?latency, "sending response");

    if let Some(delay) = rejection_delay {
        reply.extensions_mut().insert(delay);
    }
    add_headers(reply.headers_mut(), &api, &id, flow_schema.as_deref(), needs_sandbox);
    reply
}

fn add_headers(
    headers: &mut http::HeaderMap,
    api: &Api,
    id: &str,
    flow_schema: Option<&Schema>,
    needs_sandbox: bool,
) {
    if let Ok(id) = HeaderValue::from_str(id) {
        headers.insert(audit::AUDIT_ID, id);
    }
    if let Some(schema) = flow_schema {
        schema.add_headers(headers);
    }
    if needs_sandbox {
        headers.append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }

    headers.insert(REVISION, HeaderValue::from(api.data.cached().revision()));
    let cache = HeaderValue::from_static("no-cache, private");
    headers.entry(header::CACHE_CONTROL).or_insert(cache);
}

/// The parsed method, path and query, and the audit record.
struct RequestInfo<'a> {
    query: Query,
    route: Arc<Route>,
    service: Option<ServiceRoute<'a>>,
    long_running: bool,
    record: Option<&'a AuditRecord>,
    /// Set once flow control has classified the request.
    flow_schema: &'a mut Option<Arc<Schema>>,
    /// Set if the request is rejected as part of a flood.
    rejection_delay: &'a mut Option<RejectionDelay>,
}

async fn run_filters(
    api: &Arc<Api>,
    peer: &Peer,
    request: Request<Body>,
    info: RequestInfo<'_>,
    id: &str,
    span: &Span,
) -> Result<Reply> {
    let RequestInfo { query, route, service, long_running, record, flow_schema, rejection_delay } =
        info;
    let (mut parts, body) = request.into_parts();
    let identified = effective_user(api, peer, &parts, &route, &query, record).await;
    let EffectiveUser { user, impersonator } = identified.inspect_err(|status| {
        if status.code == 401 {
            *rejection_delay = api.flow_control.unauthenticated_delay();
        }
    })?;
    span.record("user", user.name.as_str());
    if long_running {
        revocation::watch(api, peer, &parts, &route, impersonator.as_ref().unwrap_or(&user.name));
    }

    if let Some(service) = service {
        let credential = identity::presented_credential(peer, &parts.headers);
        let served = service.serve(api, peer, (user, credential), parts, body);
        return Box::pin(IMPERSONATOR.scope(impersonator, served)).await;
    }
    if let Some(reply) = service::redirect_to_dashboard(api, &parts) {
        return Ok(reply);
    }

    identity::strip_credentials(&mut parts.headers);
    let path = parts.uri.path();

    let user = Arc::new(user);
    let limit = request_timeout(&query);
    let mut permit = None;
    if !long_running || route.verb == "watch" {
        let schema = flow_schema.insert(api.flow_control.classify(&user, &route, path)).clone();
        let request = flow_control::RequestInfo {
            schema,
            user: user.clone(),
            route: route.clone(),
            uri: parts.uri.clone(),
        };
        let wait_max = *limit.as_ref().unwrap_or(&REQUEST_TIMEOUT) / 4;
        let seats = estimate_seats(api, &route, &query);
        let admitted = api.flow_control.admit(request, seats, wait_max).await;
        *rejection_delay = admitted.as_ref().err().and_then(|rejected| rejected.delay);
        permit = Some(admitted.map_err(|rejected| rejected.status)?);
    }

    let attributes = request_attributes(user, &route, &query, path);
    authorize_and_audit(api, &attributes).await?;

    let agent = parts.headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok());
    old_client::refuse_old_host(agent.unwrap_or(""), &attributes, peer.address)?;
    old_client::refuse_stack_commands(agent.unwrap_or(""), &attributes, &query)?;
    let context = RequestContext {
        id: id.to_owned(),
        source: peer.address,
        user_agent: agent.unwrap_or("").to_owned(),
        term: None,
    };

    let limit = limit?;
    let route = Route::clone(&route);
    let incoming = Incoming { parts, body, query, route, attributes, context };
    let handler = std::pin::pin!(dispatch::handle(api, incoming));
    let handler = std::pin::pin!(IMPERSONATOR.scope(impersonator, handler));
    let reply = run_handler(handler, permit, (!long_running).then_some(limit)).await;
    Ok(websocket::upgrade_if_accepted(api, reply?))
}

fn request_attributes(user: Arc<User>, route: &Route, query: &Query, path: &str) -> Attributes {
    let reads = matches!(route.verb.as_str(), "get" | "list" | "watch");
    let selector =
        |name| if reads || route.verb == "deletecollection" { query.get(name) } else { "" };

    Attributes {
        user,
        verb: route.verb.clone(),
        gvr: route.gvr.clone(),
        subresource: route.subresource.clone(),
        namespace: route.namespace.clone(),
        name: route.name.clone(),
        path: path.to_owned(),
        field_selector: selector("fieldSelector").to_owned(),
        label_selector: selector("labelSelector").to_owned(),
    }
}

fn estimate_seats(api: &Api, route: &Route, query: &Query) -> u32 {
    let gvr = route.gvr.as_ref().filter(|_| work::reads_collection(route, query));
    let Some(kind) = gvr.and_then(|gvr| api.registry.load().resource(gvr).cloned()) else {
        return 1;
    };
    let (resource, group) = &kind.storage;
    work::collection_seats(&api.data.cached(), (resource, group), &route.namespace, query)
}

/// Runs a request's handler within its timeout and its user's share of the CPU.
async fn run_handler(
    handler: Pin<&mut (dyn Future<Output = Result<Reply>> + Send + '_)>,
    permit: Option<Permit>,
    timeout: Option<Duration>,
) -> Result<Reply> {
    let handler = std::pin::pin!(offload::run(handler));

    let Some(permit) = permit else { return handler.await };
    let reply = match timeout {
        Some(limit) => {
            tokio::time::timeout(limit, permit.run(handler)).await.map_err(|_| timeout_error())?
        }
        None => permit.run(handler).await,
    };
    Ok(permit.finish(reply?))
}

struct EffectiveUser {
    user: User,
    /// The name of the authenticated user, if it is another.
    impersonator: Option<String>,
}

/// Authenticates a request, and applies its impersonation headers.
async fn effective_user(
    api: &Arc<Api>,
    peer: &Peer,
    parts: &http::request::Parts,
    route: &Route,
    query: &Query,
    record: Option<&AuditRecord>,
) -> Result<EffectiveUser> {
    let path = parts.uri.path();
    if api.is_holding_requests() && !identity::is_open(path) && !api.is_released_soon().await {
        return Err(Status::unavailable(
            "this master is still starting; retry, or use another master",
        ));
    }

    let (user, session_user) = match identity::identify_session(api, &parts.headers).await {
        Ok(Some((creator, session_user))) => (Ok(creator), Some(session_user)),
        Ok(None) => (identity::identify(api, peer, &parts.headers, path).await, None),
        Err(status) => (Err(status), None),
    };
    if let Some(record) = record {
        record.record_authentication(user.as_ref().ok());
        record.wait_for_first_event().await?;
    }

    let mut user = user?;
    if session_user.is_none() {
        identity::check_without_session(&parts.headers, path, &user.name)?;
    }

    let authenticated = user.name.clone();
    if let Some(wanted) = session_user.filter(|wanted| *wanted != user) {
        user = impersonate::continue_session(api, user, wanted).await?;
    }
    if let Some(wanted) = impersonate::requested_user(&parts.headers)? {
        if reaches_other_objects(api, route, path) {
            user = impersonate::impersonate(api, user, &parts.headers).await?;
        } else {
            let request = request_attributes(Arc::new(user), route, query, path);
            let allowed = Box::pin(impersonate::for_request(&api.authorizers, &request, wanted));
            let Impersonated { user: impersonated, constraint } = allowed.await?;
            if let Some((record, constraint)) = record.zip(constraint) {
                record.record_impersonation_constraint(constraint);
            }
            user = impersonated;
        }
    }
    if let Some(record) = record {
        record.record_effective_user(&user);
    }

    let impersonator = (authenticated != user.name).then_some(authenticated);
    Ok(EffectiveUser { user, impersonator })
}

/// Whether a request can reach objects that its verb and path do not name, as log search, snapshots and the
/// proxy to a federation member do. A constrained permission for such a path would not constrain anything.
fn reaches_other_objects(api: &Api, route: &Route, path: &str) -> bool {
    ServiceRoute::find(api, path).is_some()
        || api.endpoint_at(path).is_some()
        || member_proxy::serves(route)
}

fn timeout_error() -> Status {
    Status::timeout("Timeout: request did not complete within the allotted timeout")
}

/// Returns whether the request may last indefinitely, as watches and streams do.
fn is_long_running(route: &Route, query: &Query) -> bool {
    match route.subresource.as_str() {
        "" => route.verb == "watch",
        "log" => query.flag("follow"),
        "exec" | "attach" | "portforward" | "proxy" => true,
        _ => false,
    }
}

/// Returns the client's `timeout` parameter, capped at the server's request timeout.
fn request_timeout(query: &Query) -> Result<Duration> {
    match query.get("timeout") {
        "" => Ok(REQUEST_TIMEOUT),
        text => match crate::stdx::encoding::duration::parse(text) {
            Some(Duration::ZERO) => Ok(REQUEST_TIMEOUT),
            Some(wanted) => Ok(wanted.min(REQUEST_TIMEOUT)),
            None => Err(Status::bad_request("invalid timeout specified in the request URL")),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_timeout_is_capped_at_the_server_timeout() {
        let read = |text: &str| request_timeout(&Query::parse(text));
        assert_eq!(read("timeout=1m30s").unwrap(), REQUEST_TIMEOUT);
        assert_eq!(read("timeout=1.5s").unwrap(), Duration::from_millis(1500));
        assert_eq!(read("").unwrap(), REQUEST_TIMEOUT);
        assert_eq!(read("timeout=soon").unwrap_err().code, 400);
        assert_eq!(read("timeout=s").unwrap_err().code, 400);
    }
}
