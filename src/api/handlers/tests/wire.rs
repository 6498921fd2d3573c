//! Tests of what clients see on a connection: WebSockets, HEAD over HTTP/2, and the form of lists.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::io::DuplexStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::*;
use crate::api::server;
use crate::stdx::net::websocket::normal_close_frame;

const MAPS: &str = "/api/v1/namespaces/a/configmaps";
const JSON: &str = "application/json";

struct Server {
    api: Arc<Api>,
    client: LocalClient,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

impl Server {
    /// Starts a server with the ConfigMaps "m1" and "m2".
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let api = new_api_server(&store, &tasks);
        let client = LocalClient::new(api.clone(), User::default(), "test");
        make_namespace(&client).await;

        let server = Self { api, client, tasks, _dir: dir };
        server.create(json!({"name": "m1"})).await.unwrap();
        server.create(json!({"name": "m2"})).await.unwrap();
        server
    }

    async fn create(&self, metadata: Value) -> Result<Value> {
        let maps = Target::all(&Gvr::new("", "v1", "configmaps"), "a");
        let map = json!({"metadata": metadata, "data": {"kind": "é"}});
        self.client.create(&maps, map, &WriteOptions::default()).await
    }

    fn connect(&self) -> DuplexStream {
        let (client, stream) = tokio::io::duplex(4096);
        let serving = server::connection(self.api.clone(), stream, None, Vec::new());
        self.tasks.spawn_once("server", serving);
        client
    }

    async fn watch(&self, query: &str, accept: &'static str) -> WebSocketStream<DuplexStream> {
        let url = format!("ws://server{MAPS}?watch=true&{query}");
        let mut request = url.into_client_request().unwrap();
        request.headers_mut().insert("accept", HeaderValue::from_static(accept));
        // The client fails unless the server selects a subprotocol.
        request.headers_mut().insert("sec-websocket-protocol", HeaderValue::from_static("any"));

        client_async(request, self.connect()).await.unwrap().0
    }

    async fn send_http2(&self, method: &str, path: &str, accept: &str) -> Response<Bytes> {
        let stream = TokioIo::new(self.connect());
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (mut sender, connection) = handshake.await.unwrap();
        self.tasks.spawn_once("client", async move { drop(connection.await) });

        let request = Request::builder().method(method).uri(format!("http://server{path}"));
        let request = request.header("accept", accept).body(Empty::<Bytes>::new()).unwrap();
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        Response::from_parts(head, body.collect().await.unwrap().to_bytes())
    }

    async fn get(&self, path: &str, accept: &str) -> Value {
        serde_json::from_slice(self.send_http2("GET", path, accept).await.body()).unwrap()
    }
}

async fn next_event(socket: &mut WebSocketStream<DuplexStream>) -> Value {
    match socket.next().await.unwrap().unwrap() {
        Message::Text(text) => serde_json::from_str(&text).unwrap(),
        other => panic!("not a text message: {other:?}"),
    }
}

#[tokio::test]
async fn a_websocket_gets_one_text_message_for_each_event() {
    let server = Server::start().await;
    let mut socket = server.watch("", JSON).await;
    server.create(json!({"name": "m3"})).await.unwrap();

    for name in ["m1", "m2", "m3"] {
        let event = next_event(&mut socket).await;
        assert_eq!(event["type"], "ADDED");
        assert_eq!(event["object"]["kind"], "ConfigMap");
        assert_eq!(event["object"]["metadata"]["name"], name);
    }

    socket.send(normal_close_frame()).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), normal_close_frame());
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn protobuf_events_have_no_length_and_a_timeout_closes_the_socket() {
    let server = Server::start().await;
    let socket = server.watch("timeoutSeconds=1", "application/vnd.kubernetes.protobuf").await;

    let messages: Vec<Message> = socket.take(3).map(|message| message.unwrap()).collect().await;
    for message in &messages[..2] {
        assert!(matches!(message, Message::Binary(event) if event.starts_with(b"\x0a\x05ADDED")));
    }
    assert_eq!(messages[2], normal_close_frame());
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_watched_table_equals_the_table_of_a_get() {
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let server = Server::start().await;

    let table = server.get(&format!("{MAPS}/m1"), accept).await;
    let event = next_event(&mut server.watch("", accept).await).await;

    let version = &table["rows"][0]["object"]["metadata"]["resourceVersion"];
    assert_eq!(event["object"]["metadata"], json!({"resourceVersion": version.as_str().unwrap()}));
    assert_eq!(event["object"]["metadata"], table["metadata"]);
    assert_eq!(event["object"]["columnDefinitions"], table["columnDefinitions"]);
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn an_item_of_a_list_is_its_object_without_the_type() {
    let server = Server::start().await;
    // In tests, a list of three is long enough to be streamed.
    server.create(json!({"name": "m3"})).await.unwrap();

    let mut object = server.get(&format!("{MAPS}/m1"), JSON).await;
    let fields = object.as_object_mut().unwrap();
    assert_eq!(fields.remove("apiVersion").unwrap(), "v1");
    assert_eq!(fields.remove("kind").unwrap(), "ConfigMap");

    for query in ["", "?limit=1", "?pretty=true"] {
        let list = server.get(&format!("{MAPS}{query}"), JSON).await;
        assert_eq!(list["kind"], "ConfigMapList");
        assert_eq!(list["items"][0], object, "{query}");
    }

    let accept = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let list = server.get(MAPS, accept).await;
    assert_eq!(list["items"][0], json!({"metadata": object["metadata"]}));
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn head_over_http2_has_the_headers_of_a_get_and_no_body() {
    let server = Server::start().await;

    for path in ["/version", "/livez", MAPS, "/api/v1/missing"] {
        let get = server.send_http2("GET", path, JSON).await;
        let head = server.send_http2("HEAD", path, JSON).await;

        assert_eq!(head.status(), get.status(), "{path}");
        assert_eq!(head.headers()["content-length"], get.body().len().to_string());
        assert!(head.body().is_empty());
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_create_with_a_resource_version_is_refused_only_after_the_other_checks() {
    let server = Server::start().await;

    let invalid = server.create(json!({"name": "Not valid", "resourceVersion": "1"})).await;
    assert_eq!(invalid.unwrap_err().code, 422);

    let valid = server.create(json!({"name": "valid", "resourceVersion": "1"})).await;
    assert!(valid.unwrap_err().message.contains("resourceVersion should not be set"));
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn an_error_is_yaml_for_a_client_that_prefers_yaml() {
    let server = Server::start().await;
    let missing = format!("{MAPS}/missing");

    let yaml = server.send_http2("GET", &missing, "application/yaml,application/json").await;
    assert_eq!(yaml.headers()["content-type"], "application/yaml");
    assert!(String::from_utf8_lossy(yaml.body()).contains("\nreason: NotFound\n"));
    assert_eq!(server.get(&missing, "application/json,application/yaml").await["code"], 404);
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn the_admission_of_a_collections_delete_has_no_name() {
    let server = Server::start().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"],
        "resources": ["configmaps"]});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "!has(request.name) && oldObject.metadata.name != ''"}]});
    let binding = json!({"policyName": "p", "validationActions": ["Deny"]});
    for (resource, spec) in
        [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
    {
        let all = Target::all(&Gvr::new("admissionregistration.k8s.io", "v1", resource), "");
        let object = json!({"metadata": {"name": "p"}, "spec": spec});
        server.client.create(&all, object, &WriteOptions::default()).await.unwrap();
    }

    assert_eq!(server.send_http2("DELETE", &format!("{MAPS}/m1"), JSON).await.status(), 422);
    assert_eq!(server.send_http2("DELETE", MAPS, JSON).await.status(), 200);
    server.tasks.shutdown().await;
}
