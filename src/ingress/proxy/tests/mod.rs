//! Tests of the proxy over loopback sockets, and their fixtures.

mod endpoints;
mod http1;
mod http2;
mod inspection;
mod listeners;
mod metrics;
mod reentry;
mod silence;
mod streams;
mod targets;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{AddressGuard, Proxy};
use crate::ingress::filters::{Filters, RouteSettings};
use crate::ingress::options::IngressOptions;
use crate::ingress::table::{
    Action, Backend, Endpoints, HostMatch, Listener, ObjectName, PathMatch, Route, RouteSet,
    Router, ServicePort, Source, WeightedBackend,
};
use crate::stdx::tasks::Tasks;

const GET: &str = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 2\r\n\r\nhi";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Fails a test that would otherwise hang.
async fn bounded<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("the test is stuck")
}

/// A proxy with one route, for the host `web`.
struct Fixture {
    proxy: Proxy,
    router: Arc<Router>,
    backend: Arc<Backend>,
    tasks: Tasks,
}

impl Fixture {
    /// Lets the kernel choose the ports.
    fn options() -> IngressOptions {
        IngressOptions {
            ingress_bind_address: Some(Ipv4Addr::LOCALHOST.into()),
            ingress_http_port: 0,
            ingress_https_port: 0,
            ..IngressOptions::default()
        }
    }

    fn source() -> Source {
        Source::new("Ingress", "shop", "web")
    }

    fn new(servers: &[&Server]) -> Self {
        Self::with(servers, Self::options(), RouteSettings::default())
    }

    fn with(servers: &[&Server], options: IngressOptions, settings: RouteSettings) -> Self {
        Self::guarded(servers, options, settings, None)
    }

    fn guarded(
        servers: &[&Server],
        options: IngressOptions,
        settings: RouteSettings,
        guard: Option<Arc<AddressGuard>>,
    ) -> Self {
        let (router, tasks) = (Arc::new(Router::default()), Tasks::new());
        let service = ObjectName::new("shop", "web");
        let backend = router.references().backend(service, ServicePort::Number(80));
        let weighted = WeightedBackend { weight: 1, backend: Some(backend.clone()), filters: None };
        let (listeners, action) =
            (vec![Listener::HTTP, Listener::HTTPS], Action::Forward(vec![weighted]));
        let (host, path) = (HostMatch::ingress("web"), PathMatch::prefix("/"));
        let mut route = Route::new(Self::source(), 0, 0, listeners.clone(), host, path, action);
        route.filters = Arc::new(Filters::new(settings, Vec::new()));
        let routes = RouteSet { listeners, routes: vec![Arc::new(route)], ..RouteSet::default() };
        router.update(vec![(Self::source(), Some(routes))]);
        let proxy = Proxy::start(router.clone(), options, "cluster.local", guard, None, &tasks);
        let fixture = Self { proxy, router, backend, tasks };
        fixture.set_endpoints(servers.iter().map(|server| server.address).collect());
        fixture
    }

    fn set_endpoints(&self, mut addresses: Vec<SocketAddr>) {
        addresses.sort();
        self.backend.set_endpoints(Endpoints {
            service_exists: true,
            addresses,
            ..Endpoints::default()
        });
    }

    /// Waits until the listener is bound.
    async fn address(&self, listener: Listener) -> SocketAddr {
        let mut bindings = self.proxy.bindings();
        loop {
            let current = bindings.borrow_and_update().clone();
            let mut matching = current.into_iter().filter(|binding| binding.listener == listener);
            if let Some(address) = matching.find_map(|binding| binding.result.ok()) {
                return address;
            }
            bounded(bindings.changed()).await.unwrap();
        }
    }

    /// Opens a connection to the HTTP port and sends `text`.
    async fn send(&self, text: &str) -> Peer {
        let mut client =
            Peer::new(TcpStream::connect(self.address(Listener::HTTP).await).await.unwrap());
        client.send(text).await;
        client
    }

    fn metrics(&self) -> String {
        let mut text = String::new();
        self.proxy.write_metrics(&mut text);
        text
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.tasks.stop_token().cancel();
    }
}

/// An endpoint whose side of each connection the test plays.
struct Server {
    listener: TcpListener,
    address: SocketAddr,
}

impl Server {
    async fn new() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        Self { address: listener.local_addr().unwrap(), listener }
    }

    async fn accept_socket(&self) -> TcpStream {
        bounded(self.listener.accept()).await.unwrap().0
    }

    async fn accept(&self) -> Peer {
        Peer::new(self.accept_socket().await)
    }

    fn has_pending_connection(self) -> bool {
        self.listener.into_std().unwrap().accept().is_ok()
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The client's or the backend's end of an HTTP/1 connection.
struct Peer(Box<dyn Stream>);

impl Peer {
    fn new(stream: impl Stream + 'static) -> Self {
        Self(Box::new(stream))
    }

    async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            let byte = bounded(self.0.read_u8()).await;
            text.push(char::from(byte.unwrap_or_else(|error| panic!("{error} after {text:?}"))));
        }
        text
    }

    async fn read_head(&mut self) -> String {
        self.read_until("\r\n\r\n").await
    }

    /// Reads a head, and the body that its Content-Length announces.
    async fn read_message(&mut self) -> String {
        let head = self.read_head().await;
        let mut body =
            vec![0; header(&head, "content-length").map_or(0, |length| length.parse().unwrap())];
        bounded(self.0.read_exact(&mut body)).await.unwrap();
        head + str::from_utf8(&body).unwrap()
    }

    async fn read_status(&mut self) -> u16 {
        self.read_message().await[9..12].parse().unwrap()
    }

    /// Reads a request, sends `response`, and returns the request.
    async fn answer(&mut self, response: &str) -> String {
        let request = self.read_message().await;
        self.send(response).await;
        request
    }

    /// Returns what arrives until the connection is closed or reset.
    async fn read_rest(&mut self) -> String {
        let mut rest = Vec::new();
        let _ = bounded(self.0.read_to_end(&mut rest)).await;
        String::from_utf8(rest).unwrap()
    }
}

fn header<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}
