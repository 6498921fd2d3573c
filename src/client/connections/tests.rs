//! Masters that answer, refuse, hang up or say nothing at all, and what a client makes of it.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::server::conn::http1 as serving;
use hyper::service::service_fn;
use rustls::pki_types::PrivateKeyDer;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::client::http::Http;
use crate::client::kubeconfig::Access;

/// How long anything may take before it counts as never.
const PATIENCE: Duration = Duration::from_secs(60);

/// What a master does with requests.
#[derive(Clone, Copy, Default)]
enum Does {
    Answer(u16),
    /// Answers, and says which revision it has come to.
    Reach(u64),
    /// Answers when the test opens the gate, and at once when it is asked whether it is well.
    Wait,
    /// The same, and does not even greet who connects: its process is stopped.
    Stop,
    /// 503, and says that nothing was done.
    Refuse,
    /// Reads the request and is gone.
    #[default]
    HangUp,
    /// An answer without an end.
    Stream,
}

/// A certificate that all masters of a test show, and which their clients believe.
struct Authority {
    pem: String,
    tls: TlsAcceptor,
}

impl Authority {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let der = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], der)
            .unwrap();
        Self { pem: certificate.pem(), tls: TlsAcceptor::from(Arc::new(config)) }
    }

    fn client(&self, masters: &[&Master], tasks: &Tasks) -> Http {
        let mut urls = masters.iter().map(|master| master.url.clone());
        let access = Access {
            server: urls.next().unwrap(),
            others: urls.collect(),
            authority: self.pem.clone().into_bytes(),
            ..Access::default()
        };
        Http::new(&access, "test", tasks.clone()).unwrap()
    }
}

#[derive(Default)]
struct Master {
    url: String,
    does: Arc<Mutex<Does>>,
    asked: Arc<AtomicUsize>,
    connected: Arc<AtomicUsize>,
    gate: Arc<Notify>,
    _held: Option<TcpListener>,
}

type Body = BoxBody<Bytes, Infallible>;

fn answer(does: Does) -> std::io::Result<Response<Body>> {
    let (code, body) = match does {
        Does::HangUp => return Err(std::io::Error::other("gone")),
        Does::Answer(code) => (code, Full::default().boxed()),
        Does::Reach(_) => (200, Full::default().boxed()),
        Does::Wait | Does::Stop => (200, Full::default().boxed()),
        Does::Refuse => (503, Full::default().boxed()),
        Does::Stream => {
            let never = futures::stream::pending::<std::result::Result<Frame<Bytes>, _>>();
            (200, BodyExt::boxed(StreamBody::new(never)))
        }
    };
    let mut response = Response::builder().status(code);
    if matches!(does, Does::Refuse) {
        response = response.header(header::RETRY_AFTER, 1);
    }
    if let Does::Reach(revision) = does {
        response = response.header(REVISION, revision);
    }
    Ok(response.body(body).unwrap())
}

impl Master {
    async fn start(authority: &Authority, does: Does, tasks: &Tasks) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let master = Self { url, does: Arc::new(Mutex::new(does)), ..Self::default() };
        let (tls, all) = (authority.tls.clone(), tasks.clone());
        let (does, gate) = (master.does.clone(), master.gate.clone());
        let (asked, connected) = (master.asked.clone(), master.connected.clone());
        tasks.spawn_once("master", async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let (tls, does, gate, asked) =
                    (tls.clone(), does.clone(), gate.clone(), asked.clone());
                connected.fetch_add(1, Ordering::SeqCst);
                all.spawn_once("connection", async move {
                    let is_stopped = matches!(*does.lock(), Does::Stop);
                    if is_stopped {
                        gate.notified().await;
                    }
                    let Ok(stream) = tls.accept(tcp).await else { return };
                    let service = service_fn(move |request: Request<Incoming>| {
                        asked.fetch_add(1, Ordering::SeqCst);
                        let (does, gate) = (*does.lock(), gate.clone());
                        let is_check = request.uri().path() == "/readyz";
                        async move {
                            if matches!(does, Does::Wait | Does::Stop) && !is_check {
                                gate.notified().await;
                            }
                            answer(does)
                        }
                    });
                    let connection = serving::Builder::new();
                    let _ = connection.serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        master
    }

    /// One whose process takes connections no more: the kernel still does.
    async fn silent() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        Self { url, _held: Some(listener), ..Self::default() }
    }

    fn does(&self, what: Does) {
        *self.does.lock() = what;
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }
}

async fn ask(http: &Http, method: Method) -> Result<u16> {
    let request = Request::builder().method(method).uri("/version").body(Full::default());
    Ok(http.send(request.unwrap()).await?.status().as_u16())
}

#[tokio::test]
async fn a_dead_or_silent_master_is_passed_over_and_not_asked_again() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let silent = Master::silent().await;
    let good = Master::start(&authority, Does::Answer(200), &tasks).await;
    let dead = Master { url: "https://127.0.0.1:1".to_owned(), ..Master::silent().await };
    for method in [Method::GET, Method::POST] {
        let http = authority.client(&[&dead, &silent, &good], &tasks);
        assert_eq!(ask(&http, method).await.unwrap(), 200);
        assert_eq!(http.servers().all()[0].url, good.url);
    }
    let http = authority.client(&[&dead], &tasks);
    let error = ask(&http, Method::GET).await.unwrap_err().message;
    assert!(error.starts_with("Unable to connect to the server: 127.0.0.1:1: "), "{error}");
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_write_is_repeated_only_when_it_was_surely_not_carried_out() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let first = Master::start(&authority, Does::HangUp, &tasks).await;
    let second = Master::start(&authority, Does::Answer(200), &tasks).await;
    let client = || authority.client(&[&first, &second], &tasks);
    let lost = ask(&client(), Method::POST).await.unwrap_err();
    assert_eq!((lost.code, first.asked(), second.asked()), (504, 1, 0), "{lost}");
    assert!(lost.message.contains("may have been carried out or not"), "{lost}");
    assert_eq!(ask(&client(), Method::GET).await.unwrap(), 200);

    for (does, code, others) in [(Does::Refuse, 200, 2), (Does::Answer(503), 503, 2)] {
        first.does(does);
        assert_eq!(ask(&client(), Method::POST).await.unwrap(), code);
        assert_eq!(second.asked(), others);
    }
    // Nobody can: the answer is theirs, and nobody is asked for ever.
    second.does(Does::Refuse);
    first.does(Does::Refuse);
    assert_eq!(ask(&client(), Method::POST).await.unwrap(), 503);
    assert_eq!(second.asked(), 3);
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_master_that_the_cluster_left_behind_is_believed_no_more() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let old = Master::start(&authority, Does::Reach(1_000), &tasks).await;
    let new = Master::start(&authority, Does::Refuse, &tasks).await;
    let http = authority.client(&[&old, &new], &tasks);
    assert_eq!(ask(&http, Method::GET).await.unwrap(), 200, "there is no other yet");
    old.does(Does::Refuse);
    new.does(Does::Reach(1_001 + LEFT_BEHIND_REVISIONS));
    assert_eq!(ask(&http, Method::GET).await.unwrap(), 200);

    old.does(Does::Reach(1_000));
    new.does(Does::Refuse);
    for method in [Method::GET, Method::POST] {
        assert_eq!(ask(&http, method).await.unwrap(), 503, "better nobody than the old one");
    }
    new.does(Does::HangUp);
    let told = ask(&http, Method::GET).await.unwrap_err().message;
    assert!(told.contains("if this one counts, restart the process that asks"), "{told}");
    new.does(Does::Reach(2_000 + LEFT_BEHIND_REVISIONS));
    for method in [Method::POST, Method::GET] {
        assert_eq!(ask(&http, method).await.unwrap(), 200);
        assert_eq!(http.servers().all()[0].url, new.url);
    }
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn streams_of_a_master_that_lost_the_others_end_when_another_can_work() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let first = Master::start(&authority, Does::Stream, &tasks).await;
    let second = Master::start(&authority, Does::Answer(504), &tasks).await;
    let http = authority.client(&[&first, &second], &tasks);
    let watch = Request::builder().uri("/watch").body(Full::default()).unwrap();
    let mut body = http.send(watch).await.unwrap().into_body();
    first.does(Does::Answer(504));
    assert_eq!(ask(&http, Method::GET).await.unwrap(), 504);
    second.does(Does::Answer(200));
    assert_eq!(ask(&http, Method::GET).await.unwrap(), 200);
    assert!(body.frame().await.unwrap().is_err());
    assert_eq!(http.servers().all()[0].url, second.url);
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn streams_of_a_master_that_hangs_end_when_another_answers() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    for method in [Method::GET, Method::POST] {
        let first = Master::start(&authority, Does::Stream, &tasks).await;
        let second = Master::start(&authority, Does::Answer(200), &tasks).await;
        let http = authority.client(&[&first, &second], &tasks);
        let watch = Request::builder().uri("/watch").body(Full::default()).unwrap();
        let mut body = http.send(watch).await.unwrap().into_body();
        first.does(Does::Stop);
        assert_eq!(ask(&http, method).await.unwrap(), 200);
        // From here on all wait for a master that says nothing: time need not really pass.
        tokio::time::pause();
        let end = tokio::time::timeout(PATIENCE, body.frame()).await.expect("the stream ends");
        assert!(end.unwrap().is_err());
        tokio::time::resume();
    }
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_slow_master_keeps_its_streams_for_as_long_as_it_is_well() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let first = Master::start(&authority, Does::Stream, &tasks).await;
    let second = Master::start(&authority, Does::Answer(200), &tasks).await;
    let http = authority.client(&[&first, &second], &tasks);
    let watch = Request::builder().uri("/watch").body(Full::default()).unwrap();
    let mut body = http.send(watch).await.unwrap().into_body();
    first.does(Does::Wait);
    assert_eq!(ask(&http, Method::GET).await.unwrap(), 200);
    // The watch, the read, and whether it is well.
    let checked = async {
        while first.asked() < 3 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = body.frame() => panic!("the stream has ended"),
        () = checked => {}
    }
    for _ in 0..5 {
        assert_eq!(ask(&http, Method::GET).await.unwrap(), 200);
    }
    assert!(futures::FutureExt::now_or_never(body.frame()).is_none(), "the stream has ended");

    // Nobody asks it for anything now, and still it is found out when it is well no more.
    first.does(Does::Answer(504));
    tokio::time::pause();
    tokio::time::advance(WELL_PAUSE).await;
    tokio::time::resume();
    let others = async { while ask(&http, Method::GET).await.is_ok() {} };
    tokio::select! {
        end = body.frame() => assert!(end.unwrap().is_err()),
        () = others => panic!("the second answers"),
        () = tokio::time::sleep(PATIENCE) => panic!("the stream goes on"),
    }
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_write_under_way_at_a_slow_master_is_waited_for() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let first = Master::start(&authority, Does::Wait, &tasks).await;
    let second = Master::start(&authority, Does::Answer(200), &tasks).await;
    let http = authority.client(&[&first, &second], &tasks);
    let read = async {
        while first.asked() < 1 {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&http, Method::GET).await.unwrap(), 200);
        first.gate.notify_waiters();
    };
    let (written, ()) = tokio::join!(ask(&http, Method::POST), read);
    assert_eq!((written.unwrap(), second.asked()), (200, 1));
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn an_old_certificate_is_not_shown_again_once_there_is_a_new_one() {
    let (tasks, authority) = (Tasks::new(), Authority::new());
    let master = Master::start(&authority, Does::Answer(200), &tasks).await;
    let http = authority.client(&[&master], &tasks);
    for _ in 0..2 {
        ask(&http, Method::POST).await.unwrap();
    }
    let connected = || master.connected.load(Ordering::SeqCst);
    assert_eq!((connected(), master.asked()), (1, 2), "a connection is used again");
    // The certificate changes while a request is under way.
    master.does(Does::Wait);
    let change = async {
        while master.asked() < 3 {
            tokio::task::yield_now().await;
        }
        let access = Access { authority: authority.pem.clone().into_bytes(), ..Access::default() };
        http.identify_as(&access).unwrap();
        master.gate.notify_one();
    };
    let (answered, ()) = tokio::join!(ask(&http, Method::POST), change);
    assert_eq!((answered.unwrap(), connected()), (200, 1));
    master.does(Does::Answer(200));
    ask(&http, Method::POST).await.unwrap();
    assert_eq!(connected(), 2);
    tasks.stop_token().cancel();
}
