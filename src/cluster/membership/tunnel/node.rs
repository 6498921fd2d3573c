//! The node's end of the tunnels: it connects to each master and serves requests on that connection.
//!
//! There is a tunnel to every master, so whichever master receives a `kubectl logs` or `exec` can reach
//! the node directly. A master's local node also has tunnels to the other masters. See [`super`] for the
//! protocol.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::client::TlsStream;

use crate::certificates::{self, ClientTlsOptions};
use crate::client::servers::Server;
use crate::cluster::membership::outage::MasterOutageTracker;
use crate::cluster::membership::tunnel::sessions::{Session, Sessions};
use crate::cluster::membership::tunnel::{
    ALPN, CONNECTION_WINDOW_BYTES, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, KUBELET,
    STATUS_MEDIA_TYPE, STREAM_WINDOW_BYTES, copy_both_directions,
};
use crate::interfaces::node::{Connection, NodeBody, SharedNodeStreams, full_body};
use crate::object::Status;
use crate::stdx::net::connector;
use crate::stdx::net::http2::omit_body;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

/// Reconnect backoff. It is short because the master cannot reach this node's pods in the meantime.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
/// The backoff is reset after a tunnel has been up for this long.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Timeout for connecting to a master. A master that recovers later is reached by the next attempt.
const MASTER_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting to a pod.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of concurrent streams per tunnel.
const STREAMS_MAX: u32 = 1000;

/// Handles the requests that arrive on a tunnel.
#[derive(Clone)]
struct TunnelRequestHandler {
    node: Arc<str>,
    streams: SharedNodeStreams,
    tasks: Tasks,
}

/// A callback that returns the CA and the node's client certificate. It is called for each connection, to
/// pick up renewed certificates.
pub type Credentials = Arc<dyn Fn() -> anyhow::Result<ClientTlsOptions> + Send + Sync>;

/// Maintains a tunnel to each of `masters` until `tasks` stop.
pub fn start(
    node: &str,
    streams: SharedNodeStreams,
    credentials: Credentials,
    masters: watch::Receiver<Vec<String>>,
    tasks: &Tasks,
) {
    let service = TunnelRequestHandler { node: node.into(), streams, tasks: tasks.clone() };
    let parent = tasks.clone();
    tasks.spawn("tunnels to the masters", RESTART, move |stop| {
        let service = service.clone();
        let credentials = credentials.clone();
        let mut masters = masters.clone();
        let parent = parent.clone();
        async move {
            let mut active: HashMap<String, Tasks> = HashMap::new();
            loop {
                let wanted = masters.borrow_and_update().clone();
                for url in &wanted {
                    active.entry(url.clone()).or_insert_with(|| {
                        let group = parent.child();
                        spawn_tunnel(url, &service, &credentials, &group);
                        group
                    });
                }

                let removed: Vec<Tasks> = active
                    .extract_if(|url, _| !wanted.contains(url))
                    .map(|(_, group)| group)
                    .collect();
                for group in removed {
                    group.shutdown().await;
                }

                tokio::select! {
                    Ok(()) = masters.changed() => {}
                    () = stop.cancelled() => break,
                }
            }

            for group in active.into_values() {
                group.shutdown().await;
            }
            Ok(())
        }
    });
}

/// Maintains the tunnel to one master.
fn spawn_tunnel(
    url: &str,
    service: &TunnelRequestHandler,
    credentials: &Credentials,
    tasks: &Tasks,
) {
    let url = url.to_owned();
    let service = service.clone();
    let credentials = credentials.clone();
    tasks.spawn(format!("tunnel to {url}"), RESTART, move |stop| {
        let url = url.clone();
        let service = service.clone();
        let credentials = credentials.clone();
        async move {
            let mut retry = Retry::new(RECONNECT);
            let mut outage = MasterOutageTracker::default();
            loop {
                let mut connected_at = None;
                let end = tokio::select! {
                    end = run(service.clone(), &url, &credentials, &mut connected_at) => end,
                    () = stop.cancelled() => return Ok(()),
                };

                let reason = end.err().unwrap_or_else(|| anyhow::anyhow!("closed by the master"));
                let was_stable =
                    connected_at.is_some_and(|since: Instant| since.elapsed() > STABLE_AFTER);
                if was_stable {
                    retry.reset();
                    outage = MasterOutageTracker::default();
                }

                outage.log("tunnel to master is down, retrying", &url, &reason);
                if retry.wait(&stop).await.is_err() {
                    return Ok(());
                }
            }
        }
    });
}

/// Opens a tunnel and serves it until it closes. Sets `connected_at` when the connection is established.
async fn run(
    service: TunnelRequestHandler,
    url: &str,
    credentials: &Credentials,
    connected_at: &mut Option<Instant>,
) -> anyhow::Result<()> {
    let tls = credentials()?;
    let connecting = connect_to_master(url, &tls, &[ALPN]);
    let stream = tokio::time::timeout(MASTER_CONNECT_TIMEOUT, connecting).await??;
    tracing::info!(master = url, "tunnel to master established");
    *connected_at = Some(Instant::now());

    Ok(serve_sessions(service, Box::new(stream)).await?)
}

/// Serves HTTP/2 on each session until the connection closes.
async fn serve_sessions(service: TunnelRequestHandler, stream: Connection) -> std::io::Result<()> {
    let accept = |session: Session| {
        let served = serve_http2(service.clone(), Box::new(session));
        service.tasks.spawn_once("tunnel session", async move {
            if let Err(error) = served.await {
                tracing::debug!(%error, "tunnel session failed");
            }
        });
    };
    Arc::<Sessions>::default().run(stream, Some(&accept)).await
}

/// Serves HTTP/2 on the connection until it closes.
async fn serve_http2(service: TunnelRequestHandler, stream: Connection) -> hyper::Result<()> {
    let handler = service_fn(move |request| {
        let service = service.clone();
        async move { Ok::<_, Infallible>(service.handle(request).await) }
    });
    http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(stream), handler)
        .await
}

pub(in crate::cluster::membership) async fn connect_to_master(
    url: &str,
    credentials: &ClientTlsOptions,
    protocols: &[&[u8]],
) -> anyhow::Result<TlsStream<TcpStream>> {
    let master = Server::parse(url, None)?;
    let config = certificates::client_config(credentials, protocols)?;

    // The masters probe this host at the tunnel's source address, and would take its expiry for a failure.
    let tcp = master.connect_from_stable_address().await?;
    Ok(connector::start_tls(config, master.name.clone(), tcp).await?)
}

impl TunnelRequestHandler {
    async fn handle(&self, request: Request<Incoming>) -> Response<NodeBody> {
        if request.method() != Method::CONNECT {
            return self.forward_to_stream_server(request).await;
        }

        let to = request.uri().authority().map(ToString::to_string);
        match to.as_deref() {
            Some(KUBELET) => self.serve_http1(request),
            Some(to) => match to.parse::<SocketAddr>() {
                Ok(to) => self.proxy_tcp_connect(request, to).await,
                Err(_) => text_response(StatusCode::BAD_REQUEST, format!("invalid address {to}")),
            },
            None => {
                text_response(StatusCode::BAD_REQUEST, "CONNECT without an authority".to_owned())
            }
        }
    }

    /// Forwards a request to the node's streaming server.
    async fn forward_to_stream_server(&self, request: Request<Incoming>) -> Response<NodeBody> {
        let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
        let is_head = request.method() == Method::HEAD;

        let result = self.streams.call(&self.node, request).await;
        let mut response = result.unwrap_or_else(|status| status_response(&status));
        if is_head {
            omit_body(&mut response);
        }
        response
    }

    /// Serves HTTP/1.1 inside a CONNECT stream, for requests that upgrade.
    fn serve_http1(&self, mut request: Request<Incoming>) -> Response<NodeBody> {
        let service = self.clone();
        let upgrade = hyper::upgrade::on(&mut request);
        self.tasks.spawn_once("tunnelled request", async move {
            let Ok(stream) = upgrade.await else { return };
            let handler = service_fn(move |request| {
                let service = service.clone();
                async move { Ok::<_, Infallible>(service.forward_to_stream_server(request).await) }
            });

            let connection = http1::Builder::new().serve_connection(stream, handler);
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "tunnelled request failed");
            }
        });
        Response::new(full_body(""))
    }

    /// Proxies a CONNECT stream to a TCP address that this node can reach.
    async fn proxy_tcp_connect(
        &self,
        mut request: Request<Incoming>,
        to: SocketAddr,
    ) -> Response<NodeBody> {
        let remote = match tokio::time::timeout(CONNECT_TIMEOUT, connector::dial(to)).await {
            Ok(Ok(remote)) => remote,
            Ok(Err(error)) => {
                return text_response(StatusCode::BAD_GATEWAY, format!("dial tcp {to}: {error}"));
            }
            Err(_) => {
                return text_response(
                    StatusCode::GATEWAY_TIMEOUT,
                    format!("dial tcp {to}: timeout"),
                );
            }
        };

        let upgrade = hyper::upgrade::on(&mut request);
        self.tasks.spawn_once("tunnelled connection", async move {
            if let Ok(local) = upgrade.await {
                copy_both_directions(TokioIo::new(local), remote).await;
            }
        });
        Response::new(full_body(""))
    }
}

fn text_response(code: StatusCode, text: String) -> Response<NodeBody> {
    let mut response = Response::new(full_body(text));
    *response.status_mut() = code;
    response
}

/// Encodes an API `Status` error as a response, which the master passes to its client unchanged.
fn status_response(status: &Status) -> Response<NodeBody> {
    let mut response = Response::new(full_body(status.to_value().to_string()));
    *response.status_mut() =
        StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(STATUS_MEDIA_TYPE));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::server::Protocol;
    use crate::client::User;
    use crate::cluster::membership::clocks;
    use crate::cluster::membership::tunnel::master::TunnelAcceptor;
    use crate::cluster::membership::tunnel::registry::NodeRegistry;
    use crate::interfaces::fan_out::NodeServices;
    use crate::interfaces::node::NodeStreams;
    use crate::object::status::Result;
    use async_trait::async_trait;
    use http_body_util::Empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    const LARGE_BYTES: usize = 4 * STREAM_WINDOW_BYTES as usize;

    /// A node that echoes the request path or an upgraded stream, or returns an error.
    struct EchoNode(Tasks);

    #[async_trait]
    impl NodeStreams for EchoNode {
        async fn call(
            &self,
            node: &str,
            mut request: Request<NodeBody>,
        ) -> Result<Response<NodeBody>> {
            match request.uri().path() {
                "/refuse" => Err(Status::bad_request("not like this")),
                "/large" => Ok(text_response(StatusCode::OK, "x".repeat(LARGE_BYTES))),
                "/talk" => {
                    let upgrade = hyper::upgrade::on(&mut request);
                    self.0.spawn_once("parrot", async move {
                        let (mut reader, mut writer) =
                            tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                        tokio::io::copy(&mut reader, &mut writer).await.unwrap();
                        writer.shutdown().await.unwrap();
                    });
                    let mut response =
                        text_response(StatusCode::SWITCHING_PROTOCOLS, String::new());
                    response.headers_mut().insert("upgrade", HeaderValue::from_static("parrot"));
                    response
                        .headers_mut()
                        .insert("connection", HeaderValue::from_static("upgrade"));
                    Ok(response)
                }
                path => Ok(text_response(StatusCode::OK, format!("{node} {path}"))),
            }
        }
    }

    /// Opens the tunnel of the node "a". Returns the master's end, which runs until the tunnel closes.
    fn open_tunnel(
        nodes: &Arc<NodeRegistry>,
        streams: SharedNodeStreams,
        tasks: &Tasks,
    ) -> impl Future<Output = ()> + use<> {
        let (local, remote) = tokio::io::duplex(64 * 1024);
        let service = TunnelRequestHandler { node: "a".into(), streams, tasks: tasks.clone() };
        tasks.spawn_once("agent", async move {
            serve_sessions(service, Box::new(remote)).await.unwrap_or_default();
        });

        let tunnels = TunnelAcceptor::new(nodes.clone(), tasks.clone());
        let groups = vec!["system:nodes".to_owned()];
        let user = User { name: "system:node:a".to_owned(), groups, ..User::default() };
        let from = "192.0.2.1:1".parse().unwrap();
        async move { tunnels.serve(user, Box::new(local), from).await }
    }

    /// Returns a master's registry with one node connected through a tunnel.
    async fn registry_with_tunnelled_node(tasks: &Tasks) -> Arc<NodeRegistry> {
        let nodes = Arc::new(NodeRegistry::default());
        tasks.spawn_once("master", open_tunnel(&nodes, Arc::new(EchoNode(tasks.clone())), tasks));
        while !nodes.has("a") {
            tokio::task::yield_now().await;
        }
        nodes
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_that_serves_its_clock_keeps_its_tunnel() {
        let tasks = Tasks::new();
        let nodes = Arc::new(NodeRegistry::default());
        let services = Arc::new(NodeServices::default());
        let limit = Duration::from_secs(5);

        let refused = open_tunnel(&nodes, services.clone(), &tasks);
        tokio::time::timeout(limit, refused).await.expect("the master closes the tunnel");
        assert!(!nodes.has("a"));

        clocks::serve(&services);
        tasks.spawn_once("master", open_tunnel(&nodes, services, &tasks));
        tokio::time::sleep(limit).await;
        assert!(nodes.has("a"));
        tasks.shutdown().await;
    }

    fn get(path: &str) -> Request<NodeBody> {
        Request::builder().uri(path).header("host", "master").body(full_body("")).unwrap()
    }

    #[tokio::test]
    async fn requests_errors_and_tcp_connections_are_forwarded() {
        let tasks = Tasks::new();
        let nodes = registry_with_tunnelled_node(&tasks).await;
        let response = nodes.call("a", get("/stats/summary")).await.unwrap();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, "a /stats/summary");
        let rejected = nodes.call("a", get("/refuse")).await.unwrap_err();
        assert_eq!((rejected.code, rejected.message.as_str()), (400, "not like this"));
        assert_eq!(nodes.call("b", get("/")).await.unwrap_err().code, 503);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let mut local = nodes.connect("a", at).await.unwrap();
        let (mut remote, _) = listener.accept().await.unwrap();
        local.write_all(b"ping").await.unwrap();
        local.shutdown().await.unwrap();
        let mut received = String::new();
        remote.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "ping");
        drop((remote, listener));
        let rejected = nodes.connect("a", at).await.err().unwrap().to_string();
        assert!(rejected.contains("dial tcp") && rejected.contains("refused"), "{rejected}");
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn an_upgraded_connection_carries_more_than_any_window_both_ways() {
        let tasks = Tasks::new();
        let nodes = registry_with_tunnelled_node(&tasks).await;
        let (client, server) = tokio::io::duplex(64 * 1024);
        tasks.spawn_once("api", async move {
            let forward = service_fn(move |request: Request<Incoming>| {
                let nodes = nodes.clone();
                let request =
                    request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
                async move { Ok::<_, Infallible>(nodes.call("a", request).await.unwrap()) }
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(server), forward);
            connection.with_upgrades().await.unwrap_or_default();
        });
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(client)).await.unwrap();
        tasks.spawn_once("client", async move {
            connection.with_upgrades().await.unwrap_or_default();
        });
        let request = Request::builder().uri("/talk").header("host", "master");
        let request = request.header("upgrade", "parrot").header("connection", "upgrade");
        let response = sender.send_request(request.body(Empty::<bytes::Bytes>::new()).unwrap());
        let response = response.await.unwrap();
        assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
        let stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        let (mut reader, mut writer) = tokio::io::split(stream);
        let sent: Vec<u8> = (0..3 * STREAM_WINDOW_BYTES).map(|at| at as u8).collect();
        let send = async {
            writer.write_all(&sent).await.unwrap();
            writer.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let receive = async { reader.read_to_end(&mut received).await.unwrap() };
        tokio::join!(send, receive);
        assert!(received == sent, "{} of {} bytes came back", received.len(), sent.len());
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_with_its_request_and_a_stalled_one_blocks_no_other() {
        let tasks = Tasks::new();
        let nodes = registry_with_tunnelled_node(&tasks).await;
        let count_tasks = async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            tokio::runtime::Handle::current().metrics().num_alive_tasks()
        };
        let idle = count_tasks().await;
        let stalled = nodes.call("a", get("/large")).await.unwrap();
        let abandoned = nodes.call("a", get("/large")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(100)).await;
        for path in ["/x", "/large"] {
            nodes.call("a", get(path)).await.unwrap().into_body().collect().await.unwrap();
        }
        assert_eq!(stalled.into_body().collect().await.unwrap().to_bytes().len(), LARGE_BYTES);
        drop(abandoned);
        assert_eq!(count_tasks().await, idle);
        tasks.shutdown().await;
    }

    /// Starts a master on loopback and returns its URL and node registry.
    async fn start_test_master(
        tls: &tokio_rustls::TlsAcceptor,
        tasks: &Tasks,
    ) -> (String, Arc<NodeRegistry>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let nodes = Arc::new(NodeRegistry::default());
        let tunnels = TunnelAcceptor::new(nodes.clone(), tasks.clone());
        let tls = tls.clone();
        tasks.spawn_once("master", async move {
            let groups = vec!["system:nodes".to_owned()];
            let user = User { name: "system:node:a".to_owned(), groups, ..User::default() };
            while let Ok((tcp, from)) = listener.accept().await {
                let stream = tls.accept(tcp).await.unwrap();
                assert_eq!(stream.get_ref().1.alpn_protocol(), Some(tunnels.name()));
                tunnels.serve(user.clone(), Box::new(stream), from).await;
            }
        });
        (url, nodes)
    }

    #[tokio::test]
    async fn tunnels_follow_the_list_of_masters() {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(certificates::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key);
        let mut config = config.unwrap();
        config.alpn_protocols = vec![ALPN.to_vec()];
        let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));

        let tasks = Tasks::new();
        let (first, of_first) = start_test_master(&tls, &tasks).await;
        let (second, of_second) = start_test_master(&tls, &tasks).await;
        let (sender, masters) =
            watch::channel(vec!["https://127.0.0.1:1".to_owned(), first.clone()]);
        let credentials: Credentials =
            Arc::new(move || Ok(ClientTlsOptions { ca_pem: certificate.pem(), identity: None }));
        start("a", Arc::new(EchoNode(tasks.clone())), credentials, masters, &tasks);
        let until = async |nodes: &NodeRegistry, there: bool| {
            while nodes.has("a") != there {
                tokio::task::yield_now().await;
            }
        };
        until(&of_first, true).await;
        sender.send_replace(vec![first, second.clone()]);
        until(&of_second, true).await;
        for nodes in [&of_first, &of_second] {
            let response = nodes.call("a", get("/x")).await.unwrap();
            assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "a /x");
        }
        sender.send_replace(vec![second]);
        until(&of_first, false).await;
        assert!(of_second.has("a"));
        tasks.stop_token().cancel();
    }
}
