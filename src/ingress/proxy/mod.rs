//! The ingress data plane: an HTTP reverse proxy that serves the route table.
//!
//! `listeners` binds the ports that the table asks for. `connection` runs the PROXY protocol, TLS and
//! hyper's HTTP/1 server or `http2`. `request` checks and routes a request and runs its filters, and
//! `backend` forwards it. All of that runs in the task of the client's connection, unless the backend
//! speaks HTTP/2.
//! `stream` forwards connections that are not read as HTTP, and `udp` forwards datagrams.
//!
//! No port is bound and no timer runs while the table has no listener.

mod access_log;
mod backend;
mod batch_delay;
mod client_body;
mod client_hello;
mod client_stream;
mod connection;
mod counters;
mod displaced;
mod error_streak;
mod failure;
mod forwarded;
mod framing;
mod gzip;
mod headers;
mod http2;
mod inspection;
mod listeners;
mod metrics;
mod path;
mod peer;
mod proxy_protocol;
mod redirect_loop;
mod request;
mod request_body;
mod response;
mod site;
mod stream;
mod stream_usage;
mod target;
#[cfg(test)]
mod tests;
mod tls;
mod tls_policy;
mod transport;
mod tunnel;
mod udp;
mod wake_filter;
mod written_target;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use self::access_log::AccessLog;
pub(crate) use self::backend::{AddressGuard, ServiceEndpoints, SubrequestClient, SubrequestError};
pub(crate) use self::counters::RouteMetrics;
use self::listeners::BindError;
use self::metrics::Metrics;
use super::filters::FilterState;
use super::options::IngressOptions;
use super::table::{Listener, Router, Source};
use crate::stdx::tasks::data_plane::DataPlane;
use crate::stdx::tasks::{RESTART, Tasks};

const QUEUED_FAILURES_MAX: usize = 32;

/// The host's ports on which the firewall lets an IPv4 cluster answer over IPv6.
pub(crate) type Ipv6Ports = watch::Receiver<Vec<RangeInclusive<u16>>>;

/// A handle to a node's proxy.
#[derive(Clone)]
pub(crate) struct Proxy {
    state: Arc<ProxyState>,
}

/// The result of binding a listener's port.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Binding {
    pub listener: Listener,
    pub result: Result<SocketAddr, BindError>,
}

/// A lasting failure to reach a route's backend, for an event.
#[derive(Clone)]
pub(crate) struct BackendFailure {
    pub source: Source,
    pub message: String,
}

/// What all listeners and connections share.
struct ProxyState {
    router: Arc<Router>,
    options: IngressOptions,
    filters: FilterState,
    tls: tls::ServerConfigs,
    pool: Arc<backend::Pool>,
    guard: Option<Arc<AddressGuard>>,
    /// Set if the ports for HTTP and HTTPS get a second socket, for IPv6.
    ipv6_ports: Option<Ipv6Ports>,
    metrics: Metrics,
    access_log: Option<Arc<AccessLog>>,
    connections: listeners::ConnectionLimit,
    streams: stream_usage::StreamUsage,
    bindings: watch::Sender<Vec<Binding>>,
    backend_failures: broadcast::Sender<BackendFailure>,
    data_plane: DataPlane,
    /// Whether another process has taken over the ports.
    is_replaced: AtomicBool,
}

impl ProxyState {
    /// Waits for as long as a connection may continue once `stop` is cancelled. After a reload, only the exit
    /// of the process ends it.
    async fn outlast(&self, stop: &CancellationToken, grace: Duration) {
        stop.cancelled().await;
        if self.is_replaced.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(grace).await;
    }
}

impl Proxy {
    /// Serves the routes of `router` until the data plane of `tasks` stops, and then drains the connections.
    pub(crate) fn start(
        router: Arc<Router>,
        options: IngressOptions,
        cluster_domain: &str,
        guard: Option<Arc<AddressGuard>>,
        ipv6_ports: Option<Ipv6Ports>,
        tasks: &Tasks,
    ) -> Self {
        let data_plane = tasks.data_plane();
        let tasks = &data_plane.tasks;
        let connections = listeners::ConnectionLimit::new();
        let state = Arc::new(ProxyState {
            router: router.clone(),
            filters: FilterState::new(cluster_domain, guard.clone()),
            tls: tls::ServerConfigs::default(),
            pool: backend::Pool::new(guard.clone()),
            guard,
            ipv6_ports,
            metrics: Metrics::new(router),
            access_log: options
                .ingress_access_log
                .clone()
                .map(|path| AccessLog::start(path, tasks)),
            streams: stream_usage::StreamUsage::new(connections.total as usize),
            connections,
            bindings: watch::Sender::new(Vec::new()),
            backend_failures: broadcast::Sender::new(QUEUED_FAILURES_MAX),
            data_plane: data_plane.clone(),
            is_replaced: AtomicBool::new(false),
            options,
        });

        let proxy = Self { state: state.clone() };
        tasks.spawn("ingress listeners", RESTART, move |stop| listeners::run(state.clone(), stop));
        proxy
    }

    /// Returns the result of binding each listener of the table. A retry that fails again is no change.
    pub(crate) fn bindings(&self) -> watch::Receiver<Vec<Binding>> {
        self.state.bindings.subscribe()
    }

    pub(crate) fn backend_failures(&self) -> broadcast::Receiver<BackendFailure> {
        self.state.backend_failures.subscribe()
    }

    /// Waits until the first table is complete and its ports are tried. Returns a port that is not bound.
    pub(crate) async fn loaded(&self) -> Option<BindError> {
        let router = &self.state.router;
        router.loaded().await;

        let listeners = router.listeners();
        let is_current = |bindings: &Vec<Binding>| {
            bindings.iter().map(|binding| &binding.listener).eq(listeners.borrow().iter())
        };
        let mut bindings = self.bindings();
        let bindings = bindings.wait_for(is_current).await.ok()?;
        bindings.iter().find_map(|binding| binding.result.clone().err())
    }

    /// Appends the proxy's metrics in the Prometheus text format.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let length_before = out.len();
        self.state.metrics.write(out);
        self.state.streams.write_metrics(&self.state.router, out);
        if out.len() > length_before {
            self.state.metrics.write_uptime(out);
        }

        if !self.state.bindings.borrow().is_empty()
            && let Some(log) = &self.state.access_log
        {
            log.write_metrics(out);
        }
    }
}
