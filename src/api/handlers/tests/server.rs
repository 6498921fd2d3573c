//! An API server that takes requests as text, so that tests can send what a `Value` cannot hold.

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;

use super::*;
use crate::object::meta;

pub(super) const JSON: &str = "application/json";
pub(super) const MERGE: &str = "application/merge-patch+json";
pub(super) const STRATEGIC: &str = "application/strategic-merge-patch+json";
pub(super) const JSON_PATCH: &str = "application/json-patch+json";
pub(super) const APPLY: &str = "application/apply-patch+yaml";

/// A server with the namespace `a`.
pub(super) struct TextServer {
    pub(super) api: Arc<Api>,
    pub(super) store: Store,
    pub(super) tasks: Tasks,
    _dir: tempfile::TempDir,
}

pub(super) struct Answer {
    pub(super) code: u16,
    pub(super) headers: HeaderMap,
    pub(super) bytes: Bytes,
}

impl Answer {
    /// Returns the object of a successful response.
    #[track_caller]
    pub(super) fn object(&self) -> Value {
        assert!(self.code < 300, "{:.500}", String::from_utf8_lossy(&self.bytes));
        serde_json::from_slice(&self.bytes).unwrap()
    }

    pub(super) fn status(&self) -> crate::object::Status {
        serde_json::from_slice(&self.bytes).unwrap()
    }

    #[track_caller]
    pub(super) fn assert_refused(&self, code: u16, text: &str) {
        let body = String::from_utf8_lossy(&self.bytes);
        assert!(self.code == code && self.status().message.contains(text), "{body:.500}");
    }
}

/// Returns the names in an object's `managedFields`.
pub(super) fn managers(object: &Value) -> Vec<&str> {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries.map(|entry| meta::text(entry, &["manager"])).collect()
}

impl TextServer {
    pub(super) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let api = new_api_server(&store, &tasks);
        make_namespace(&LocalClient::new(api.clone(), User::default(), "test")).await;
        Self { api, store, tasks, _dir: dir }
    }

    async fn send(&self, method: &str, path: &str, header: [&str; 2], text: String) -> Answer {
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header(header[0], header[1]).body(body::full(text)).unwrap();
        let peer = Arc::new(chain::Peer { address: None, certificates: Vec::new() });

        let reply = Box::pin(chain::handle(self.api.clone(), peer, request)).await;
        let (head, body) = reply.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        Answer { code: head.status.as_u16(), headers: head.headers, bytes }
    }

    pub(super) async fn get(&self, path: &str, accept: &str) -> Answer {
        self.send("GET", path, ["accept", accept], String::new()).await
    }

    pub(super) async fn post(&self, path: &str, object: &Value) -> Answer {
        self.send("POST", path, ["content-type", JSON], object.to_string()).await
    }

    pub(super) async fn put(&self, path: &str, object: &Value) -> Answer {
        self.send("PUT", path, ["content-type", JSON], object.to_string()).await
    }

    pub(super) async fn patch(&self, path: &str, media: &str, text: impl ToString) -> Answer {
        self.send("PATCH", path, ["content-type", media], text.to_string()).await
    }

    pub(super) async fn delete(&self, path: &str) -> Answer {
        self.send("DELETE", path, ["accept", JSON], String::new()).await
    }
}
