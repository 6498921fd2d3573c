//! Tests that a streamed list equals the list encoded as one document, and is encoded as it is read.

use bytes::Bytes;
use http_body_util::BodyExt;

use super::*;
use crate::api::objects::partial::DECODES;
use crate::object::Gvk;
use crate::object::schema::encode;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const TABLE: &str = ";as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = ";as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const STORED: &str = "/api/v1/namespaces/a/events";
const CONVERTED: &str = "/apis/events.k8s.io/v1/namespaces/a/events";
const OBJECTS: usize = 60;

struct Server {
    api: Arc<Api>,
    store: Store,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

fn name(number: usize) -> String {
    format!("e{number:02}")
}

impl Server {
    /// Starts a server with Events that have no time, so that their Tables never change.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let server = Self { api: new_api_server(&store, &tasks), store, tasks, _dir: dir };

        for number in 0..OBJECTS {
            let labels = json!({"odd": (number % 2).to_string()});
            let event = json!({"apiVersion": "v1", "kind": "Event", "message": "a\n- []\n\n",
                "metadata": {"name": name(number), "namespace": "a", "labels": labels}});
            server.put(number, event.to_string()).await;
        }
        server
    }

    async fn put(&self, number: usize, value: String) {
        let put = Op::put(storage::key("events", "", "a", &name(number)), value);
        self.store.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();
    }

    async fn open(&self, path: &str, accept: &str) -> body::Reply {
        let request =
            http::Request::get(path).header("accept", accept).body(body::full("")).unwrap();
        let peer = Arc::new(chain::Peer { address: None, certificates: Vec::new() });
        chain::handle(self.api.clone(), peer, request).await
    }

    async fn get(&self, path: &str, accept: &str) -> Bytes {
        self.open(path, accept).await.collect().await.unwrap().to_bytes()
    }
}

fn names(list: &Value) -> Vec<&str> {
    let items = list.get("rows").unwrap_or(&list["items"]).as_array().unwrap();
    items.iter().map(|item| crate::object::meta::name(item.get("object").unwrap_or(item))).collect()
}

#[tokio::test]
async fn every_format_has_the_bytes_of_the_whole_document() {
    let server = Server::start().await;

    for (query, count, step) in [
        ("", OBJECTS, 1),
        ("limit=1", 1, 1),
        ("limit=41", 41, 1),
        ("labelSelector=odd=0", OBJECTS / 2, 2),
        ("labelSelector=odd=0&limit=25", 25, 2),
        ("labelSelector=none", 0, 1),
    ] {
        let expected: Vec<String> = (0..count).map(|number| name(number * step)).collect();
        for path in [STORED, CONVERTED].map(|path| format!("{path}?{query}")) {
            for shape in ["", TABLE, METADATA] {
                let compact = server.get(&path, &format!("{JSON}{shape}")).await;
                let list: Value = serde_json::from_slice(&compact).unwrap();
                assert_eq!(names(&list), expected, "{path} {shape}");
                assert_eq!(list["metadata"]["continue"].is_string(), query.contains("limit"));

                let pretty =
                    server.get(&format!("{path}&pretty=true"), &format!("{JSON}{shape}")).await;
                assert_eq!(pretty, format!("{list:#}\n"));
                assert_eq!(server.get(&path, &format!("{YAML}{shape}")).await, encode::yaml(&list));
                match shape {
                    "" => assert_eq!(server.get(&path, PROTOBUF).await, to_protobuf(&list)),
                    _ => assert_eq!(compact, list.to_string()),
                }
            }
        }
    }
    server.tasks.shutdown().await;
}

fn to_protobuf(list: &Value) -> Vec<u8> {
    let group = if list["apiVersion"] == "v1" { "" } else { "events.k8s.io" };
    let gvk = Gvk::new(group, "v1", "Event");

    let mut items = Vec::new();
    for item in list["items"].as_array().unwrap() {
        encode::append_list_item(&gvk, item, &mut items).unwrap();
    }
    encode::list_envelope(&gvk, &list["metadata"], items.len()).unwrap().wrap(&items)
}

#[tokio::test]
async fn objects_are_decoded_as_they_are_read_and_at_the_revision_of_the_list() {
    let server = Server::start().await;
    let mut unread = Vec::new();
    for (path, accept) in [
        (STORED, format!("{JSON}{TABLE}")),
        (STORED, format!("{JSON}{METADATA}")),
        (STORED, YAML.to_owned()),
        (STORED, PROTOBUF.to_owned()),
        (CONVERTED, JSON.to_owned()),
    ] {
        unread.push((server.get(path, &accept).await, server.open(path, &accept).await));
    }
    server.put(OBJECTS - 1, "{}".to_owned()).await;

    for (expected, mut reply) in unread {
        let mut received = Vec::new();
        let mut decodes = Vec::new();
        DECODES.set(0);
        while let Some(frame) = reply.frame().await {
            received.extend(frame.unwrap().into_data().unwrap());
            decodes.push(DECODES.take());
        }

        assert_eq!(received, expected);
        assert!(decodes.iter().all(|count| *count <= 5), "{decodes:?}");
        assert!(decodes.iter().sum::<usize>() > OBJECTS / 2, "{decodes:?}");
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_list_or_watch_with_a_broken_object_never_looks_complete() {
    let server = Server::start().await;
    server.put(OBJECTS - 1, "{broken".to_owned()).await;

    assert!(server.open(STORED, YAML).await.collect().await.is_err());
    assert!(server.open(CONVERTED, JSON).await.collect().await.is_err());
    assert_eq!(server.open(STORED, PROTOBUF).await.status(), 500);

    let query =
        "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";
    let events = server.get(&format!("{CONVERTED}?{query}"), JSON).await;
    let mut events = std::str::from_utf8(&events).unwrap().lines();
    assert!(events.next_back().unwrap().starts_with(r#"{"type":"ERROR""#));
    assert!(events.all(|event| event.starts_with(r#"{"type":"ADDED""#)));

    server.put(0, "{broken".to_owned()).await;
    assert_eq!(server.open(STORED, YAML).await.status(), 500);
    server.tasks.shutdown().await;
}
