//! An HTTPS server that records its requests, to act as a webhook or an extension API server.

use std::convert::Infallible;
use std::sync::Arc;

use base64::Engine;
use clusterd::api::body::{self, Reply};
use clusterd::certificates;
use clusterd::object::Value;
use clusterd::stdx::tasks::Tasks;
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// A request that the backend received.
#[derive(Clone, Debug)]
pub struct RecordedRequest {
    pub method: String,
    pub path: String,
    pub query: String,
    pub headers: HeaderMap,
    /// The body parsed as JSON, or null.
    pub body: Value,
    pub bytes: bytes::Bytes,
    pub certificate: Option<CertificateDer<'static>>,
    /// The client's port, which identifies the connection.
    pub connection: u16,
}

/// Serves as the Service `default/backend` and as 127.0.0.1. Upgraded connections echo.
pub struct Backend {
    pub port: u16,
    pub ca_bundle: String,
    recorded: Mutex<Vec<RecordedRequest>>,
    /// `None` leaves the request without a response.
    respond: Box<dyn Fn(&RecordedRequest) -> Option<Reply> + Send + Sync>,
    tasks: Tasks,
}

pub fn base64(text: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(text)
}

pub fn json_reply(code: u16, value: &Value) -> Option<Reply> {
    Some(body::json(code.try_into().unwrap(), value))
}

impl Backend {
    pub async fn start(
        respond: impl Fn(&RecordedRequest) -> Option<Reply> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let names = ["127.0.0.1", "backend.default.svc"].map(str::to_owned);
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        let (certificate_pem, key_pem) = (made.cert.pem(), made.signing_key.serialize_pem());
        let certificate = Arc::new(certificates::SwapCertificate::default());
        certificate.set(&certificates::Identity { certificate_pem, key_pem }).unwrap();
        let tls = TlsAcceptor::from(Arc::new(
            certificates::server_config(certificate, &[], &[]).unwrap(),
        ));
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Arc::new(Self {
            port: socket.local_addr().unwrap().port(),
            ca_bundle: base64(&made.cert.pem()),
            recorded: Mutex::default(),
            respond: Box::new(respond),
            tasks: Tasks::new(),
        });
        let shared = backend.clone();
        backend.tasks.spawn_once("accept", async move {
            while let Ok((stream, _)) = socket.accept().await {
                shared.tasks.spawn_once("connection", shared.clone().serve(tls.clone(), stream));
            }
        });
        backend
    }

    /// The requests since the last call.
    pub fn take(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut self.recorded.lock())
    }

    async fn serve(self: Arc<Self>, tls: TlsAcceptor, stream: TcpStream) {
        let connection = stream.peer_addr().unwrap().port();
        let Ok(stream) = tls.accept(stream).await else { return };
        let certificate = stream.get_ref().1.peer_certificates().map(|chain| chain[0].clone());
        let service = service_fn(move |request| {
            self.clone().handle(request, connection, certificate.clone())
        });
        let serving = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        let _ = serving.with_upgrades().await;
    }

    async fn handle(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        connection: u16,
        certificate: Option<CertificateDer<'static>>,
    ) -> Result<Reply, Infallible> {
        let upgrade = hyper::upgrade::on(&mut request);
        self.tasks.spawn_once("echo", async move {
            let Ok(stream) = upgrade.await else { return };
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(stream));
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        });
        let (parts, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let recorded = RecordedRequest {
            method: parts.method.to_string(),
            path: parts.uri.path().to_owned(),
            query: parts.uri.query().unwrap_or("").to_owned(),
            headers: parts.headers,
            body: serde_json::from_slice(&body).unwrap_or_default(),
            bytes: body,
            certificate,
            connection,
        };
        self.recorded.lock().push(recorded.clone());
        match (self.respond)(&recorded) {
            Some(reply) => Ok(reply),
            None => std::future::pending().await,
        }
    }
}
