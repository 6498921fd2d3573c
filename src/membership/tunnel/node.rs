//! The node's end of the tunnels: it opens a connection to each master and then answers on it.
//!
//! Why to each: whichever master a `kubectl logs` or `exec` comes to, it reaches every node by itself.
//! The node beside a master keeps tunnels to the other masters in the same way. The protocol is
//! explained in [`crate::membership::tunnel`].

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
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::api::pki::{self, Pinned};
use crate::client::node::{ByteStream, NodeBody, SharedNodeStreams, full_body};
use crate::client::servers::Server;
use crate::membership::tunnel::{
    ALPN, CONNECTION_WINDOW_BYTES, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, KUBELET, REFUSAL,
    STREAM_WINDOW_BYTES, join,
};
use crate::object::Status;
use crate::stdx::backoff::Backoff;
use crate::stdx::tasks::{RESTART, Tasks};

/// How soon a lost master is called again: soon, for until then it reaches no pod of this node.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
/// A tunnel that stood this long was a good one: after its end the next is tried at once.
const GOOD_AFTER: Duration = Duration::from_secs(10);
/// How long connecting to a master may take; one that was dead and is back is found by the next try.
const MASTER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long connecting to a pod may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Streams that masters may have open at once.
const STREAMS_MAX: u32 = 1000;

/// What answers on the tunnel.
#[derive(Clone)]
struct Service {
    node: Arc<str>,
    streams: SharedNodeStreams,
    tasks: Tasks,
}

/// Gives what a tunnel shows its master and whom it believes; asked anew for each connection.
pub type Credentials = Arc<dyn Fn() -> anyhow::Result<Pinned> + Send + Sync>;

/// Keeps a tunnel to each of `masters` for as long as the tasks run.
pub fn start(
    node: &str,
    streams: SharedNodeStreams,
    credentials: Credentials,
    masters: watch::Receiver<Vec<String>>,
    tasks: &Tasks,
) {
    let service = Service { node: node.into(), streams, tasks: tasks.clone() };
    let parent = tasks.clone();
    tasks.spawn("tunnels to the masters", RESTART, move |stop| {
        let (service, credentials) = (service.clone(), credentials.clone());
        let (mut masters, parent) = (masters.clone(), parent.clone());
        async move {
            let mut standing: HashMap<String, Tasks> = HashMap::new();
            loop {
                let wanted = masters.borrow_and_update().clone();
                for url in &wanted {
                    standing.entry(url.clone()).or_insert_with(|| {
                        let group = parent.child();
                        keep(url, &service, &credentials, &group);
                        group
                    });
                }
                let gone: Vec<Tasks> = standing
                    .extract_if(|url, _| !wanted.contains(url))
                    .map(|(_, group)| group)
                    .collect();
                for group in gone {
                    group.shutdown().await;
                }
                tokio::select! {
                    Ok(()) = masters.changed() => {}
                    () = stop.cancelled() => break,
                }
            }
            for group in standing.into_values() {
                group.shutdown().await;
            }
            Ok(())
        }
    });
}

/// Keeps a tunnel to one master.
fn keep(url: &str, service: &Service, credentials: &Credentials, tasks: &Tasks) {
    let (url, service, credentials) = (url.to_owned(), service.clone(), credentials.clone());
    tasks.spawn(format!("tunnel to {url}"), RESTART, move |stop| {
        let (url, service, credentials) = (url.clone(), service.clone(), credentials.clone());
        async move {
            let mut failures = 0;
            loop {
                let mut stood = None;
                let end = tokio::select! {
                    end = run(service.clone(), &url, &credentials, &mut stood) => end,
                    () = stop.cancelled() => return Ok(()),
                };
                let why = end.err().unwrap_or_else(|| anyhow::anyhow!("the master closed it"));
                let was_good = stood.is_some_and(|since: Instant| since.elapsed() > GOOD_AFTER);
                failures = if was_good { 1 } else { failures + 1 };
                // Once aloud: a master may be away for days.
                match failures {
                    1 => tracing::warn!(master = url, "the tunnel has ended: {why:#}"),
                    _ => tracing::debug!(master = url, "no tunnel: {why:#}"),
                }
                tokio::select! {
                    () = tokio::time::sleep(RECONNECT.delay(failures)) => {}
                    () = stop.cancelled() => return Ok(()),
                }
            }
        }
    });
}

/// A tunnel from its begin to its end; `stood` says since when it could be used.
async fn run(
    service: Service,
    url: &str,
    credentials: &Credentials,
    stood: &mut Option<Instant>,
) -> anyhow::Result<()> {
    let stream = tokio::time::timeout(MASTER_TIMEOUT, open(url, &credentials()?)).await??;
    tracing::info!(master = url, "the tunnel stands");
    *stood = Some(Instant::now());
    Ok(serve(service, stream).await?)
}

/// Answers on a connection until it ends.
async fn serve(service: Service, stream: impl ByteStream) -> hyper::Result<()> {
    let answer = service_fn(move |request| {
        let service = service.clone();
        async move { Ok::<_, Infallible>(service.answer(request).await) }
    });
    http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(stream), answer)
        .await
}

async fn open(url: &str, credentials: &Pinned) -> anyhow::Result<TlsStream<TcpStream>> {
    let master = Server::parse(url, None)?;
    let config = pki::client_config(credentials, &[ALPN])?;
    let tcp = master.connect().await?;
    Ok(TlsConnector::from(Arc::new(config)).connect(master.name.clone(), tcp).await?)
}

impl Service {
    async fn answer(&self, request: Request<Incoming>) -> Response<NodeBody> {
        if request.method() != Method::CONNECT {
            return self.call(request).await;
        }
        let to = request.uri().authority().map(ToString::to_string);
        match to.as_deref() {
            Some(KUBELET) => self.converse(request),
            Some(to) => match to.parse::<SocketAddr>() {
                Ok(to) => self.dial(request, to).await,
                Err(_) => plain(StatusCode::BAD_REQUEST, format!("{to} is no address")),
            },
            None => plain(StatusCode::BAD_REQUEST, "CONNECT to nowhere".to_owned()),
        }
    }

    /// One request to the node's streaming server.
    async fn call(&self, request: Request<Incoming>) -> Response<NodeBody> {
        let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
        match self.streams.call(&self.node, request).await {
            Ok(answer) => answer,
            Err(status) => refusal(&status),
        }
    }

    /// HTTP/1.1 on a stream of its own, for requests that upgrade.
    fn converse(&self, mut request: Request<Incoming>) -> Response<NodeBody> {
        let service = self.clone();
        let upgrade = hyper::upgrade::on(&mut request);
        self.tasks.spawn_once("tunnelled request", async move {
            let Ok(stream) = upgrade.await else { return };
            let answer = service_fn(move |request| {
                let service = service.clone();
                async move { Ok::<_, Infallible>(service.call(request).await) }
            });
            let connection = http1::Builder::new().serve_connection(stream, answer);
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!("tunnelled request: {error}");
            }
        });
        Response::new(full_body(""))
    }

    /// A connection to something that this node reaches.
    async fn dial(&self, mut request: Request<Incoming>, to: SocketAddr) -> Response<NodeBody> {
        let far = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await {
            Ok(Ok(far)) => far,
            Ok(Err(error)) => {
                return plain(StatusCode::BAD_GATEWAY, format!("dial tcp {to}: {error}"));
            }
            Err(_) => return plain(StatusCode::GATEWAY_TIMEOUT, format!("dial tcp {to}: timeout")),
        };
        let _ = far.set_nodelay(true);
        let upgrade = hyper::upgrade::on(&mut request);
        self.tasks.spawn_once("tunnelled connection", async move {
            if let Ok(near) = upgrade.await {
                join(TokioIo::new(near), far).await;
            }
        });
        Response::new(full_body(""))
    }
}

fn plain(code: StatusCode, text: String) -> Response<NodeBody> {
    let mut response = Response::new(full_body(text));
    *response.status_mut() = code;
    response
}

/// A refusal that the master gives on as if it were its own.
fn refusal(status: &Status) -> Response<NodeBody> {
    let mut response = Response::new(full_body(status.to_value().to_string()));
    *response.status_mut() =
        StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(REFUSAL));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::server::Protocol;
    use crate::client::User;
    use crate::client::node::NodeStreams;
    use crate::membership::tunnel::master::Tunnels;
    use crate::membership::tunnel::registry::Nodes;
    use crate::object::status::Result;
    use async_trait::async_trait;
    use http_body_util::Empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// A node that tells what it was asked, refuses, or gives back what it hears.
    struct Parrot(Tasks);

    #[async_trait]
    impl NodeStreams for Parrot {
        async fn call(
            &self,
            node: &str,
            mut request: Request<NodeBody>,
        ) -> Result<Response<NodeBody>> {
            match request.uri().path() {
                "/refuse" => Err(Status::bad_request("not like this")),
                "/talk" => {
                    let upgrade = hyper::upgrade::on(&mut request);
                    self.0.spawn_once("parrot", async move {
                        let (mut ear, mut mouth) =
                            tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                        tokio::io::copy(&mut ear, &mut mouth).await.unwrap();
                        mouth.shutdown().await.unwrap();
                    });
                    let mut response = plain(StatusCode::SWITCHING_PROTOCOLS, String::new());
                    response.headers_mut().insert("upgrade", HeaderValue::from_static("parrot"));
                    response
                        .headers_mut()
                        .insert("connection", HeaderValue::from_static("upgrade"));
                    Ok(response)
                }
                path => Ok(plain(StatusCode::OK, format!("{node} {path}"))),
            }
        }
    }

    /// A master's view of a node behind a tunnel.
    async fn tunnelled(tasks: &Tasks) -> Arc<Nodes> {
        let nodes = Arc::new(Nodes::default());
        let (near, far) = tokio::io::duplex(64 * 1024);
        let streams = Arc::new(Parrot(tasks.clone()));
        let service = Service { node: "a".into(), streams, tasks: tasks.clone() };
        tasks.spawn_once("agent", async move { serve(service, far).await.unwrap_or_default() });
        let tunnels = Tunnels::new(nodes.clone(), tasks.clone());
        let groups = vec!["system:nodes".to_owned()];
        let user = User { name: "system:node:a".to_owned(), groups, ..User::default() };
        let from = "192.0.2.1:1".parse().unwrap();
        tasks.spawn_once("master", async move { tunnels.serve(user, Box::new(near), from).await });
        while !nodes.has("a") {
            tokio::task::yield_now().await;
        }
        nodes
    }

    fn ask(path: &str) -> Request<NodeBody> {
        Request::builder().uri(path).header("host", "master").body(full_body("")).unwrap()
    }

    #[tokio::test]
    async fn requests_refusals_and_connections_go_through() {
        let tasks = Tasks::new();
        let nodes = tunnelled(&tasks).await;
        let answer = nodes.call("a", ask("/stats/summary")).await.unwrap();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, "a /stats/summary");
        let refused = nodes.call("a", ask("/refuse")).await.unwrap_err();
        assert_eq!((refused.code, refused.message.as_str()), (400, "not like this"));
        assert_eq!(nodes.call("b", ask("/")).await.unwrap_err().code, 503);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let mut near = nodes.connect("a", at).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        near.write_all(b"ping").await.unwrap();
        near.shutdown().await.unwrap();
        let mut heard = String::new();
        far.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "ping");
        drop((far, listener));
        let refused = nodes.connect("a", at).await.err().unwrap().to_string();
        assert!(refused.contains("dial tcp") && refused.contains("refused"), "{refused}");
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn an_upgraded_connection_carries_more_than_any_window_both_ways() {
        let tasks = Tasks::new();
        let nodes = tunnelled(&tasks).await;
        let (client, server) = tokio::io::duplex(64 * 1024);
        tasks.spawn_once("api", async move {
            let pass = service_fn(move |request: Request<Incoming>| {
                let nodes = nodes.clone();
                let request =
                    request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
                async move { Ok::<_, Infallible>(nodes.call("a", request).await.unwrap()) }
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(server), pass);
            connection.with_upgrades().await.unwrap_or_default();
        });
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(client)).await.unwrap();
        tasks.spawn_once("client", async move {
            connection.with_upgrades().await.unwrap_or_default();
        });
        let request = Request::builder().uri("/talk").header("host", "master");
        let request = request.header("upgrade", "parrot").header("connection", "upgrade");
        let answer = sender.send_request(request.body(Empty::<bytes::Bytes>::new()).unwrap());
        let answer = answer.await.unwrap();
        assert_eq!(answer.status(), StatusCode::SWITCHING_PROTOCOLS);
        let stream = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());
        let (mut ear, mut mouth) = tokio::io::split(stream);
        let said: Vec<u8> = (0..3 * STREAM_WINDOW_BYTES).map(|at| at as u8).collect();
        let speak = async {
            mouth.write_all(&said).await.unwrap();
            mouth.shutdown().await.unwrap();
        };
        let mut heard = Vec::new();
        let listen = async { ear.read_to_end(&mut heard).await.unwrap() };
        tokio::join!(speak, listen);
        assert!(heard == said, "{} of {} bytes came back", heard.len(), said.len());
        tasks.shutdown().await;
    }

    /// A master at an address of its own: its URL, and the nodes that it reaches.
    async fn master(tls: &tokio_rustls::TlsAcceptor, tasks: &Tasks) -> (String, Arc<Nodes>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let nodes = Arc::new(Nodes::default());
        let (tunnels, tls) = (Tunnels::new(nodes.clone(), tasks.clone()), tls.clone());
        tasks.spawn_once("master", async move {
            let groups = vec!["system:nodes".to_owned()];
            let user = User { name: "system:node:a".to_owned(), groups, ..User::default() };
            while let Ok((tcp, from)) = listener.accept().await {
                let stream = tls.accept(tcp).await.unwrap();
                assert_eq!(stream.get_ref().1.alpn_protocol(), Some(ALPN));
                tunnels.serve(user.clone(), Box::new(stream), from).await;
            }
        });
        (url, nodes)
    }

    #[tokio::test]
    async fn every_master_reaches_the_node_for_as_long_as_it_is_one() {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(pki::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key);
        let mut config = config.unwrap();
        config.alpn_protocols = vec![ALPN.to_vec()];
        let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));

        let tasks = Tasks::new();
        let (first, of_first) = master(&tls, &tasks).await;
        let (second, of_second) = master(&tls, &tasks).await;
        let (tell, masters) = watch::channel(vec!["https://127.0.0.1:1".to_owned(), first.clone()]);
        let credentials: Credentials =
            Arc::new(move || Ok(Pinned { ca_pem: certificate.pem(), identity: None }));
        start("a", Arc::new(Parrot(tasks.clone())), credentials, masters, &tasks);
        let until = async |nodes: &Nodes, there: bool| {
            while nodes.has("a") != there {
                tokio::task::yield_now().await;
            }
        };
        until(&of_first, true).await;
        tell.send_replace(vec![first, second.clone()]);
        until(&of_second, true).await;
        let answer = of_first.call("a", ask("/x")).await.unwrap();
        assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "a /x");
        tell.send_replace(vec![second]);
        until(&of_first, false).await;
        assert!(of_second.has("a"));
        tasks.stop_token().cancel();
    }
}
