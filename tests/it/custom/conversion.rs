//! Tests CRD conversion with a webhook on loopback that upper-cases colors in v2.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use bytes::Bytes;
use clusterd::certificates;
use clusterd::stdx::tasks::{Policy, Tasks};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;

use super::*;

const ALL_V2: &str = "/apis/example.com/v2/namespaces/default/widgets";

#[derive(Default)]
struct Converter {
    /// The number of objects in each call.
    calls: Mutex<Vec<usize>>,
    broken: AtomicBool,
}

impl Converter {
    fn review(&self, mut review: Value) -> Value {
        let request = review["request"].take();
        let mut objects = request["objects"].as_array().unwrap().clone();
        self.calls.lock().push(objects.len());
        for object in &mut objects {
            let color = meta::text(object, &["spec", "color"]);
            let is_v1 = object["apiVersion"] == "example.com/v1";
            let color = if is_v1 { color.to_uppercase() } else { color.to_lowercase() };
            object["spec"]["color"] = color.into();
            object["apiVersion"] = request["desiredAPIVersion"].clone();
        }
        let status = if self.broken.load(Ordering::SeqCst) { "Failure" } else { "Success" };
        review["response"] = json!({"uid": request["uid"], "convertedObjects": objects,
            "result": {"status": status, "message": "out of order"}});
        review
    }

    fn take_calls(&self) -> Vec<usize> {
        std::mem::take(&mut self.calls.lock())
    }

    async fn connection(&self, tls: &tokio_rustls::TlsAcceptor, stream: tokio::net::TcpStream) {
        let Ok(stream) = tls.accept(stream).await else { return };
        let respond = |request: http::Request<hyper::body::Incoming>| async move {
            let body = request.into_body().collect().await?.to_bytes();
            let review = self.review(serde_json::from_slice(&body).unwrap());
            let response = http::Response::builder().header("content-type", "application/json");
            Ok::<_, hyper::Error>(
                response.body(Full::new(Bytes::from(review.to_string()))).unwrap(),
            )
        };
        let (io, service) =
            (hyper_util::rt::TokioIo::new(stream), hyper::service::service_fn(respond));
        let _ = hyper::server::conn::http1::Builder::new().serve_connection(io, service).await;
    }
}

/// Starts a server with the widgets a (red), b (blue) and c (red), stored as v1.
async fn start(tasks: &Tasks) -> (Server, Arc<Converter>) {
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let (certificate_pem, key_pem) = (made.cert.pem(), made.signing_key.serialize_pem());
    let bundle = base64::engine::general_purpose::STANDARD.encode(&certificate_pem);
    let certificate = Arc::new(certificates::SwapCertificate::default());
    certificate.set(&certificates::Identity { certificate_pem, key_pem }).unwrap();
    let tls = certificates::server_config(certificate, &[], &[b"http/1.1"]).unwrap();
    let socket = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let url = format!("https://{}/convert", socket.local_addr().unwrap());
    let converter = Arc::new(Converter::default());
    let shared =
        Arc::new((converter.clone(), tokio_rustls::TlsAcceptor::from(Arc::new(tls)), socket));
    for _ in 0..4 {
        let shared = shared.clone();
        tasks.spawn_loop("webhook", Policy::Once, move || {
            let shared = shared.clone();
            async move {
                let (converter, tls, socket) = &*shared;
                loop {
                    converter.connection(tls, socket.accept().await?.0).await;
                }
            }
        });
    }
    let mut crd = definition();
    crd["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"], "clientConfig": {"url": url, "caBundle": bundle}}});
    let server = serve(crd).await;
    for (name, color) in [("a", "red"), ("b", "blue"), ("c", "red")] {
        ok(server.post(ALL, widget(name, json!({ "color": color }))).await);
    }
    (server, converter)
}

async fn colors(server: &Server, path: &str) -> Value {
    let list = ok(server.get(path).await);
    list["items"].as_array().unwrap().iter().map(|item| item["spec"]["color"].clone()).collect()
}

#[tokio::test]
async fn a_list_is_converted_in_one_call_and_an_empty_update_migrates() {
    let tasks = Tasks::new();
    let (server, converter) = start(&tasks).await;
    assert_eq!(colors(&server, ALL).await, json!(["red", "blue", "red"]));
    let red = format!("{ALL_V2}?fieldSelector=spec.color%3DRED");
    assert_eq!(colors(&server, &red).await, json!(["RED", "RED"]));
    assert_eq!(converter.take_calls(), [3]);

    let swap =
        [("/spec/versions/0/storage", false.into()), ("/spec/versions/1/storage", true.into())];
    assert_eq!(set(&server, &swap).await["status"]["storedVersions"], json!(["v1", "v2"]));
    let migrated = ok(server.patch(ONE, MERGE, json!({})).await);
    assert_eq!(ok(server.patch(ONE, MERGE, json!({})).await), migrated);
    converter.take_calls();
    assert_eq!(colors(&server, ALL).await, json!(["red", "blue", "red"]));
    assert_eq!(colors(&server, ALL_V2).await, json!(["RED", "BLUE", "RED"]));
    assert_eq!(converter.take_calls(), [1, 2]);

    let events = server.follow(&format!("{red}&watch=1")).await;
    for color in ["green", "grey", "red"] {
        ok(server.patch(ONE, MERGE, json!({"spec": {"color": color}})).await);
    }
    let events: Vec<String> = events.take(4).map(|(kind, _)| kind).collect().await;
    assert_eq!(events, ["ADDED", "ADDED", "DELETED", "ADDED"]);
    server.stop().await;
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_failed_conversion_fails_lists_writes_and_watches() {
    let tasks = Tasks::new();
    let (server, converter) = start(&tasks).await;
    let events = server.follow(&format!("{ALL_V2}?watch=1")).await;
    converter.broken.store(true, Ordering::SeqCst);
    let failure = "conversion webhook for example.com/v1, Kind=Widget failed: out of order";
    for path in ["", "/a", "?watch=1", "?labelSelector=a"] {
        assert_fails(server.get(&format!("{ALL_V2}{path}")).await, 500, failure);
    }
    let mut new = widget("d", json!({}));
    new["apiVersion"] = "example.com/v2".into();
    assert_fails(server.post(ALL_V2, new).await, 500, "out of order");
    ok(server.delete(ONE, Value::Null).await);
    let events: Vec<String> = events.map(|(kind, _)| kind).collect().await;
    assert_eq!(events, ["ADDED", "ADDED", "ADDED", "ERROR"]);
    assert_eq!(colors(&server, ALL).await, json!(["blue", "red"]));
    server.stop().await;
    tasks.shutdown().await;
}
