//! Serves `healthCheckNodePort`, as kube-proxy does.
//!
//! With `externalTrafficPolicy: Local`, a node without endpoints drops the Service's packets, so load
//! balancers need to know which nodes have one. A check is answered for the IP family that it arrives in.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use http::{Response, StatusCode, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::planner::{ServiceState, health_check};
use crate::net::config::NetworkConfig;
use crate::reconcile::ObjectKey;
use crate::stdx::net::ip::{DualStack, Family, HasFamily};
use crate::stdx::net::sockets::{self, Port, Purpose};
use crate::stdx::tasks::data_plane::DataPlane;
use crate::stdx::tasks::{RESTART, Tasks};

/// Maximum number of concurrent connections per port. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 32;
const BACKLOG: i32 = 128;
/// Timeout for reading the request headers.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The health check servers of this node, one per Service.
pub struct HealthChecks {
    data_plane: DataPlane,
    node_name: String,
    families: DualStack<Family>,
    checks: Mutex<BTreeMap<ObjectKey, HealthServer>>,
    healthy: Arc<AtomicBool>,
}

/// A running health check server.
struct HealthServer {
    port: u16,
    check: Arc<ServiceHealth>,
    tasks: Tasks,
}

/// The state reported by one health check server.
struct ServiceHealth {
    service: ObjectKey,
    /// Ready endpoints on this node, for each family.
    ready: [AtomicUsize; Family::ALL.len()],
    /// Whether the last proxy sync succeeded.
    healthy: Arc<AtomicBool>,
}

impl HealthChecks {
    /// Creates an empty set of health check servers, which will run in the task group `tasks`.
    pub(in crate::net) fn for_node(tasks: &Tasks, config: &NetworkConfig) -> Self {
        Self {
            data_plane: tasks.data_plane(),
            node_name: config.node_name.clone(),
            families: config.stacks.families(),
            checks: Mutex::default(),
            healthy: Arc::default(),
        }
    }

    /// Records whether the last proxy sync succeeded.
    pub fn set_healthy(&self, healthy: bool) {
        self.healthy.store(healthy, Ordering::Relaxed);
    }

    /// Returns the flag that [`Self::set_healthy`] sets.
    pub(in crate::net) fn healthy_flag(&self) -> Arc<AtomicBool> {
        self.healthy.clone()
    }

    /// Starts, updates or stops the server of one Service. `state` is `None` if it was deleted.
    pub fn set(&self, key: &ObjectKey, state: Option<&ServiceState>) {
        let wanted = Family::ALL.map(|family| health_check(state?, &self.node_name, family));
        let mut checks = self.checks.lock();

        let port = wanted.into_iter().flatten().next().map(|(port, _)| port);
        if let Some(server) = checks.get(key)
            && Some(server.port) != port
        {
            server.tasks.stop_token().cancel();
            checks.remove(key);
        }

        let Some(port) = port else { return };
        let server =
            checks.entry(key.clone()).or_insert_with(|| self.start_health_server(key, port));
        for (count, wanted) in server.check.ready.iter().zip(wanted) {
            count.store(wanted.map_or(0, |(_, ready)| ready), Ordering::Relaxed);
        }
    }

    fn start_health_server(&self, service: &ObjectKey, port: u16) -> HealthServer {
        let check = Arc::new(ServiceHealth {
            service: service.clone(),
            ready: Default::default(),
            healthy: self.healthy.clone(),
        });

        let address = SocketAddr::new(sockets::any_address(self.families), port);
        let tasks = self.data_plane.tasks.child();
        let data_plane = self.data_plane.clone();
        let task_check = check.clone();
        let clients = tasks.clone();
        // If the port is in use, the task fails and is restarted, which retries the bind.
        tasks.spawn(format!("health check of {service}"), RESTART, move |stop| {
            serve_port(task_check.clone(), address, data_plane.clone(), clients.clone(), stop)
        });

        HealthServer { port, check, tasks }
    }
}

async fn serve_port(
    check: Arc<ServiceHealth>,
    address: SocketAddr,
    data_plane: DataPlane,
    tasks: Tasks,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let bound = sockets::listen(Purpose::Health, address, BACKLOG);
    let bound =
        bound.with_context(|| format!("failed to bind health check port {}", address.port()))?;

    let accept = accept_health_checks(check, &bound, &data_plane, tasks);
    if let Some(Some(result)) = stop.run_until_cancelled(data_plane.while_serving(accept)).await {
        return result;
    }

    drop(bound);
    stop.cancelled().await;
    Ok(())
}

async fn accept_health_checks(
    check: Arc<ServiceHealth>,
    port: &Port,
    data_plane: &DataPlane,
    tasks: Tasks,
) -> anyhow::Result<()> {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.clone().acquire_owned().await?;
        let (client, peer) = port.accept().await?;

        let check = check.clone();
        let stop = tasks.stop_token();
        let busy = data_plane.delay_exit();
        tasks.spawn_once("health check", async move {
            tokio::select! {
                () = serve_health_check(client, peer.family(), &check) => {}
                () = stop.cancelled() => {}
            }
            drop((permit, busy));
        });
    }
}

async fn serve_health_check(client: TcpStream, family: Family, check: &ServiceHealth) {
    let handler = service_fn(async |_| Ok::<_, Infallible>(check.response(family)));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .keep_alive(false)
        .serve_connection(TokioIo::new(client), handler);
    if let Err(error) = served.await {
        tracing::debug!(%error, "health check connection failed");
    }
}

impl ServiceHealth {
    /// Builds the same response as kube-proxy, byte for byte.
    fn response(&self, family: Family) -> Response<String> {
        let ready = self.ready[family as usize].load(Ordering::Relaxed);
        let healthy = self.healthy.load(Ordering::Relaxed);
        let ObjectKey { namespace, name } = &self.service;
        let body = format!(
            "{{\n\t\"service\": {{\n\t\t\"namespace\": \"{namespace}\",\n\t\t\"name\": \"{name}\"\n\t\
             }},\n\t\"localEndpoints\": {ready},\n\t\"serviceProxyHealthy\": {healthy}\n}}"
        );

        let mut response = Response::new(body);
        if ready == 0 || !healthy {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }

        let headers = response.headers_mut();
        let fixed = http::HeaderValue::from_static;
        headers.insert(header::CONTENT_TYPE, fixed("application/json"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, fixed("nosniff"));
        headers.insert("x-load-balancing-endpoint-weight", ready.into());
        response
    }
}
