//! Runs the scheduler with an extender on a loopback port.

use std::convert::Infallible;
use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::object::meta;
use crate::object::queue::{GANG, GANG_SIZE};
use crate::reconcile::Object;
use crate::scheduler::testing::LiveScheduler;

async fn start_with_silent_extender(settings: &str) -> (LiveScheduler, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    (LiveScheduler::start(&format!("extenders: [{{urlPrefix: '{url}', {settings}}}]")), listener)
}

/// Starts an extender that always gives one answer. Returns the bodies of its requests too.
async fn start(settings: &str, answer: Value) -> (LiveScheduler, Arc<Mutex<Vec<Value>>>) {
    let (world, listener) =
        start_with_silent_extender(&format!("httpTimeout: 60s, {settings}")).await;
    let calls: Arc<Mutex<Vec<Value>>> = Arc::default();

    let seen = calls.clone();
    let service = service_fn(move |request: http::Request<Incoming>| {
        let seen = seen.clone();
        let answer = answer.to_string();
        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            seen.lock().push(serde_json::from_slice(&body).unwrap());
            Ok::<_, Infallible>(http::Response::new(answer))
        }
    });
    world.tasks.spawn_once("extender", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut builder = http1::Builder::new();
            builder.keep_alive(false);
            builder.serve_connection(TokioIo::new(stream), service.clone()).await.ok();
        }
    });

    // The plugins prefer the node "b".
    world.add_pod("load", "1", json!({"nodeName": "a", "priority": 1}));
    (world, calls)
}

#[tokio::test]
async fn a_filter_applies_to_pods_and_gangs_and_gives_its_reasons() {
    let answer = json!({"nodes": {"items": [{"metadata": {"name": "a"}}]}, "failedNodes": {"b": "too warm"}});
    let (world, calls) = start("filterVerb: f", answer).await;
    for name in ["g", "h"] {
        let mut pod = world.add_pod(name, "0", json!({}));
        pod["metadata"]["annotations"] = json!({GANG: "g", GANG_SIZE: "2"});
        world.server.put(&Pod::gvr(), pod);
    }

    assert_eq!(world.place("p", "1", json!({})).await, "a");
    assert_eq!(meta::name(&calls.lock()[0]["Nodes"]["items"][1]), "b");
    assert!(world.place("q", "4", json!({})).await.contains("1 Insufficient cpu, 1 too warm"));
    world.wait_until(|| [world.outcome("g"), world.outcome("h")] == ["a", "a"]).await;
}

#[tokio::test]
async fn scores_count_for_the_pods_with_a_managed_resource() {
    let settings = "prioritizeVerb: p, weight: 1, nodeCacheCapable: true, \
                    managedResources: [{name: x.io/y, ignoredByScheduler: true}]";
    let (world, calls) = start(settings, json!([{"Host": "a", "Score": 10}])).await;
    assert_eq!(world.place("plain", "0", json!({})).await, "b");

    let containers = json!([{"name": "c", "resources": {"requests": {"x.io/y": "1"}}}]);
    assert_eq!(world.place("p", "0", json!({"containers": containers})).await, "a");
    assert_eq!(calls.lock().len(), 1);
    assert_eq!(calls.lock()[0]["NodeNames"], json!(["a", "b"]));
}

#[tokio::test]
async fn an_extender_chooses_among_the_victims() {
    let answer = json!({"NodeNameToMetaVictims": {"a": {"Pods": [{"UID": "load"}]}}});
    let (world, calls) = start("preemptVerb: p", answer).await;
    world.add_pod("cheap", "1", json!({"nodeName": "b"}));
    world.add_pod("p", "4", json!({"priority": 2}));

    let is_kept = |pod: Value| pod.is_object() && !meta::is_deleting(&pod);
    world.wait_until(|| !is_kept(world.get::<Pod>("load"))).await;
    assert!(is_kept(world.get::<Pod>("cheap")));
    assert_eq!(meta::name(&calls.lock()[0]["NodeNameToVictims"]["b"]["Pods"][0]), "cheap");
}

#[tokio::test]
async fn a_binder_is_called_instead_of_the_api_and_again_after_an_error() {
    let (world, calls) = start("bindVerb: b", json!({"Error": "busy"})).await;
    world.add_pod("p", "0", json!({}));
    world.wait_until(|| calls.lock().len() >= 2).await;

    let expected = json!({"PodName": "p", "PodNamespace": "default", "PodUID": "p", "Node": "b"});
    assert_eq!(calls.lock()[1], expected);
    assert_eq!(world.outcome("p"), "");
}

#[tokio::test]
async fn a_silent_extender_stops_pods_unless_it_is_ignorable() {
    let settings = "filterVerb: f, httpTimeout: 50ms";
    let (world, _listener) = start_with_silent_extender(settings).await;
    assert!(world.place("p", "0", json!({})).await.ends_with("/f: no answer within httpTimeout"));
    assert_eq!(world.get::<Pod>("p")["status"]["conditions"][0]["reason"], "SchedulerError");

    let (world, _listener) =
        start_with_silent_extender(&format!("{settings}, ignorable: true")).await;
    assert_eq!(world.place("p", "0", json!({})).await.len(), 1);
}
