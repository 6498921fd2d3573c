//! Forwards a request to an endpoint of its backend, and to another one if that is safe after a failure.

mod connect;
mod guard;
mod http1;
mod http1_response;
mod http2;
mod legacy_tls;
mod pool;
mod silence;
mod stream;
mod subrequest;

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Response};
use http_body::Frame;
use tokio::time::Instant;

pub(crate) use self::guard::{AddressGuard, ServiceEndpoints};
use self::http1::Http1Stream;
use self::http2::Http2Stream;
pub(super) use self::pool::Pool;
pub(super) use self::stream::{connect_stream, connect_udp};
pub(crate) use self::subrequest::{SubrequestClient, SubrequestError};
use super::failure::{Failure, TlsCause};
use super::forwarded::Forwarded;
use super::request_body::RequestBody;
use crate::ingress::filters::{BackendProtocol, RouteSettings};
use crate::ingress::table::{Backend, BackendTls, Endpoints, NamespaceId};

/// The defaults of ingress-nginx.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
const TRIES: usize = 3;
/// The default number of tries while connections are refused. They cost little, and a rolling update can
/// stop several pods before their endpoints are removed.
const TRIES_WHILE_REFUSED: usize = 10;
/// Longer timeouts are shortened to this, so that adding them to an `Instant` cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A request as the backend gets it.
pub(super) struct BackendRequest<'a> {
    /// A response may take the header map, to reuse its memory.
    pub head: &'a mut Parts,
    /// The path and query to send instead of those in `head`.
    pub target: Option<&'a [u8]>,
    /// The forwarded headers, unless `head` has them already.
    pub forwarded: Option<&'a Forwarded<'a>>,
    /// The protocol to which the client asks to switch.
    pub upgrade: Option<HeaderValue>,
    pub body: RequestBody,
}

impl BackendRequest<'_> {
    /// Names an endpoint in the Host header. X-Forwarded-Host keeps the client's.
    fn set_host(&mut self, address: SocketAddr, backend: Option<&Arc<Backend>>) {
        if let Some(forwarded) = self.forwarded.take() {
            forwarded.insert_into(&mut self.head.headers);
        }

        let host = match backend.and_then(|it| it.endpoints().external_name.clone()) {
            Some(name) => format!("{name}:{}", address.port()),
            None => address.to_string(),
        };
        if let Ok(host) = HeaderValue::try_from(host) {
            self.head.headers.insert(HOST, host);
        }
    }
}

/// The endpoints among which a request is balanced.
#[derive(Clone, Copy)]
pub(super) enum Destination<'a> {
    /// By round robin, unless session affinity prefers an endpoint.
    Service {
        backend: &'a Arc<Backend>,
        preferred: Option<SocketAddr>,
        tls: Option<&'a BackendTls>,
    },
    /// In their order. `chosen_by` is a namespace, unless the addresses are those of its own pods.
    Addresses {
        addresses: &'a [SocketAddr],
        server_name: &'a str,
        chosen_by: Option<&'a str>,
        tls: Option<&'a BackendTls>,
    },
}

impl<'a> Destination<'a> {
    fn tls(self) -> Option<&'a BackendTls> {
        match self {
            Self::Service { tls, .. } | Self::Addresses { tls, .. } => tls,
        }
    }
}

pub(super) enum BackendBody {
    /// What remains of a body that has been received completely.
    Complete(Bytes),
    Http1(Box<Http1Stream>),
    Http2(Box<Http2Stream>),
}

impl BackendBody {
    pub(super) fn poll_frame(
        &mut self,
        pool: &Arc<Pool>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let data = match self {
            Self::Complete(bytes) => std::mem::take(bytes),
            Self::Http2(stream) => return stream.poll_frame(context),
            Self::Http1(stream) => {
                let data = ready!(stream.poll_data(context))?;
                if stream.is_complete()
                    && let Self::Http1(stream) =
                        std::mem::replace(self, Self::Complete(Bytes::new()))
                {
                    stream.release_connection(pool);
                }
                data
            }
        };
        Poll::Ready((!data.is_empty()).then(|| Ok(Frame::data(data))))
    }
}

/// Where a connection leads. Requests with equal targets share connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    address: SocketAddr,
    uses_tls: bool,
    /// For SNI.
    server_name: Option<String>,
    /// The [`BackendTls::id`] of the policy by which the certificate is verified.
    policy_id: Option<usize>,
    /// The namespace that chose the address. It must not get a connection that was opened for another.
    chosen_by: Option<NamespaceId>,
}

#[derive(Clone, Copy)]
struct Timeouts {
    connect: Duration,
    send: Duration,
    read: Duration,
    /// For the whole request, with all attempts and the response body.
    deadline: Option<Instant>,
}

impl Timeouts {
    fn new(settings: &RouteSettings) -> Self {
        let request = settings.request_timeout.filter(|timeout| !timeout.is_zero());
        let transfer = |timeout: Option<Duration>| {
            timeout.or(request).unwrap_or(TRANSFER_TIMEOUT).min(TIMEOUT_MAX)
        };
        Self {
            connect: settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT).min(TIMEOUT_MAX),
            send: transfer(settings.send_timeout),
            read: transfer(settings.read_timeout),
            deadline: request.map(|timeout| Instant::now() + timeout.min(TIMEOUT_MAX)),
        }
    }

    /// Returns when a wait that begins now must end.
    fn end_of(&self, wait: Duration) -> Instant {
        let end = Instant::now() + wait;
        self.deadline.map_or(end, |deadline| deadline.min(end))
    }

    fn is_past_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }
}

/// One attempt to send a request to one endpoint.
struct Attempt<'a> {
    pool: &'a Arc<Pool>,
    backend: Option<&'a Arc<Backend>>,
    /// The name for [`Target::chosen_by`].
    namespace: &'a str,
    target: Target,
    tls: Option<&'a BackendTls>,
    /// Whether the connection is for HTTP, which a TLS handshake announces.
    is_http: bool,
    is_http2: bool,
    timeouts: Timeouts,
    may_reuse_connection: bool,
    has_reused_connection: bool,
    /// The endpoints of earlier attempts.
    tried: &'a [SocketAddr],
    settings: &'a RouteSettings,
}

impl Attempt<'_> {
    /// Makes other requests avoid the endpoint, which answers no packet.
    fn report_silence(&self) {
        self.pool.mark_silent(&self.target, self.backend);
    }

    /// Whether a further attempt would be made, and go to an endpoint that seems to work.
    fn has_alternative(&self) -> bool {
        let Some(backend) = self.backend else { return false };
        let endpoints = backend.endpoints();
        if self.tried.len() + 1 >= allowed_tries(self.settings, TRIES)
            || endpoints.cluster_address == Some(self.target.address)
        {
            return false;
        }

        endpoints.addresses.iter().any(|address| {
            *address != self.target.address
                && !self.tried.contains(address)
                && !self.pool.has_failed_recently(*address, self.target.chosen_by)
        })
    }

    /// Whether to stop waiting for a silent endpoint that may have received the request. The network may
    /// still deliver it much later, so even an idempotent write could overwrite a newer one.
    fn may_abandon(&self, request: &BackendRequest<'_>) -> bool {
        request.head.method.is_safe()
            && matches!(request.body, RequestBody::Complete(_))
            && self.has_alternative()
    }
}

fn allowed_tries(settings: &RouteSettings, default: usize) -> usize {
    settings.tries.filter(|tries| *tries > 0).map_or(default, usize::from)
}

/// Returns the response of the first endpoint that gives one. `endpoint` is set to each that is tried.
pub(super) async fn forward(
    pool: &Arc<Pool>,
    request: &mut BackendRequest<'_>,
    destination: Destination<'_>,
    settings: &RouteSettings,
    endpoint: &mut Option<SocketAddr>,
) -> Result<Response<BackendBody>, Failure> {
    let timeouts = Timeouts::new(settings);
    let (backend, namespace) = match destination {
        Destination::Service { backend, .. } => (Some(backend), &*backend.service.namespace),
        Destination::Addresses { chosen_by, .. } => (None, chosen_by.unwrap_or_default()),
    };

    let mut tried = Vec::new();
    let mut failure = Failure::NoEndpoint;
    let mut may_reuse_connection = true;
    loop {
        // The endpoints are read again for each attempt, because a failure often precedes their change.
        let (target, is_http2) =
            choose_target(pool, destination, settings, &tried).ok_or(failure)?;
        let body = request.body.reader().ok_or(failure)?;
        *endpoint = Some(target.address);
        if settings.names_endpoint_as_host {
            request.set_host(target.address, backend);
        }

        let mut attempt = Attempt {
            pool,
            backend,
            namespace,
            target,
            tls: destination.tls(),
            is_http: true,
            is_http2: is_http2 && request.upgrade.is_none(),
            timeouts,
            may_reuse_connection,
            has_reused_connection: false,
            tried: &tried,
            settings,
        };

        let result = if attempt.is_http2 {
            Box::pin(http2::send(&mut attempt, request, body)).await
        } else {
            http1::send(&mut attempt, request, body).await
        };
        failure = match result {
            Ok(response) => return Ok(response),
            Err(failure) => request.body.failure().unwrap_or(failure),
        };

        tracing::debug!(endpoint = %attempt.target.address, %failure, "an ingress request failed");
        if failure == Failure::BackendTimeout {
            // If the endpoint's host is down, its other connections would time out too.
            pool.close_idle(&attempt.target);
        }

        if !failure.allows_retry(request.head.method.is_idempotent()) || timeouts.is_past_deadline()
        {
            return Err(failure);
        }

        // A server may close an idle connection at any time, so that is not the endpoint's fault.
        if attempt.has_reused_connection
            && failure != Failure::BackendSilent
            && std::mem::take(&mut may_reuse_connection)
        {
            continue;
        }

        let address = attempt.target.address;
        tried.push(address);
        let is_refused =
            matches!(failure, Failure::Connect | Failure::Refused | Failure::Tls(TlsCause::Closed));
        let default_tries = if is_refused { TRIES_WHILE_REFUSED } else { TRIES };
        if tried.len() >= allowed_tries(settings, default_tries) {
            return Err(failure);
        }
    }
}

/// Chooses an endpoint that has not been tried. Also returns whether it speaks HTTP/2.
fn choose_target(
    pool: &Pool,
    destination: Destination<'_>,
    settings: &RouteSettings,
    tried: &[SocketAddr],
) -> Option<(Target, bool)> {
    let endpoints;
    let chosen_by;
    let (addresses, start, declared, server_name) = match destination {
        Destination::Addresses { addresses, server_name, chosen_by: namespace, .. } => {
            chosen_by = namespace.map(NamespaceId::of);
            (addresses, 0, BackendProtocol::Http, Some(server_name))
        }
        Destination::Service { backend, preferred, .. } => {
            endpoints = backend.endpoints();
            chosen_by = endpoints.is_chosen_by_tenant.then_some(backend.namespace_id);

            let addresses = match &endpoints.cluster_address {
                Some(address) if settings.use_cluster_address => std::slice::from_ref(address),
                _ => endpoints.addresses.as_slice(),
            };
            let start = match preferred.and_then(|address| addresses.binary_search(&address).ok()) {
                Some(index) => index,
                None if addresses.len() > 1 => backend.next_index() % addresses.len(),
                None => 0,
            };
            (addresses, start, declared_protocol(&endpoints), endpoints.external_name.as_deref())
        }
    };

    let in_order = addresses[start..].iter().chain(&addresses[..start]);
    let mut untried = in_order.filter(|address| !tried.contains(address));
    let working = untried.clone().find(|address| !pool.has_failed_recently(**address, chosen_by));
    let address = *working.or_else(|| untried.next())?;

    let protocol = settings.protocol.unwrap_or(declared);
    let policy_id = destination.tls().map(|tls| tls.id);
    let uses_tls =
        policy_id.is_some() || matches!(protocol, BackendProtocol::Https | BackendProtocol::Grpcs);
    let server_name = server_name.filter(|_| uses_tls).map(str::to_owned);
    let is_http2 = matches!(protocol, BackendProtocol::Grpc | BackendProtocol::Grpcs);
    Some((Target { address, uses_tls, server_name, policy_id, chosen_by }, is_http2))
}

/// Returns the protocol that the Service port's `appProtocol` names.
fn declared_protocol(endpoints: &Endpoints) -> BackendProtocol {
    match endpoints.app_protocol.as_deref() {
        Some("kubernetes.io/h2c" | "h2c" | "grpc") => BackendProtocol::Grpc,
        Some("grpcs") => BackendProtocol::Grpcs,
        Some("kubernetes.io/wss" | "https" | "HTTPS") => BackendProtocol::Https,
        _ => BackendProtocol::Http,
    }
}

pub(super) fn has_endpoint(backend: &Backend, address: SocketAddr) -> bool {
    let endpoints = backend.endpoints();
    endpoints.addresses.binary_search(&address).is_ok()
        || endpoints.cluster_address == Some(address)
}
