//! A DRA driver on one Unix socket, which `tests/it/runtime/dra.rs` uses too.
//!
//! It encodes its messages by hand, so that a wrong field number in the kubelet's types fails a test.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::encoding::{decode_varint, encode_varint};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_stream::wrappers::WatchStream;

pub(super) const NAME: &str = "dra.example.com";

/// Prepares the devices "a" and "b" of the pool "main", for the requests "for-a" and "for-b".
#[derive(Default)]
pub(super) struct Driver {
    version: &'static str,
    /// The prefix of its CDI names: `VENDOR/CLASS`.
    cdi_kind: String,
    /// The uids of the prepared claims.
    pub prepared: Mutex<BTreeSet<String>>,
    /// The methods that were called for each claim, in order.
    pub calls: Mutex<Vec<String>>,
    /// The error for every claim, unless it is empty.
    pub error: Mutex<&'static str>,
    /// What is wrong with the device "a", unless it is empty.
    pub fault: watch::Sender<&'static str>,
    server: Mutex<JoinSet<()>>,
}

impl Driver {
    /// Serves until the tokio runtime ends.
    pub fn start(node_dir: &Path, version: &'static str, cdi_kind: &str) -> Arc<Self> {
        let registry = node_dir.join("plugins_registry");
        std::fs::create_dir_all(&registry).unwrap();

        // The kubelet ignores a hidden socket, so it never finds one that does not listen yet.
        let listener = UnixListener::bind(registry.join(".new")).unwrap();
        std::fs::rename(registry.join(".new"), registry.join("dra.sock")).unwrap();

        let driver = Arc::new(Self { version, cdi_kind: cdi_kind.to_owned(), ..Self::default() });
        driver.server.lock().spawn(driver.clone().serve(listener));
        driver
    }

    async fn serve(self: Arc<Self>, listener: UnixListener) {
        let mut connections = JoinSet::new();
        while let Ok((socket, _)) = listener.accept().await {
            let driver = self.clone();
            let service = hyper::service::service_fn(move |call| driver.clone().respond(call));
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            connections.spawn(server.serve_connection(TokioIo::new(socket), service));
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> Result<http::Response<UnsyncBoxBody<Bytes, Infallible>>, hyper::Error> {
        let path = request.uri().path().to_owned();
        let body = request.into_body().collect().await?.to_bytes();
        let messages = if path == format!("/{}/NodeWatchResources", self.health_service()) {
            WatchStream::new(self.fault.subscribe()).map(health_report).boxed()
        } else {
            stream::iter([self.answer(&path, &body[5..])]).boxed()
        };

        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let frames = messages.map(data_frame).chain(stream::iter([Frame::trailers(trailers)]));
        Ok(http::Response::new(StreamBody::new(frames.map(Ok)).boxed_unsync()))
    }

    fn health_service(&self) -> &'static str {
        if self.version == "v1" { "v1.DRAResourceHealth" } else { "v1alpha1.DRAResourceHealth" }
    }

    fn answer(&self, path: &str, request: &[u8]) -> Vec<u8> {
        let service = format!("{}.DRAPlugin", self.version);
        if path == "/pluginregistration.Registration/GetInfo" {
            let health = field(4, self.health_service());
            return [field(1, "DRAPlugin"), field(2, NAME), field(4, service), health].concat();
        }
        let prefix = format!("/k8s.io.kubelet.pkg.apis.dra.{service}/");
        let Some(method) = path.strip_prefix(&prefix) else { return Vec::new() };

        let mut response = Vec::new();
        for claim in fields(1, request) {
            let uid = std::str::from_utf8(fields(2, claim)[0]).unwrap();
            let result = self.handle_claim(method, uid);
            response.extend(field(1, [field(1, uid), field(2, result)].concat()));
        }
        response
    }

    fn handle_claim(&self, method: &str, uid: &str) -> Vec<u8> {
        self.calls.lock().push(method.to_owned());
        let error = *self.error.lock();

        if method == "NodePrepareResources" {
            // Also a call that fails leaves something to clean up.
            self.prepared.lock().insert(uid.to_owned());
            return [self.device("a"), self.device("b"), field(2, error)].concat();
        }

        if error.is_empty() {
            self.prepared.lock().remove(uid);
        }
        field(1, error)
    }

    fn device(&self, name: &str) -> Vec<u8> {
        let request = field(1, format!("for-{name}"));
        let cdi_name = field(4, format!("{}={name}", self.cdi_kind));
        field(1, [request, field(2, "main"), field(3, name), cdi_name].concat())
    }
}

fn health_report(fault: &'static str) -> Vec<u8> {
    let id = field(1, [field(1, "main"), field(2, "a")].concat());
    let health = vec![2 << 3, if fault.is_empty() { 1 } else { 2 }];
    let mut timeout = vec![4 << 3];
    encode_varint(3600, &mut timeout);
    field(1, [id, health, timeout, field(5, fault)].concat())
}

fn data_frame(message: Vec<u8>) -> Frame<Bytes> {
    Frame::data([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into())
}

/// Encodes a string or a message.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = vec![(number << 3) | 2];
    encode_varint(content.as_ref().len() as u64, &mut bytes);
    bytes.extend(content.as_ref());
    bytes
}

/// Returns the fields with one number, of a message that has only strings and messages.
fn fields(number: u64, mut message: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while let Ok(key) = decode_varint(&mut message) {
        let length = decode_varint(&mut message).unwrap() as usize;
        if key >> 3 == number {
            found.push(&message[..length]);
        }
        message = &message[length..];
    }
    found
}
