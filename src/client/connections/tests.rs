//! Failover tests against mock masters that respond, reject, disconnect or hang.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::StreamExt;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::client::credentials::tls_config_with_roots;
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::stdx::net::tls::TrustedCertificates;

/// The maximum time that a test waits for an expected result.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How a mock master handles requests.
#[derive(Clone, Copy, Default)]
enum MockMasterBehavior {
    Respond(u16),
    /// Responds with 200 and reports this revision.
    ReportRevision(u64),
    /// The mock delays its responses until the test releases them. Health checks succeed immediately.
    Slow,
    /// The mock delays its responses and also stalls TLS handshakes, like a stopped process.
    Frozen,
    /// Responds with 503 and `Retry-After`.
    Reject,
    /// Reads the request and closes the connection.
    #[default]
    Disconnect,
    /// Responds with a body that never ends.
    Stream,
    /// Responds with 429 and `Retry-After: 0`.
    Throttle,
}

/// A self-signed certificate that all mock masters present and their clients trust.
struct TestCertificate {
    pem: String,
    tls: TlsAcceptor,
}

impl TestCertificate {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let der = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], der)
            .unwrap();
        config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
        Self { pem: certificate.pem(), tls: TlsAcceptor::from(Arc::new(config)) }
    }

    fn client(&self, masters: &[&MockMaster], tasks: &Tasks) -> Http {
        Http::new(&self.access(masters), "test", tasks.clone()).unwrap()
    }

    fn node_client(&self, masters: &[&MockMaster], tasks: &Tasks) -> Http {
        Http::for_node(&self.access(masters), "test", tasks.clone()).unwrap()
    }

    fn access(&self, masters: &[&MockMaster]) -> Access {
        let mut urls = masters.iter().map(|master| master.url.clone());
        Access {
            server: urls.next().unwrap(),
            others: urls.collect(),
            authority: self.pem.clone().into_bytes(),
            ..Access::default()
        }
    }
}

#[derive(Default)]
struct MockMaster {
    url: String,
    behavior: Arc<Mutex<MockMasterBehavior>>,
    requests: Arc<AtomicUsize>,
    /// The `Authorization` header of each request.
    authorizations: Arc<Mutex<Vec<Option<HeaderValue>>>>,
    connected: Arc<AtomicUsize>,
    gate: Arc<Notify>,
    _listener: Option<TcpListener>,
}

type Body = BoxBody<Bytes, Infallible>;

fn respond(behavior: MockMasterBehavior) -> std::io::Result<Response<Body>> {
    let (code, body) = match behavior {
        MockMasterBehavior::Disconnect => return Err(std::io::Error::other("gone")),
        MockMasterBehavior::Respond(code) => (code, Full::default().boxed()),
        MockMasterBehavior::ReportRevision(_) => (200, Full::default().boxed()),
        MockMasterBehavior::Slow | MockMasterBehavior::Frozen => (200, Full::default().boxed()),
        MockMasterBehavior::Reject => (503, Full::default().boxed()),
        MockMasterBehavior::Throttle => (429, Full::default().boxed()),
        MockMasterBehavior::Stream => {
            let never = futures::stream::pending::<std::result::Result<Frame<Bytes>, _>>();
            (200, BodyExt::boxed(StreamBody::new(never)))
        }
    };
    let mut response = Response::builder().status(code);
    if matches!(behavior, MockMasterBehavior::Reject) {
        response = response.header(header::RETRY_AFTER, 1);
    }
    if matches!(behavior, MockMasterBehavior::Throttle) {
        response = response.header(header::RETRY_AFTER, 0);
    }
    if let MockMasterBehavior::ReportRevision(revision) = behavior {
        response = response.header(REVISION, revision);
    }
    Ok(response.body(body).unwrap())
}

impl MockMaster {
    async fn start(
        authority: &TestCertificate,
        behavior: MockMasterBehavior,
        tasks: &Tasks,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let master = Self { url, behavior: Arc::new(Mutex::new(behavior)), ..Self::default() };
        let (tls, all) = (authority.tls.clone(), tasks.clone());
        let (behavior, gate) = (master.behavior.clone(), master.gate.clone());
        let (requests, connected) = (master.requests.clone(), master.connected.clone());
        let authorizations = master.authorizations.clone();
        tasks.spawn_once("master", async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let (tls, behavior, gate, requests) =
                    (tls.clone(), behavior.clone(), gate.clone(), requests.clone());
                let authorizations = authorizations.clone();
                connected.fetch_add(1, Ordering::SeqCst);
                all.spawn_once("connection", async move {
                    let is_stopped = matches!(*behavior.lock(), MockMasterBehavior::Frozen);
                    if is_stopped {
                        gate.notified().await;
                    }
                    let Ok(stream) = tls.accept(tcp).await else { return };
                    let service = service_fn(move |request: Request<Incoming>| {
                        requests.fetch_add(1, Ordering::SeqCst);
                        let authorization = request.headers().get(header::AUTHORIZATION);
                        authorizations.lock().push(authorization.cloned());
                        let (behavior, gate) = (*behavior.lock(), gate.clone());
                        let is_check = request.uri().path() == "/readyz";
                        async move {
                            if matches!(
                                behavior,
                                MockMasterBehavior::Slow | MockMasterBehavior::Frozen
                            ) && !is_check
                            {
                                gate.notified().await;
                            }
                            respond(behavior)
                        }
                    });
                    let connection = auto::Builder::new(TokioExecutor::new());
                    let _ = connection.serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        master
    }

    /// A master whose kernel completes TCP handshakes although the process never accepts them.
    async fn unresponsive() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        Self { url, _listener: Some(listener), ..Self::default() }
    }

    fn set_behavior(&self, behavior: MockMasterBehavior) {
        *self.behavior.lock() = behavior;
    }

    fn request_count(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

async fn send(http: &Http, method: Method) -> Result<u16> {
    let request = Request::builder().method(method).uri("/version").body(Full::default());
    Ok(http.send(request.unwrap()).await?.status().as_u16())
}

#[tokio::test]
async fn fails_over_from_dead_and_unresponsive_masters() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let unresponsive = MockMaster::unresponsive().await;
    let healthy = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
    let dead =
        MockMaster { url: "https://127.0.0.1:1".to_owned(), ..MockMaster::unresponsive().await };
    for method in [Method::GET, Method::POST] {
        let http = authority.client(&[&dead, &unresponsive, &healthy], &tasks);
        assert_eq!(send(&http, method).await.unwrap(), 200);
        assert_eq!(http.servers().all()[0].url, healthy.url);
    }
    let http = authority.client(&[&dead], &tasks);
    let error = send(&http, Method::GET).await.unwrap_err().message;
    assert!(error.starts_with("Unable to connect to the server: 127.0.0.1:1: "), "{error}");
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn write_is_retried_only_if_it_was_not_executed() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let first = MockMaster::start(&authority, MockMasterBehavior::Disconnect, &tasks).await;
    let second = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
    let client = || authority.client(&[&first, &second], &tasks);
    let lost = send(&client(), Method::POST).await.unwrap_err();
    assert_eq!((lost.code, first.request_count(), second.request_count()), (504, 1, 0), "{lost}");
    assert!(lost.message.contains("may or may not have been executed"), "{lost}");
    assert_eq!(send(&client(), Method::GET).await.unwrap(), 200);

    for (behavior, code, others) in
        [(MockMasterBehavior::Reject, 200, 2), (MockMasterBehavior::Respond(503), 503, 2)]
    {
        first.set_behavior(behavior);
        assert_eq!(send(&client(), Method::POST).await.unwrap(), code);
        assert_eq!(second.request_count(), others);
    }
    // If all servers reject the write, their response is returned after one attempt each.
    second.set_behavior(MockMasterBehavior::Reject);
    first.set_behavior(MockMasterBehavior::Reject);
    assert_eq!(send(&client(), Method::POST).await.unwrap(), 503);
    assert_eq!(second.request_count(), 3);
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn superseded_master_is_ignored() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let old =
        MockMaster::start(&authority, MockMasterBehavior::ReportRevision(1_000), &tasks).await;
    let new = MockMaster::start(&authority, MockMasterBehavior::Reject, &tasks).await;
    let http = authority.client(&[&old, &new], &tasks);
    assert_eq!(send(&http, Method::GET).await.unwrap(), 200, "no newer revision has been seen yet");
    old.set_behavior(MockMasterBehavior::Reject);
    new.set_behavior(MockMasterBehavior::ReportRevision(1_001 + SUPERSEDED_REVISION_GAP));
    assert_eq!(send(&http, Method::GET).await.unwrap(), 200);

    old.set_behavior(MockMasterBehavior::ReportRevision(1_000));
    new.set_behavior(MockMasterBehavior::Reject);
    for method in [Method::GET, Method::POST] {
        assert_eq!(send(&http, method).await.unwrap(), 503, "the old master must be ignored");
    }
    new.set_behavior(MockMasterBehavior::Disconnect);
    let message = send(&http, Method::GET).await.unwrap_err().message;
    assert!(message.contains("if it is the current one, restart this process"), "{message}");
    new.set_behavior(MockMasterBehavior::ReportRevision(2_000 + SUPERSEDED_REVISION_GAP));
    for method in [Method::POST, Method::GET] {
        assert_eq!(send(&http, method).await.unwrap(), 200);
        assert_eq!(http.servers().all()[0].url, new.url);
    }
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn streams_from_a_master_without_quorum_close_after_failover() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let first = MockMaster::start(&authority, MockMasterBehavior::Stream, &tasks).await;
    let second = MockMaster::start(&authority, MockMasterBehavior::Respond(504), &tasks).await;
    let http = authority.client(&[&first, &second], &tasks);
    let watch = Request::builder().uri("/watch").body(Full::default()).unwrap();
    let mut body = http.send(watch).await.unwrap().into_body();
    first.set_behavior(MockMasterBehavior::Respond(504));
    assert_eq!(send(&http, Method::GET).await.unwrap(), 504);
    second.set_behavior(MockMasterBehavior::Respond(200));
    assert_eq!(send(&http, Method::GET).await.unwrap(), 200);
    assert!(body.frame().await.unwrap().is_err());
    assert_eq!(http.servers().all()[0].url, second.url);
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn streams_from_a_hung_master_close_after_failover() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    for method in [Method::GET, Method::POST] {
        let first = MockMaster::start(&authority, MockMasterBehavior::Stream, &tasks).await;
        let second = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
        let http = authority.client(&[&first, &second], &tasks);
        let watch = Request::builder().uri("/watch").body(Full::default()).unwrap();
        let mut body = http.send(watch).await.unwrap().into_body();
        first.set_behavior(MockMasterBehavior::Frozen);
        assert_eq!(send(&http, method).await.unwrap(), 200);
        // The rest of the test only waits for timeouts, so pause Tokio's clock to skip them.
        tokio::time::pause();
        let end = tokio::time::timeout(TEST_TIMEOUT, body.frame()).await.expect("the stream ends");
        assert!(end.unwrap().is_err());
        tokio::time::resume();
    }
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn slow_master_keeps_its_streams_while_healthy() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let first = MockMaster::start(&authority, MockMasterBehavior::Stream, &tasks).await;
    let second = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
    let http = authority.client(&[&first, &second], &tasks);
    let watch = Request::builder().uri("/watch").body(Full::default()).unwrap();
    let mut body = http.send(watch).await.unwrap().into_body();
    first.set_behavior(MockMasterBehavior::Slow);
    assert_eq!(send(&http, Method::GET).await.unwrap(), 200);
    // The server should receive three requests: the watch, the read and the health check.
    let checked = async {
        while first.request_count() < 3 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = body.frame() => panic!("the stream has ended"),
        () = checked => {}
    }
    for _ in 0..5 {
        assert_eq!(send(&http, Method::GET).await.unwrap(), 200);
    }
    assert!(futures::FutureExt::now_or_never(body.frame()).is_none(), "the stream has ended");

    // The server gets no more regular requests, but its failure must still be detected.
    first.set_behavior(MockMasterBehavior::Respond(504));
    tokio::time::pause();
    tokio::time::advance(HEALTH_CHECK_INTERVAL).await;
    tokio::time::resume();
    let others = async { while send(&http, Method::GET).await.is_ok() {} };
    tokio::select! {
        end = body.frame() => assert!(end.unwrap().is_err()),
        () = others => panic!("a request to the second master failed"),
        () = tokio::time::sleep(TEST_TIMEOUT) => panic!("the stream was not closed"),
    }
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn in_flight_write_to_a_slow_master_completes() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let first = MockMaster::start(&authority, MockMasterBehavior::Slow, &tasks).await;
    let second = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
    let http = authority.client(&[&first, &second], &tasks);
    let read = async {
        while first.request_count() < 1 {
            tokio::task::yield_now().await;
        }
        assert_eq!(send(&http, Method::GET).await.unwrap(), 200);
        first.gate.notify_waiters();
    };
    let (written, ()) = tokio::join!(send(&http, Method::POST), read);
    assert_eq!((written.unwrap(), second.request_count()), (200, 1));
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn connections_are_not_reused_after_certificate_rotation() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let master = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
    let http = authority.client(&[&master], &tasks);
    for _ in 0..2 {
        send(&http, Method::POST).await.unwrap();
    }
    let connected = || master.connected.load(Ordering::SeqCst);
    assert_eq!((connected(), master.request_count()), (1, 2), "the connection is reused");
    // Rotate the certificate while a request is in flight.
    master.set_behavior(MockMasterBehavior::Slow);
    let change = async {
        while master.request_count() < 3 {
            tokio::task::yield_now().await;
        }
        let access = Access { authority: authority.pem.clone().into_bytes(), ..Access::default() };
        http.set_credentials(&access).unwrap();
        master.gate.notify_one();
    };
    let (result, ()) = tokio::join!(send(&http, Method::POST), change);
    assert_eq!((result.unwrap(), connected()), (200, 1));
    master.set_behavior(MockMasterBehavior::Respond(200));
    send(&http, Method::POST).await.unwrap();
    assert_eq!(connected(), 2);
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_request_keeps_the_token_that_its_connection_was_opened_with() {
    let tasks = Tasks::new();
    let authority = TestCertificate::new();
    let master = MockMaster::start(&authority, MockMasterBehavior::Frozen, &tasks).await;

    let certificate = CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap();
    let config = tls_config_with_roots(TrustedCertificates::new([certificate].as_slice()), None);
    let tls = TlsConnector::from(Arc::new(config.unwrap()));
    let token = Some(HeaderValue::from_static("Bearer first"));
    let credentials = Credentials { tls: tls.clone(), authorization: token.clone() };
    let servers = Servers::new(vec![Server::parse(&master.url, None).unwrap()]);
    let pool = Arc::new(Connections::new(servers, HeaderMap::new(), credentials, tasks.clone()));
    let post = || pool.send(Request::post("/").body(Full::default()).unwrap());

    // The token is withdrawn during the handshake, as when a plugin returns a certificate instead.
    let withdraw = async {
        while master.connected.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        pool.set_credentials(Credentials { tls, authorization: None });
        master.set_behavior(MockMasterBehavior::Respond(200));
        master.gate.notify_one();
    };
    let (response, ()) = tokio::join!(post(), withdraw);
    response.unwrap();
    post().await.unwrap();

    assert_eq!(*master.authorizations.lock(), [token, None]);
    tasks.stop_token().cancel();
}

async fn open_stream(http: &Http) -> futures::stream::BoxStream<'static, Result<Bytes>> {
    let request = Request::builder().uri("/watch").body(Full::default()).unwrap();
    futures::StreamExt::boxed(http.lines(request).await.unwrap())
}

#[tokio::test]
async fn a_node_shares_one_connection_until_its_streams_run_out() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let master = MockMaster::start(&authority, MockMasterBehavior::Stream, &tasks).await;
    let http = authority.node_client(&[&master], &tasks);
    let connected = || master.connected.load(Ordering::SeqCst);
    let mut watches = futures::future::join_all((0..20).map(|_| open_stream(&http))).await;
    assert_eq!((send(&http, Method::POST).await.unwrap(), connected()), (200, 1));
    while watches.len() < sender::STREAMS_MAX {
        watches.push(open_stream(&http).await);
    }
    assert_eq!(connected(), 1);
    assert_eq!((send(&http, Method::POST).await.unwrap(), connected()), (200, 2));

    let upgrade = Request::builder().uri("/exec").header(header::UPGRADE, "SPDY/3.1");
    let response = http.send(upgrade.body(Full::default()).unwrap()).await.unwrap();
    assert_eq!((response.version(), connected()), (http::Version::HTTP_11, 3));
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_command_can_share_one_connection_between_many_streams() {
    let tasks = Tasks::new();
    let authority = TestCertificate::new();
    let master = MockMaster::start(&authority, MockMasterBehavior::Stream, &tasks).await;
    let http = authority.client(&[&master], &tasks);

    http.share_connection_between(100);
    let _streams = futures::future::join_all((0..100).map(|_| open_stream(&http))).await;
    assert_eq!((master.request_count(), master.connected.load(Ordering::SeqCst)), (100, 1));
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_nodes_watch_outlives_its_certificate_and_ends_with_its_master() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let master = MockMaster::start(&authority, MockMasterBehavior::Stream, &tasks).await;
    let http = authority.node_client(&[&master], &tasks);
    let mut watch = open_stream(&http).await;
    http.set_credentials(&authority.access(&[&master])).unwrap();
    assert_eq!(send(&http, Method::POST).await.unwrap(), 200);
    assert_eq!(master.connected.load(Ordering::SeqCst), 2);
    assert!(watch.next().now_or_never().is_none(), "the watch has ended");
    http.servers().all()[0].disconnect();
    let end = tokio::time::timeout(TEST_TIMEOUT, watch.next()).await.expect("the watch ends");
    assert!(end.unwrap().is_err());
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_node_fails_over_and_does_not_repeat_a_lost_write() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let first = MockMaster::start(&authority, MockMasterBehavior::Disconnect, &tasks).await;
    let second = MockMaster::start(&authority, MockMasterBehavior::Respond(200), &tasks).await;
    let alone = authority.node_client(&[&first], &tasks);
    let lost = send(&alone, Method::POST).await.unwrap_err();
    assert_eq!((lost.code, first.request_count()), (504, 1), "{lost}");
    let http = authority.node_client(&[&first, &second], &tasks);
    assert_eq!(send(&http, Method::GET).await.unwrap(), 200);
    assert_eq!(http.servers().all()[0].url, second.url);
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_node_repeats_a_throttled_request_a_few_times() {
    let (tasks, authority) = (Tasks::new(), TestCertificate::new());
    let master = MockMaster::start(&authority, MockMasterBehavior::Throttle, &tasks).await;
    let http = authority.node_client(&[&master], &tasks);
    assert_eq!((send(&http, Method::POST).await.unwrap(), master.request_count()), (429, 6));
    tasks.stop_token().cancel();
}
