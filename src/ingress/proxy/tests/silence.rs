//! Tests of endpoints whose host stops answering. A socket filter that drops every packet plays that host.

use std::os::fd::AsFd;

use socket2::{SockFilter, SockRef};

use super::*;
use crate::ingress::filters::BackendProtocol;

/// `BPF_RET | BPF_K`. With the constant 0, it keeps no byte of a packet.
const BPF_RETURN: u16 = 0x06;
/// Longer than the proxy waits for a sign of life.
const LONG_PAUSE: Duration = Duration::from_millis(1600);

fn silence(socket: &impl AsFd) {
    SockRef::from(socket).attach_filter(&[SockFilter::new(BPF_RETURN, 0, 0, 0)]).unwrap();
}

fn revive(socket: &impl AsFd) {
    SockRef::from(socket).detach_filter().unwrap();
}

/// Two endpoints. Timeouts are so long that only the detection of silence can end a wait.
struct Site {
    fixture: Fixture,
    failing: Server,
    healthy: Server,
}

impl Site {
    async fn new(settings: RouteSettings) -> Self {
        let failing = Server::new().await;
        let healthy = Server::new().await;

        let never = Some(Duration::MAX);
        let settings = RouteSettings { connect_timeout: never, read_timeout: never, ..settings };
        let fixture = Fixture::with(&[&failing], Fixture::options(), settings);
        Self { fixture, failing, healthy }
    }

    /// Adds the healthy endpoint, and makes it the other one's turn.
    fn use_both(&self) {
        self.fixture.set_endpoints(vec![self.failing.address, self.healthy.address]);

        let failing_index = usize::from(self.failing.address > self.healthy.address);
        while self.fixture.backend.next_index() % 2 == failing_index {}
    }

    /// Leaves a connection to the failing endpoint in the pool. Returns a duplicate of the endpoint's socket.
    async fn open_connection(&self) -> (Peer, socket2::Socket) {
        let mut client = self.fixture.send(GET).await;
        let socket = self.failing.accept_socket().await;
        let duplicate = SockRef::from(&socket).try_clone().unwrap();

        let mut backend = Peer::new(socket);
        backend.answer(OK).await;
        assert_eq!(client.read_status().await, 200);
        (backend, duplicate)
    }

    /// Asserts that the next writes all go to the healthy endpoint at once.
    async fn expect_avoided(&self, backend: &mut Peer) {
        let mut client = self.fixture.send(&POST.repeat(4)).await;
        for _ in 0..4 {
            backend.answer(OK).await;
            assert_eq!(client.read_status().await, 200);
        }
    }
}

#[tokio::test]
async fn a_write_that_cannot_connect_goes_elsewhere_and_the_endpoint_returns_by_itself() {
    let site = Site::new(RouteSettings::default()).await;
    silence(&site.failing.listener);
    site.use_both();

    let mut client = site.fixture.send(POST).await;
    let mut backend = site.healthy.accept().await;
    assert!(backend.answer(OK).await.ends_with("hi"));
    assert_eq!(client.read_status().await, 200);

    // The probe connects without any request, and sends nothing.
    revive(&site.failing.listener);
    assert_eq!(site.failing.accept().await.read_rest().await, "");

    site.use_both();
    client.send(GET).await;
    site.failing.accept().await.answer(OK).await;
    assert_eq!(client.read_status().await, 200);
}

#[tokio::test]
async fn a_read_on_an_open_connection_goes_elsewhere() {
    let site = Site::new(RouteSettings::default()).await;
    let (_failing, socket) = site.open_connection().await;
    silence(&socket);
    silence(&site.failing.listener);
    site.use_both();

    let mut client = site.fixture.send(GET).await;
    let mut backend = site.healthy.accept().await;
    backend.answer(OK).await;
    assert_eq!(client.read_status().await, 200);

    site.expect_avoided(&mut backend).await;
}

#[tokio::test]
async fn a_write_on_an_open_connection_is_not_repeated_and_survives_the_outage() {
    let site = Site::new(RouteSettings::default()).await;
    let (mut backend, socket) = site.open_connection().await;
    silence(&socket);
    site.use_both();

    // The probe shows that the proxy has noticed.
    let mut client = site.fixture.send(POST).await;
    assert_eq!(site.failing.accept().await.read_rest().await, "");

    revive(&socket);
    assert!(backend.answer(OK).await.ends_with("hi"));
    assert_eq!(client.read_status().await, 200);
    assert!(!site.healthy.has_pending_connection());
}

#[tokio::test]
async fn a_client_that_gives_up_first_still_reveals_the_endpoint() {
    let site = Site::new(RouteSettings::default()).await;
    let (_failing, socket) = site.open_connection().await;
    silence(&socket);
    site.use_both();

    let client = site.fixture.send(POST).await;
    tokio::time::sleep(Duration::from_millis(700)).await;
    drop(client);

    assert_eq!(site.failing.accept().await.read_rest().await, "", "the probe");
}

#[tokio::test]
async fn a_slow_application_is_neither_abandoned_nor_probed() {
    let site = Site::new(RouteSettings::default()).await;
    site.use_both();

    let mut client = site.fixture.send(GET).await;
    let mut backend = site.failing.accept().await;
    tokio::time::sleep(LONG_PAUSE).await;
    backend.answer(OK).await;

    assert_eq!(client.read_status().await, 200);
    assert!(!site.failing.has_pending_connection());
    assert!(!site.healthy.has_pending_connection());
}

#[tokio::test]
async fn a_request_waits_for_its_only_endpoint_or_its_only_try() {
    for tries in [None, Some(1)] {
        let site = Site::new(RouteSettings { tries, ..RouteSettings::default() }).await;
        let (mut backend, socket) = site.open_connection().await;
        silence(&socket);
        if tries.is_some() {
            site.use_both();
        }

        let mut client = site.fixture.send(GET).await;
        assert_eq!(site.failing.accept().await.read_rest().await, "", "the probe");

        revive(&socket);
        backend.answer(OK).await;
        assert_eq!(client.read_status().await, 200);
        assert!(!site.healthy.has_pending_connection());
    }
}

/// Answers every HTTP/2 request on a connection with `status`.
fn serve_http2(site: &Site, socket: TcpStream, status: u16) {
    site.fixture.tasks.spawn_once("backend", async move {
        let mut connection = h2::server::handshake(socket).await.unwrap();
        while let Some(Ok((_request, mut respond))) = connection.accept().await {
            let response = http::Response::builder().status(status).body(()).unwrap();
            respond.send_response(response, true).unwrap();
        }
    });
}

#[tokio::test]
async fn a_read_on_an_open_http2_connection_goes_elsewhere() {
    let protocol = Some(BackendProtocol::Grpc);
    let site = Site::new(RouteSettings { protocol, ..RouteSettings::default() }).await;

    let mut client = site.fixture.send(GET).await;
    let socket = site.failing.accept_socket().await;
    let duplicate = SockRef::from(&socket).try_clone().unwrap();
    serve_http2(&site, socket, 200);
    assert_eq!(client.read_status().await, 200);

    silence(&duplicate);
    silence(&site.failing.listener);
    site.use_both();

    client.send(GET).await;
    serve_http2(&site, site.healthy.accept_socket().await, 202);
    assert_eq!(client.read_status().await, 202);
}
