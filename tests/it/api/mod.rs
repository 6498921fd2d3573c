//! Tests of the API server's kind-independent behaviour, over HTTPS.

mod changes;
mod flow_control;
mod layers;
mod manual_examples;
mod node_ports;
mod policies;
mod protobuf;
mod quota;
mod responses;
mod schema_upstream;
mod tenants;
mod test_server;

use clusterd::client::{Client, ListOptions, REVISION, Target, WriteOptions};
use clusterd::object::{Gvr, Value};
use futures::{SinkExt, StreamExt};
use http::{Method, Request};
use serde_json::json;

use crate::support::api::{JSON, Server, read};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"a": "1"}})
}

fn message(value: &Value) -> &str {
    value["message"].as_str().unwrap_or("")
}

#[tokio::test]
async fn every_discovered_resource_can_be_listed() {
    let server = Server::start().await;
    let groups = server.get("/apis").await.value["groups"].clone();
    let mut paths = vec!["/api/v1".to_owned()];
    for group in groups.as_array().unwrap() {
        for version in group["versions"].as_array().unwrap() {
            paths.push(format!("/apis/{}", version["groupVersion"].as_str().unwrap()));
        }
    }
    let mut listed = 0;
    for path in paths {
        let resources = server.get(&path).await.value["resources"].clone();
        for one in resources.as_array().unwrap() {
            let name = one["name"].as_str().unwrap();
            let has = |verb| one["verbs"].as_array().unwrap().contains(&json!(verb));
            if name.contains('/') || !has("list") {
                continue;
            }
            let list = server.get(&format!("{path}/{name}")).await;
            assert_eq!(list.code, 200, "{path}/{name}: {}", list.text);
            let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
            let table = server.call(Method::GET, &format!("{path}/{name}"), &table, "").await;
            assert_eq!(table.value["kind"], "Table", "{path}/{name}");
            listed += 1;
        }
    }
    assert!(listed > 50, "{listed}");
    server.stop().await;
}

#[tokio::test]
async fn create_get_update_and_delete() {
    let server = Server::start().await;
    let created = server.post(MAPS, map("m")).await;
    assert_eq!(created.code, 201);
    assert!(!created.value["metadata"]["uid"].as_str().unwrap().is_empty());
    assert!(created.headers.contains_key("audit-id"));
    // Clients use this header to detect stale masters.
    assert!(created.headers.contains_key(REVISION));
    let again = server.post(MAPS, map("m")).await;
    assert_eq!(
        (again.code.as_u16(), message(&again.value)),
        (409, "configmaps \"m\" already exists")
    );

    let path = format!("{MAPS}/m");
    let mut object = server.get(&path).await.value;
    assert_eq!(object, created.value);
    object["data"]["a"] = json!("2");
    let stale = object.clone();
    let put = server.put(&path, object.clone()).await;
    assert_eq!(put.code, 200);
    assert_ne!(put.value["metadata"]["resourceVersion"], object["metadata"]["resourceVersion"]);
    let conflict = server.put(&path, stale).await;
    assert_eq!(conflict.code, 409);
    assert!(message(&conflict.value).contains("the object has been modified"));
    let same = server.put(&path, put.value.clone()).await;
    assert_eq!(same.value, put.value, "a no-op update must not create a revision");
    let mut other = put.value.clone();
    other["metadata"]["uid"] = json!("another");
    assert_eq!(server.put(&path, other).await.code, 409);

    let deleted = server.delete(&path, Value::Null).await;
    assert_eq!(
        (&deleted.value["kind"], &deleted.value["status"]),
        (&json!("Status"), &json!("Success"))
    );
    assert_eq!(deleted.value["details"]["uid"], created.value["metadata"]["uid"]);
    let missing = server.get(&path).await;
    assert_eq!(
        (missing.code.as_u16(), message(&missing.value)),
        (404, "configmaps \"m\" not found")
    );
    server.stop().await;
}

#[tokio::test]
async fn finalizers_and_preconditions_block_deletion() {
    let server = Server::start().await;
    let mut object = map("f");
    object["metadata"]["finalizers"] = json!(["example.com/x"]);
    let created = server.post(MAPS, object).await.value;
    let path = format!("{MAPS}/f");
    let wrong = json!({"preconditions": {"uid": "other"}});
    assert_eq!(server.delete(&path, wrong).await.code, 409);
    let terminating = server.delete(&path, json!({"propagationPolicy": "Foreground"})).await.value;
    assert!(terminating["metadata"]["deletionTimestamp"].is_string(), "{terminating}");
    assert_eq!(
        terminating["metadata"]["finalizers"],
        json!(["example.com/x", "foregroundDeletion"])
    );
    let patch = json!({"metadata": {"finalizers": ["example.com/y"]}});
    let added = server.patch(&path, "application/merge-patch+json", patch).await;
    assert_eq!(added.code, 422, "{}", added.text);
    let patch = json!({"metadata": {"finalizers": null}});
    let last = server.patch(&path, "application/merge-patch+json", patch).await;
    assert_eq!(last.code, 200);
    assert_eq!(last.value["metadata"]["uid"], created["metadata"]["uid"]);
    assert_eq!(server.get(&path).await.code, 404);
    server.stop().await;
}

#[tokio::test]
async fn a_watch_delivers_each_matching_change_once() {
    let server = Server::start().await;
    let start = server.get(MAPS).await.value["metadata"]["resourceVersion"].clone();
    let start = start.as_str().unwrap();
    let mut object = map("w");
    object["metadata"]["labels"] = json!({"x": "1"});
    server.post(MAPS, object).await;
    let path = format!("{MAPS}/w");
    let label = |value: Value| json!({"metadata": {"labels": {"x": value}}});
    let merge = "application/merge-patch+json";
    server.patch(&path, merge, json!({"data": {"a": "2"}})).await;
    server.patch(&path, merge, label(json!("2"))).await;
    server.patch(&path, merge, label(json!("1"))).await;
    server.post(MAPS, map("other")).await;
    server.delete(&path, Value::Null).await;

    let query = format!("{MAPS}?watch=1&labelSelector=x%3D1&resourceVersion={start}");
    let events = server.watch(&query, 5).await;
    let kinds: Vec<&str> = events.iter().map(|(kind, _)| kind.as_str()).collect();
    assert_eq!(kinds, ["ADDED", "MODIFIED", "DELETED", "ADDED", "DELETED"]);
    let revisions: Vec<u64> = events
        .iter()
        .map(|(_, object)| object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap())
        .collect();
    assert!(revisions.is_sorted_by(|a, b| a < b), "{revisions:?}");

    let named =
        format!("{MAPS}?watch=1&fieldSelector=metadata.name%3Dother&resourceVersion={start}");
    assert_eq!(server.watch(&named, 1).await[0].1["metadata"]["name"], "other");
    server.stop().await;
}

#[tokio::test]
async fn watch_list_ends_initial_events_with_a_bookmark() {
    let server = Server::start().await;
    server.post(MAPS, map("a")).await;
    let query = format!(
        "{MAPS}?watch=1&sendInitialEvents=true&allowWatchBookmarks=true\
         &resourceVersionMatch=NotOlderThan"
    );
    let mut events = server.follow(&query).await;
    assert_eq!(events.next().await.unwrap().0, "ADDED");
    let (kind, bookmark) = events.next().await.unwrap();
    assert_eq!(kind, "BOOKMARK");
    assert_eq!(bookmark["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    server.post(MAPS, map("b")).await;
    assert_eq!(events.next().await.unwrap().1["metadata"]["name"], "b");
    let short = server.watch(&format!("{MAPS}?watch=1&timeoutSeconds=1"), 10).await;
    assert_eq!(short.len(), 2, "expected only the initial events");
    let refused = server.get(&format!("{MAPS}?watch=1&sendInitialEvents=true")).await;
    assert_eq!(refused.code, 422);
    server.stop().await;
}

#[tokio::test]
async fn resources_are_served_only_in_their_scope() {
    let server = Server::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole",
        "name": "cluster-admin"});
    let binding = json!({"metadata": {"name": "b"}, "roleRef": role});
    let namespaced = format!("{rbac}/namespaces/default/clusterrolebindings");
    assert_eq!(server.post(&namespaced, binding.clone()).await.code, 404);
    let all = format!("{rbac}/clusterrolebindings");
    assert_eq!(server.get(&all).await.value["items"], json!([]));
    assert_eq!(server.post(&all, binding).await.code, 201);
    assert_eq!(server.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await.code, 201);
    for path in ["nodes", "nodes/n", "nodes/n/status", "nodes/n/proxy/x", "namespaces"] {
        let response = server.get(&format!("/api/v1/namespaces/default/{path}")).await;
        assert_eq!(response.code, 404, "{path}: {}", response.text);
    }
    assert_eq!(server.get("/api/v1/watch/namespaces/default/nodes").await.code, 404);
    assert_eq!(server.get("/api/v1/namespaces/default").await.code, 200);

    assert_eq!(server.post("/api/v1/configmaps", map("m")).await.code, 405);
    server.post(MAPS, map("m")).await;
    assert_eq!(server.delete("/api/v1/configmaps", Value::Null).await.code, 405);
    assert_eq!(server.get("/api/v1/configmaps/m").await.code, 404);
    assert_eq!(server.get("/api/v1/configmaps").await.value["items"].as_array().unwrap().len(), 1);
    server.stop().await;
}

#[tokio::test]
async fn watch_by_name_returns_only_that_object() {
    let server = Server::start().await;
    for name in ["a", "b", "c"] {
        server.post(MAPS, map(name)).await;
    }
    let path = "/api/v1/watch/namespaces/default/configmaps/b";
    let events = server.watch(&format!("{path}?timeoutSeconds=1"), 10).await;
    let names: Vec<&Value> = events.iter().map(|(_, one)| &one["metadata"]["name"]).collect();
    assert_eq!(names, ["b"]);
    let other = server.get(&format!("{path}?fieldSelector=metadata.name%3Da")).await;
    assert_eq!(other.code, 400, "{}", other.text);
    server.stop().await;
}

#[tokio::test]
async fn paginated_list_is_a_consistent_snapshot() {
    let server = Server::start().await;
    for i in 0..5 {
        server.post(MAPS, map(&format!("m{i}"))).await;
    }
    let first = server.get(&format!("{MAPS}?limit=2")).await.value;
    assert_eq!(first["metadata"]["remainingItemCount"], 3);
    server.delete(&format!("{MAPS}/m3"), Value::Null).await;
    let mut token = first["metadata"]["continue"].as_str().unwrap().to_owned();
    let mut names = vec![];
    while !token.is_empty() {
        let page = server.get(&format!("{MAPS}?limit=2&continue={token}")).await.value;
        let version = &page["metadata"]["resourceVersion"];
        assert_eq!(version, &first["metadata"]["resourceVersion"]);
        let items = page["items"].as_array().unwrap().clone();
        names.extend(items.iter().map(|one| one["metadata"]["name"].as_str().unwrap().to_owned()));
        token = page["metadata"]["continue"].as_str().unwrap_or("").to_owned();
    }
    assert_eq!(names, ["m2", "m3", "m4"]);
    assert_eq!(server.get(&format!("{MAPS}?continue=nonsense")).await.code, 400);
    // Use the local client, because kube-rs would retry for minutes.
    let future = ListOptions { resource_version: "100000".to_owned(), ..ListOptions::default() };
    let all = Target::all(&Gvr::new("", "v1", "configmaps"), "default");
    let status = server.local("admin").list(&all, &future).await.unwrap_err();
    assert_eq!((status.code, status.reason.as_str()), (504, "Timeout"));
    let deleted = server.call(Method::DELETE, MAPS, &[], "").await;
    assert_eq!(deleted.value["items"].as_array().unwrap().len(), 4);
    assert_eq!(server.get(MAPS).await.value["items"], json!([]));
    server.stop().await;
}

#[tokio::test]
async fn all_four_patch_types_work() {
    let server = Server::start().await;
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let deployment = json!({"metadata": {"name": "d"}, "spec": {"selector": {"matchLabels":
        {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers":
        [{"name": "c", "image": "i:1"}]}}}});
    let created = server.post(path, deployment.clone()).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let path = format!("{path}/d");
    let containers = json!({"spec": {"template": {"spec": {"containers":
        [{"name": "e", "image": "i:2"}]}}}});
    let strategic = "application/strategic-merge-patch+json";
    let patched = server.patch(&path, strategic, containers.clone()).await.value;
    let list =
        |value: &Value| value["spec"]["template"]["spec"]["containers"].as_array().unwrap().len();
    assert_eq!((list(&patched), &patched["metadata"]["generation"]), (2, &json!(2)));
    let merge = "application/merge-patch+json";
    assert_eq!(list(&server.patch(&path, merge, containers).await.value), 1);
    let ops = json!([{"op": "replace", "path": "/spec/replicas", "value": 7}]);
    let patched = server.patch(&path, "application/json-patch+json", ops).await.value;
    assert_eq!(patched["spec"]["replicas"], 7);

    let apply = "application/apply-patch+yaml";
    let config = |replicas: u64| {
        json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "d"}, "spec": {"replicas": replicas}})
    };
    let by = |manager: &str| format!("{path}?fieldManager={manager}");
    let unnamed = server.patch(&path, apply, config(1)).await;
    assert_eq!(unnamed.code, 422, "{}", unnamed.text);
    let conflict = server.patch(&by("one"), apply, config(1)).await;
    assert_eq!(conflict.code, 409, "{}", conflict.text);
    let forced = server.patch(&format!("{}&force=true", by("one")), apply, config(1)).await;
    assert_eq!((forced.code.as_u16(), &forced.value["spec"]["replicas"]), (200, &json!(1)));
    let managers = forced.value["metadata"]["managedFields"].as_array().unwrap();
    assert!(managers.iter().any(|one| one["manager"] == "one" && one["operation"] == "Apply"));
    let scale = server.get(&format!("{path}/scale")).await.value;
    assert_eq!(
        (&scale["spec"]["replicas"], &scale["status"]["selector"]),
        (&json!(1), &json!("a=b"))
    );
    let unknown = server.patch(&path, "text/plain", json!({})).await;
    assert_eq!(unknown.code, 415);
    server.stop().await;
}

#[tokio::test]
async fn invalid_requests_are_rejected_and_store_nothing() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers":
        [{"name": "a", "image": "b", "foo": 1}]}});
    let strict = server.post(&format!("{pods}?fieldValidation=Strict"), pod.clone()).await;
    assert_eq!(strict.code, 400);
    assert!(message(&strict.value).contains("unknown field \"spec.containers[0].foo\""));
    let warned = server.post(&format!("{pods}?dryRun=All"), pod).await;
    assert_eq!(warned.code, 201, "{}", warned.text);
    let warning = warned.headers["warning"].to_str().unwrap().to_owned();
    assert_eq!(warning, "299 - \"unknown field \\\"spec.containers[0].foo\\\"\"");
    assert_eq!(server.get(pods).await.value["items"], json!([]));

    for (body, kind, code) in [
        ("{".to_owned(), "application/json", 400),
        ("a: [".to_owned(), "application/yaml", 400),
        ("x".repeat(4 << 20), "application/json", 413),
        ("[".repeat(10_000), "application/json", 400),
        ("{}".to_owned(), "text/plain", 415),
        (json!({"metadata": {"name": "x".repeat(300)}}).to_string(), "application/json", 422),
        (
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "x"}}).to_string(),
            "application/json",
            400,
        ),
        (
            json!({"metadata": {"name": "x", "namespace": "other"}}).to_string(),
            "application/json",
            400,
        ),
    ] {
        let headers = [("content-type", kind)];
        let response = server.call(Method::POST, MAPS, &headers, body.clone()).await;
        let start: String = body.chars().take(60).collect();
        assert_eq!(response.code, code, "{start}: {}", response.text);
        assert_eq!(response.value["kind"], "Status", "{start}");
    }
    assert_eq!(server.get(MAPS).await.value["items"], json!([]));
    let accept = [("accept", "text/plain")];
    assert_eq!(server.call(Method::GET, MAPS, &accept, "").await.code, 406);
    let large =
        json!({"metadata": {"name": "l"}, "revision": 1, "data": {"x": "x".repeat(1_600_000)}});
    let revisions = "/apis/apps/v1/namespaces/default/controllerrevisions";
    let large = server.post(revisions, large).await;
    assert_eq!(large.code, 413, "{}", message(&large.value));
    server.stop().await;
}

#[tokio::test]
async fn requests_are_authenticated_and_authorized() {
    let server = Server::start().await;
    let get = |path: &str| Request::builder().uri(path.to_owned()).body(Vec::new()).unwrap();
    let refused = read(server.send("nobody", get(MAPS)).await).await;
    assert_eq!(refused.code, 403);
    assert_eq!(
        message(&refused.value),
        "configmaps is forbidden: User \"nobody\" cannot list resource \"configmaps\" in API group \
         \"\" in the namespace \"default\""
    );
    assert_eq!(read(server.send("unknown", get(MAPS)).await).await.code, 401);
    assert_eq!(read(server.send("", get(MAPS)).await).await.code, 403);
    let health = server.get("/readyz?verbose").await;
    assert!(health.text.ends_with("readyz check passed\n"), "{}", health.text);
    let impersonated = Request::builder().uri(MAPS).header("impersonate-user", "nobody");
    let response = server.send("admin", impersonated.body(Vec::new()).unwrap()).await;
    assert_eq!(read(response).await.code, 403);
    let version = server.get("/version").await.value;
    let minor = version["minor"].as_str().unwrap();
    assert!(version["gitVersion"].as_str().unwrap().starts_with(&format!("v1.{minor}.")));
    server.stop().await;
}

#[tokio::test]
async fn generated_names_are_unique_and_bindings_happen_once() {
    let server = Server::start().await;
    let body = json!({"metadata": {"generateName": "g-"}});
    let (one, two) = (server.post(MAPS, body.clone()).await, server.post(MAPS, body).await);
    assert_ne!(one.value["metadata"]["name"], two.value["metadata"]["name"]);
    assert!(one.value["metadata"]["name"].as_str().unwrap().starts_with("g-"));

    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers":
        [{"name": "a", "image": "b"}]}});
    assert_eq!(server.post(pods, pod).await.code, 201);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    let path = format!("{pods}/p/binding");
    assert_eq!(server.post(&path, binding.clone()).await.code, 201);
    let again = server.post(&path, binding).await;
    assert_eq!(
        message(&again.value),
        "Operation cannot be fulfilled on pods/binding \"p\": pod p \
        is already assigned to node \"n\""
    );
    assert_eq!(server.get(&format!("{pods}/p")).await.value["spec"]["nodeName"], "n");
    let eviction = json!({"metadata": {"name": "p"}});
    assert_eq!(server.post(&format!("{pods}/p/eviction"), eviction).await.code, 201);
    server.stop().await;
}

#[tokio::test]
async fn local_client_matches_the_http_api() {
    let server = Server::start().await;
    let client = |name: &str| server.local(name);
    let maps = Gvr::new("", "v1", "configmaps");
    let all = Target::all(&maps, "default");
    let created = client("admin").create(&all, map("l"), &WriteOptions::default()).await.unwrap();
    let fetched = server.get(&format!("{MAPS}/l")).await.value;
    assert_eq!(created, fetched);
    let list = client("admin").list(&all, &ListOptions::default()).await.unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&list.items[0]).unwrap(), fetched);
    let refused = client("nobody").list(&all, &ListOptions::default()).await.unwrap_err();
    assert_eq!(refused.code, 403);
    server.stop().await;
}

#[tokio::test]
async fn serves_aggregated_discovery_openapi_and_yaml() {
    let server = Server::start().await;
    let accept =
        [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let response = server.call(Method::GET, "/apis", &accept, "").await;
    assert_eq!(response.value["kind"], "APIGroupDiscoveryList");
    let etag = response.headers["etag"].to_str().unwrap();
    let headers = [accept[0], ("if-none-match", etag)];
    assert_eq!(server.call(Method::GET, "/apis", &headers, "").await.code, 304);
    let index = server.get("/openapi/v3").await.value;
    let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap();
    let document = server.get(url).await.value;
    assert!(document["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"].is_object());
    let yaml = [("accept", "application/yaml"), JSON];
    let namespace = server.call(Method::GET, "/api/v1/namespaces/default", &yaml, "").await;
    assert!(namespace.text.contains("kind: Namespace"), "{}", namespace.text);
    server.stop().await;
}

#[tokio::test]
async fn streams_are_proxied_without_the_callers_credentials() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers":
        [{"name": "a", "image": "b"}]}});
    assert_eq!(server.post(pods, pod).await.code, 201);
    let log = server.get(&format!("{pods}/p/log?tailLines=3")).await;
    assert_eq!(log.text, "n /containerLogs/default/p/a?tailLines=3 secret=false");
    let wrong = server.get(&format!("{pods}/p/log?container=x")).await;
    assert_eq!(message(&wrong.value), "container x is not valid for pod p");

    // Every method is proxied to the pod, which has no IP yet.
    let proxy = format!("{pods}/p/proxy/x");
    let options = server.call(Method::OPTIONS, &proxy, &[], "").await;
    assert_eq!(options.value, server.get(&proxy).await.value);

    let exec = format!("{pods}/p/exec?command=sh&command=a%20b&stdin=true&stdout=true");
    let request = Request::builder().uri(&exec).body(Vec::new()).unwrap();
    let mut socket = server.client("admin").connect(request).await.unwrap().into_stream();
    let greeting = socket.next().await.unwrap().unwrap().into_text().unwrap();
    assert_eq!(
        greeting.as_str(),
        "n /exec/default/p/a?input=1&output=1&command=sh&command=a%20b secret=false"
    );
    socket.send("hello".into()).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap().into_text().unwrap().as_str(), "hello");
    let request = Request::builder().uri(&exec).body(Vec::new()).unwrap();
    assert!(server.client("nobody").connect(request).await.is_err());
    server.stop().await;
}

#[tokio::test]
async fn node_metrics_are_fetched_from_kubelets() {
    let server = Server::start().await;
    let nodes = "/apis/metrics.k8s.io/v1beta1/nodes";
    for (name, zone) in [("a", "x"), ("b", "y")] {
        let node = json!({"metadata": {"name": name, "labels": {"zone": zone}}});
        assert_eq!(server.post("/api/v1/nodes", node).await.code, 201);
    }
    let all = server.get(nodes).await.value;
    assert_eq!(all["kind"], "NodeMetricsList");
    let stable = server.get("/apis/metrics.k8s.io/v1/nodes/a").await.value;
    assert_eq!(stable["apiVersion"], "metrics.k8s.io/v1");
    assert_eq!(all["items"].as_array().unwrap().len(), 2);
    let some = server.get(&format!("{nodes}?labelSelector=zone%3Dy")).await.value;
    let some = some["items"].as_array().unwrap();
    assert_eq!((some.len(), &some[0]["metadata"]["name"]), (1, &json!("b")));
    assert_eq!(some[0]["usage"], json!({"cpu": "250m", "memory": "1Gi"}));
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = server.call(Method::GET, nodes, &accept, "").await.value;
    assert_eq!(table["rows"][0]["cells"], json!(["a", "250m", "1Gi", "15s"]));
    let missing = server.get(&format!("{nodes}/c")).await.value;
    assert_eq!(message(&missing), "nodemetrics.metrics.k8s.io \"c\" not found");
    // The same request through the in-process client.
    let target = Target::all(&Gvr::new("metrics.k8s.io", "v1beta1", "nodes"), "");
    let found = server.local("someone").list(&target, &ListOptions::default()).await.unwrap();
    assert_eq!(found.items.len(), 2);
    assert!(server.local("nobody").list(&target, &ListOptions::default()).await.is_err());
    server.stop().await;
}

#[tokio::test]
async fn reads_of_deprecated_resources_get_a_warning() {
    let server = Server::start().await;
    for (path, expected) in [
        ("/api/v1/endpoints", "v1 Endpoints is deprecated in v1.33+"),
        ("/api/v1/namespaces/default/endpoints/missing", "v1 Endpoints is deprecated in v1.33+"),
        ("/api/v1/componentstatuses", "v1 ComponentStatus is deprecated in v1.19+"),
    ] {
        let response = server.get(path).await;
        assert!(response.headers["warning"].to_str().unwrap().contains(expected), "{path}");
    }

    assert!(!server.get(MAPS).await.headers.contains_key("warning"));
    server.stop().await;
}

#[tokio::test]
async fn a_limit_range_without_a_name_is_stored_under_a_generated_one() {
    let server = Server::start().await;
    let ranges = "/api/v1/namespaces/default/limitranges";
    let created = server.post(ranges, json!({})).await.value;

    let name = created["metadata"]["name"].as_str().unwrap();
    assert_eq!(server.get(&format!("{ranges}/{name}")).await.value, created);
    server.stop().await;
}

#[tokio::test]
async fn a_dry_run_shows_the_default_target_of_a_v1_autoscaler() {
    let server = Server::start().await;
    let path = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers?dryRun=All";
    let autoscaler = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 2,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}}});

    let created = server.post(path, autoscaler).await.value;
    assert_eq!(created["spec"]["targetCPUUtilizationPercentage"], 80);
    server.stop().await;
}
