//! APIServices: proxying, identity, discovery, availability and controllers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clusterd::api::body::{self, Reply};
use clusterd::object::Value;
use futures::{StreamExt, stream};
use http::Response;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::backend::{Backend, RecordedRequest, json_reply};
use super::{MAPS, Master, assert_fails, eventually};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const WIDGETS: &str = "/apis/example.test/v1/namespaces/default/widgets";

/// A fake extension API server for widgets, without deletecollection.
#[derive(Default)]
struct Widgets {
    items: Mutex<Vec<Value>>,
    hangs: AtomicBool,
}

impl Widgets {
    async fn serve() -> (Arc<Self>, Arc<Backend>) {
        let widgets = Arc::new(Self::default());
        (widgets.clone(), Backend::start(move |recorded| widgets.respond(recorded)).await)
    }

    fn respond(&self, recorded: &RecordedRequest) -> Option<Reply> {
        let path: Vec<&str> = recorded.path.split('/').skip(1).collect();
        let empty = |code: u16, name: &str, value: &str| {
            Response::builder().status(code).header(name, value).body(body::full("")).ok()
        };
        let mut items = self.items.lock();
        let value = match (recorded.method.as_str(), path.as_slice()) {
            _ if self.hangs.load(Ordering::Relaxed) => return None,
            _ if recorded.query.contains("watch=true") => {
                let object = json!({"metadata": {"resourceVersion": "1"}});
                let event = format!("{}\n", json!({"type": "BOOKMARK", "object": object}));
                let events = stream::iter([Ok(event.into())]).chain(stream::pending());
                return Some(Response::new(body::stream(events)));
            }
            (_, ["openapi", "v3"]) => json!({"paths": {
                "apis/example.test/v1": {"serverRelativeURL": "/elsewhere?hash=A"},
                "apis/apps/v1": {"serverRelativeURL": "/elsewhere"}}}),
            (_, ["openapi", ..]) => json!({"openapi": "of widgets"}),
            (_, ["apis", _, _]) => json!({"resources": [
                {"name": "widgets/console", "kind": "Console", "namespaced": true, "verbs": null},
                {"name": "widgets", "kind": "Widget", "namespaced": true,
                    "verbs": ["create", "get", "list", "watch", "delete"]}]}),
            (_, [.., "console"]) => return empty(101, "upgrade", "echo"),
            (_, [.., "moved"]) => return empty(302, "location", "https://127.0.0.1/"),
            ("POST", _) => return json_reply(201, &recorded.body),
            ("DELETE", [.., "widgets"]) => return json_reply(405, &json!({})),
            (method, [.., "widgets", name]) => {
                match items.iter().position(|it| it["metadata"]["name"] == *name) {
                    Some(at) if method == "DELETE" => items.remove(at),
                    Some(at) => items[at].clone(),
                    None => return json_reply(404, &json!({})),
                }
            }
            _ => {
                let listed = items.iter().filter(|item| {
                    path.get(4).is_none_or(|namespace| item["metadata"]["namespace"] == *namespace)
                });
                json!({"kind": "WidgetList", "metadata": {"resourceVersion": "1"},
                    "items": listed.collect::<Vec<_>>()})
            }
        };
        json_reply(200, &value)
    }
}

/// Creates an APIService and then its Service, and waits until it is available.
async fn register(master: &Master, backend: &Backend, name: &str) {
    let (version, group) = name.split_once('.').unwrap();
    let api_service = json!({"metadata": {"name": name}, "spec": {
        "group": group, "version": version, "groupPriorityMinimum": 17900, "versionPriority": 1,
        "caBundle": backend.ca_bundle,
        "service": {"namespace": "default", "name": "backend", "port": backend.port}}});
    master.must("POST", API_SERVICES, api_service).await;
    wait_for_reason(master, name, "ServiceNotFound").await;
    let service = json!({"metadata": {"name": "backend"},
        "spec": {"type": "ExternalName", "externalName": "127.0.0.1"}});
    master.must("POST", SERVICES, service).await;
    wait_for_reason(master, name, "Passed").await;
}

async fn wait_for_reason(master: &Master, name: &str, reason: &str) {
    let path = format!("{API_SERVICES}/{name}");
    eventually(&format!("{name} is {reason}"), async || {
        master.get(&path).await.value["status"]["conditions"][0]["reason"] == reason
    })
    .await;
}

/// The first version of a group in aggregated discovery.
async fn discovered(master: &Master, group: &str) -> Value {
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let list = master.get_with("/apis", &[("accept", accept)]).await.value;
    let mut groups = list["items"].as_array().unwrap().iter();
    let versions = &groups.find(|it| it["metadata"]["name"] == group).unwrap()["versions"];
    versions.as_array().unwrap().last().unwrap().clone()
}

fn missing_owner() -> Value {
    json!([{"apiVersion": "v1", "kind": "Secret", "name": "gone", "uid": "gone"}])
}

#[tokio::test]
async fn requests_watches_upgrades_and_discovery_reach_the_backend() {
    let (master, (_, backend)) = (Master::start().await, Widgets::serve().await);
    register(&master, &backend, "v1.example.test").await;
    assert_eq!(master.must("POST", WIDGETS, json!({"a": 1})).await, json!({"a": 1}));
    let mut watch = master.open(&format!("GET {WIDGETS}?watch=true"), &[], Value::Null).await;
    let event = watch.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(String::from_utf8_lossy(&event).contains("BOOKMARK"));
    let upgrade = [("connection", "Upgrade"), ("upgrade", "echo")];
    let response = master.open(&format!("GET {WIDGETS}/w/console"), &upgrade, Value::Null).await;
    let mut console = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    console.write_u32(7).await.unwrap();
    assert_eq!(console.read_u32().await.unwrap(), 7);
    assert_fails(&master.get(&format!("{WIDGETS}/moved")).await, 502, "redirect");

    assert_eq!(master.get("/apis").await.value["groups"][1]["name"], "example.test");
    assert_eq!(master.get("/apis/example.test").await.value["preferredVersion"]["version"], "v1");
    let resource = &discovered(&master, "example.test").await["resources"][0];
    assert_eq!(resource["responseKind"]["kind"], "Widget");
    assert_eq!(resource["subresources"][0]["subresource"], "console");
    let index = master.get("/openapi/v3").await;
    assert!(!index.text.contains("elsewhere") && index.text.contains("apis/apps/v1?hash="));
    let url = index.value["paths"]["apis/example.test/v1"]["serverRelativeURL"].as_str().unwrap();
    assert_eq!(master.get(url).await.value["openapi"], "of widgets");
}

#[tokio::test]
async fn the_backend_sees_the_authenticated_user_and_no_other() {
    let (master, (_, backend)) = (Master::start().await, Widgets::serve().await);
    register(&master, &backend, "v1.example.test").await;
    let headers = [
        ("impersonate-user", "user"),
        ("impersonate-uid", "7"),
        ("impersonate-extra-a%2fb", "c"),
        ("authorization", "Basic forged"),
        ("x-remote-user", "forged"),
        ("x_remote_user", "forged"),
        ("x-remote-uid", "forged"),
        ("x-remote-group", "forged"),
        ("x-remote-extra-scopes", "forged"),
        ("connection", "x-remote-user"),
    ];
    assert_eq!(master.get_with(&format!("{WIDGETS}?marked"), &headers).await.code, 403);
    assert_eq!(master.get_with("/apis/example.test/v1?marked", &headers).await.code, 200);
    let recorded: Vec<RecordedRequest> =
        backend.take().into_iter().filter(|it| it.query == "marked").collect();
    let [recorded] = &recorded[..] else { panic!("not exactly one request: {recorded:?}") };
    let all = format!("{:?}", recorded.headers);
    assert!(!["forged", "impersonate", "connection"].iter().any(|it| all.contains(it)), "{all}");
    assert_eq!(recorded.headers["x-remote-user"], "user");
    assert_eq!(recorded.headers["x-remote-uid"], "7");
    assert_eq!(recorded.headers["x-remote-group"], "system:authenticated");
    assert_eq!(recorded.headers["x-remote-extra-a%2fb"], "c");

    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let published = master.get(path).await.value["data"].take();
    let ca = published["requestheader-client-ca-file"].as_str().unwrap();
    let (_, ca) = x509_parser::pem::parse_x509_pem(ca.as_bytes()).unwrap();
    let (_, leaf) =
        x509_parser::parse_x509_certificate(recorded.certificate.as_ref().unwrap()).unwrap();
    leaf.verify_signature(Some(ca.parse_x509().unwrap().public_key())).unwrap();
    let name = clusterd::certificates::common_name(leaf.subject());
    assert_eq!(published["requestheader-allowed-names"], json!([name]).to_string());
}

#[tokio::test]
async fn aggregated_objects_are_deleted_with_their_namespace_or_owner() {
    let (master, (widgets, backend)) = (Master::start().await, Widgets::serve().await);
    let widget = |namespace: &str, name: &str, owners: Value| {
        json!({"apiVersion": "example.test/v1", "kind": "Widget", "metadata": {"uid": name,
            "namespace": namespace, "name": name, "resourceVersion": "1", "ownerReferences": owners}})
    };
    let kept = widget("default", "kept", json!([]));
    let orphan = widget("default", "orphan", missing_owner());
    *widgets.items.lock() = vec![kept.clone(), orphan, widget("n", "inside", json!([]))];
    register(&master, &backend, "v1.example.test").await;
    master.must("POST", "/api/v1/namespaces", json!({"metadata": {"name": "n"}})).await;
    master.must("DELETE", "/api/v1/namespaces/n", Value::Null).await;
    master.wait_for_code("/api/v1/namespaces/n", 404).await;
    master.wait_for_code(&format!("{WIDGETS}/orphan"), 404).await;
    assert_eq!(*widgets.items.lock(), [kept]);
}

#[tokio::test]
async fn a_hanging_backend_blocks_neither_discovery_nor_garbage_collection() {
    let (mut master, (widgets, backend)) = (Master::start().await, Widgets::serve().await);
    register(&master, &backend, "v1.example.test").await;
    widgets.hangs.store(true, Ordering::Relaxed);
    let owner = json!({"apiVersion": "example.test/v1", "kind": "Widget", "name": "w", "uid": "w"});
    let owned = |name: &str, owners| json!({"metadata": {"name": name, "ownerReferences": owners}});
    master.must("POST", MAPS, owned("dependent", json!([owner]))).await;
    for restart in [false, true] {
        if restart {
            master.restart().await;
        }
        master.must("POST", MAPS, owned("orphan", missing_owner())).await;
        master.wait_for_code(&format!("{MAPS}/orphan"), 404).await;
        assert_eq!(discovered(&master, "apps").await["freshness"], "Current");
    }
    wait_for_reason(&master, "v1.example.test", "FailedDiscoveryCheck").await;
    assert_eq!(discovered(&master, "example.test").await["freshness"], "Stale");
    assert_fails(&master.get(WIDGETS).await, 503, "v1.example.test is not available");
    assert_eq!(master.get(&format!("{MAPS}/dependent")).await.code, 200, "its owner may exist");
    widgets.hangs.store(false, Ordering::Relaxed);
    master.wait_for_code(WIDGETS, 200).await;
}

#[tokio::test]
async fn an_api_service_replaces_the_built_in_metrics_until_it_is_deleted() {
    let (master, (_, backend)) = (Master::start().await, Widgets::serve().await);
    wait_for_reason(&master, "v1.", "Local").await;
    let served = async || {
        let list = master.get("/apis/metrics.k8s.io/v1beta1/nodes").await.value;
        let version = discovered(&master, "metrics.k8s.io").await;
        [list["kind"].clone(), version["resources"][0]["resource"].clone()]
    };
    register(&master, &backend, "v1beta1.metrics.k8s.io").await;
    assert_eq!(served().await, ["WidgetList", "widgets"]);
    master.must("DELETE", &format!("{API_SERVICES}/v1beta1.metrics.k8s.io"), Value::Null).await;
    assert_eq!(served().await, ["NodeMetricsList", "nodes"]);
}

#[tokio::test]
async fn a_custom_resource_has_a_local_api_service_while_it_is_defined() {
    let master = Master::start().await;
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let definition = json!({"metadata": {"name": "things.example.test"}, "spec": {
        "group": "example.test", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v2", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    master.must("POST", definitions, definition).await;
    wait_for_reason(&master, "v2.example.test", "Local").await;
    master.must("DELETE", definitions, Value::Null).await;
    master.wait_for_code(&format!("{API_SERVICES}/v2.example.test"), 404).await;
}
