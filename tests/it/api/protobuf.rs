//! Responses for clients that accept only protobuf.

use clusterd::object::Value;
use clusterd::object::schema::{builtin, decode};
use http::Request;
use http_body_util::BodyExt;
use prost::Message;
use serde_json::json;

use crate::support::api::Server;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[derive(Message)]
struct WatchEvent {
    #[prost(string, tag = "1")]
    kind: String,
    /// `RawExtension` has the layout of `BytesValue`.
    #[prost(message, tag = "2")]
    object: Option<Vec<u8>>,
}

async fn fetch(server: &Server, method: &str, path: &str, accept: &str) -> (String, Vec<u8>) {
    let request = Request::builder().method(method).uri(path).header("accept", accept);
    let response = server.send("admin", request.body(Vec::new()).unwrap()).await;
    let content_type = response.headers()["content-type"].to_str().unwrap().to_owned();
    (content_type, response.into_body().collect().await.unwrap().to_bytes().to_vec())
}

fn object(bytes: &[u8]) -> Value {
    decode::protobuf(bytes, &|kind| builtin().root(kind)).unwrap().1
}

#[tokio::test]
async fn objects_lists_watches_and_statuses_are_served_as_protobuf() {
    let server = Server::start().await;
    let map = server.post(MAPS, json!({"metadata": {"name": "m"}, "data": {"a": "b"}})).await.value;
    let path = format!("{MAPS}/m");
    let call = async |method: &str, path: &str| {
        let (content_type, bytes) = fetch(&server, method, path, PROTOBUF).await;
        assert_eq!(content_type, PROTOBUF);
        object(&bytes)
    };
    assert_eq!(call("GET", &path).await, map);
    assert_eq!(call("GET", MAPS).await["items"][0]["metadata"], map["metadata"]);
    let both = format!("{PROTOBUF}, application/json");
    assert_eq!(fetch(&server, "GET", &path, &both).await.0, "application/json");

    let watch = format!("{MAPS}?watch=true&timeoutSeconds=1");
    let (content_type, frames) = fetch(&server, "GET", &watch, PROTOBUF).await;
    assert_eq!(content_type, format!("{PROTOBUF};stream=watch"));
    let (length, event) = frames.split_first_chunk().unwrap();
    assert_eq!(u32::from_be_bytes(*length) as usize, event.len());
    let event = WatchEvent::decode(event).unwrap();
    assert_eq!((&*event.kind, object(&event.object.unwrap())), ("ADDED", map));

    assert_eq!(call("DELETE", &path).await["status"], "Success");
    assert_eq!(call("GET", &path).await["reason"], "NotFound");
    server.stop().await;
}

#[tokio::test]
async fn openapi_v2_is_served_as_protobuf() {
    let server = Server::start().await;
    let accept = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
    let (content_type, document) = fetch(&server, "GET", "/openapi/v2", accept).await;
    assert_eq!(content_type, accept.replace('@', "."));
    // Reads field 1, `swagger`, and skips the others.
    assert_eq!(String::decode(&document[..]).unwrap(), "2.0");
    assert_eq!(server.get("/openapi/v2").await.value["swagger"], "2.0");
    server.stop().await;
}
