//! Tests of controllers against the real API server, for guarantees that depend on its transactions.
//!
//! The scenarios cannot cover these: they run in virtual time on a fake server that neither validates nor
//! charges quotas.

mod device_claims;
mod helm;
mod queues;
mod stacks;

use std::sync::Arc;
use std::time::Duration;

use clusterd::client::{Client, SharedClient, Target, WriteOptions};
use clusterd::controllers::{self, ApiServers, ManagerContext, ServedKind};
use clusterd::object::{Gvr, Value};
use clusterd::reconcile::Informers;
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::tasks::Tasks;
use serde_json::json;

use crate::support::api::Server;

/// The timeout for reaching an expected state.
const TIMEOUT: Duration = Duration::from_secs(120);
const MERGE: &str = "application/merge-patch+json";

fn start(server: &Server, tasks: &Tasks) {
    let admin: SharedClient = Arc::new(server.local("admin"));
    let client = admin.clone();
    let served = |(resource, kind): (&str, &str)| ServedKind {
        gvr: Gvr::new("", "v1", resource),
        kind: kind.to_owned(),
        namespaced: true,
        deletable: true,
    };
    let kinds = [("pods", "Pod"), ("secrets", "Secret")].map(served).to_vec();
    let context = ManagerContext {
        informers: Informers::new(admin, tasks),
        client_for: Arc::new(move |_| client.clone()),
        clock: SystemClock::shared(),
        kinds: Arc::new(move || kinds.clone()),
        root_ca: "CERTIFICATE".to_owned(),
        servers: ApiServers {
            service_ip: "10.43.0.1".parse().unwrap(),
            addresses: tokio::sync::watch::channel(vec!["192.0.2.1".parse().unwrap()]).1,
            port: 6443,
        },
        pod_cidrs: crate::support::pod_cidrs(),
        sign: Arc::new(|_, _, _| Err("this test has no CA".to_owned())),
    };
    controllers::run(&context, Default::default(), Default::default(), tasks);
}

/// Polls an object until `predicate` holds, and returns it.
async fn until(server: &Server, path: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    let wait = async {
        loop {
            let object = server.get(path).await.value;
            if predicate(&object) {
                return object;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    match tokio::time::timeout(TIMEOUT, wait).await {
        Ok(object) => object,
        Err(_) => panic!("timed out waiting for {path}: {}", server.get(path).await.text),
    }
}

#[tokio::test]
async fn concurrently_created_nodes_get_distinct_pod_cidrs() {
    const NODES: usize = 12;
    let (server, tasks) = (Server::start().await, Tasks::new());
    start(&server, &tasks);
    let create = |number: usize| {
        let server = &server;
        async move {
            let node = json!({"metadata": {"name": format!("n{number}")}});
            assert_eq!(server.post("/api/v1/nodes", node).await.code, 201);
        }
    };
    futures::future::join_all((0..NODES).map(create)).await;
    let has_cidr = |node: &Value| node["spec"]["podCIDR"].is_string();
    let list = until(&server, "/api/v1/nodes", |list| {
        list["items"].as_array().is_some_and(|nodes| nodes.iter().all(has_cidr))
    });
    let list = list.await;
    let nodes = list["items"].as_array().unwrap();
    let mut cidrs: Vec<&str> =
        nodes.iter().map(|node| node["spec"]["podCIDR"].as_str().unwrap()).collect();
    cidrs.sort_unstable();
    cidrs.dedup();
    assert_eq!(cidrs.len(), NODES);
    let duplicate = json!({"metadata": {"name": "thief"}, "spec": {"podCIDR": cidrs[0]}});
    assert_eq!(server.post("/api/v1/nodes", duplicate.clone()).await.code, 422);
    let holder = nodes.iter().find(|node| node["spec"]["podCIDR"] == cidrs[0]).unwrap();
    let path = format!("/api/v1/nodes/{}", holder["metadata"]["name"].as_str().unwrap());
    assert_eq!(server.delete(&path, Value::Null).await.code, 200);
    assert_eq!(server.post("/api/v1/nodes", duplicate).await.code, 201);
    tasks.shutdown().await;
    server.stop().await;
}

#[tokio::test]
async fn a_quota_is_never_exceeded() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let (server, tasks) = (Server::start().await, Tasks::new());
    start(&server, &tasks);
    assert_eq!(server.post(SECRETS, json!({"metadata": {"name": "before"}})).await.code, 201);
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"secrets": "5"}}});
    assert_eq!(server.post("/api/v1/namespaces/default/resourcequotas", quota).await.code, 201);
    let path = "/api/v1/namespaces/default/resourcequotas/q";
    until(&server, path, |quota| quota["status"]["used"]["secrets"] == "1").await;
    let create = |number: usize| {
        let server = &server;
        async move {
            let secret = json!({"metadata": {"name": format!("s{number}")}});
            let response = server.post(SECRETS, secret).await;
            assert!(
                response.code == 201 || response.text.contains("exceeded quota: q"),
                "{response:?}"
            );
            response.code == 201
        }
    };
    let created = futures::future::join_all((0..20).map(create)).await;
    assert_eq!(created.iter().filter(|created| **created).count(), 4);
    assert_eq!(server.get(path).await.value["status"]["used"]["secrets"], "5");
    assert_eq!(server.delete(&format!("{SECRETS}/before"), Value::Null).await.code, 200);
    assert_eq!(server.get(path).await.value["status"]["used"]["secrets"], "4");
    tasks.shutdown().await;
    server.stop().await;
}

#[tokio::test]
async fn evictions_are_limited_by_the_disruption_budget() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let (server, tasks) = (Server::start().await, Tasks::new());
    start(&server, &tasks);
    for name in ["a", "b"] {
        let pod = json!({"metadata": {"name": name, "labels": {"app": "x"}},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(server.post(PODS, pod).await.code, 201);
        let ready = json!([{"type": "Ready", "status": "True"}]);
        let status = json!({"status": {"phase": "Running", "conditions": ready}});
        assert_eq!(server.patch(&format!("{PODS}/{name}/status"), MERGE, status).await.code, 200);
    }
    let budget = json!({"metadata": {"name": "b"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}});
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    assert_eq!(server.post(budgets, budget).await.code, 201);
    let path = format!("{budgets}/b");
    until(&server, &path, |budget| budget["status"]["disruptionsAllowed"] == 1).await;
    // Use the in-process client, because kube's HTTP client retries after a 429.
    let client = server.local("admin");
    let evict = |name: &str| {
        let body = json!({"apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": name, "namespace": "default"}});
        let pods = Gvr::new("", "v1", "pods");
        let target = Target::object(&pods, "default", name).sub("eviction");
        let client = &client;
        async move { client.create(&target, body, &WriteOptions::default()).await }
    };
    evict("a").await.unwrap();
    let rejected = evict("b").await.unwrap_err();
    assert_eq!(rejected.code, 429, "{rejected}");
    assert_eq!(rejected.details.unwrap().causes[0].reason, "DisruptionBudget");
    let terminating = server.get(&format!("{PODS}/a")).await.value;
    assert!(terminating["metadata"]["deletionTimestamp"].is_string(), "{terminating}");
    until(&server, &path, |budget| budget["status"]["currentHealthy"] == 1).await;
    tasks.shutdown().await;
    server.stop().await;
}

#[tokio::test]
async fn a_pod_that_is_stuck_terminating_is_freed_from_its_quota_once() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
    let server = Server::start().await;
    for name in ["stuck", "running"] {
        let pod = json!({"metadata": {"name": name},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(server.post(PODS, pod).await.code, 201);
    }
    let stuck = format!("{PODS}/stuck");
    assert_eq!(server.delete(&stuck, json!({"gracePeriodSeconds": 1})).await.code, 200);
    tokio::time::sleep(Duration::from_secs(2)).await;

    let tasks = Tasks::new();
    start(&server, &tasks);
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "2"}}});
    assert_eq!(server.post(QUOTAS, quota).await.code, 201);
    let path = format!("{QUOTAS}/q");
    let counted = until(&server, &path, |quota| quota["status"]["used"].is_object()).await;
    assert_eq!(counted["status"]["used"]["pods"], "1");

    // Without the controller, nothing can hide a mistake of the API server.
    tasks.shutdown().await;
    assert_eq!(server.delete(&stuck, json!({"gracePeriodSeconds": 0})).await.code, 200);
    assert_eq!(server.get(&path).await.value["status"]["used"]["pods"], "1");
    server.stop().await;
}

#[tokio::test]
async fn label_keys_narrow_an_affinity_and_a_binding_ends_a_nomination() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let server = Server::start().await;
    let term = json!({"topologyKey": "zone", "labelSelector": {},
        "matchLabelKeys": ["hash"], "mismatchLabelKeys": ["tenant"]});
    let affinity =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let pod = json!({"metadata": {"name": "p", "labels": {"hash": "1", "tenant": "a"}},
        "spec": {"affinity": affinity, "containers": [{"name": "c", "image": "i"}]}});

    let created = server.post(PODS, pod).await.value;
    let terms = &created["spec"]["affinity"]["podAntiAffinity"];
    assert_eq!(
        terms["requiredDuringSchedulingIgnoredDuringExecution"][0]["labelSelector"],
        json!({"matchExpressions": [{"key": "hash", "operator": "In", "values": ["1"]},
            {"key": "tenant", "operator": "NotIn", "values": ["a"]}]})
    );

    let status = format!("{PODS}/p/status");
    let nomination = json!({"status": {"nominatedNodeName": "n"}});
    assert_eq!(server.patch(&status, MERGE, nomination.clone()).await.code, 200);
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "n"}});
    assert_eq!(server.post(&format!("{PODS}/p/binding"), binding).await.code, 201);
    assert!(server.get(&status).await.value["status"]["nominatedNodeName"].is_null());
    assert_eq!(server.patch(&status, MERGE, nomination).await.code, 422);
    server.stop().await;
}

#[tokio::test]
async fn a_failed_expansion_can_be_lowered_but_not_to_the_present_size() {
    const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
    let server = Server::start().await;
    let class = json!({"metadata": {"name": "growing"}, "provisioner": "example.com/d",
        "allowVolumeExpansion": true});
    assert_eq!(server.post("/apis/storage.k8s.io/v1/storageclasses", class).await.code, 201);
    let claim = json!({"metadata": {"name": "c"}, "spec": {"storageClassName": "growing",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "9Gi"}}}});
    assert_eq!(server.post(CLAIMS, claim).await.code, 201);

    let path = format!("{CLAIMS}/c");
    let failed = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"},
        "allocatedResources": {"storage": "9Gi"},
        "allocatedResourceStatuses": {"storage": "ControllerResizeInfeasible"}}});
    assert_eq!(server.patch(&format!("{path}/status"), MERGE, failed).await.code, 200);
    for (size, code) in [("2Gi", 200), ("1Gi", 422)] {
        let lowered = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        assert_eq!(server.patch(&path, MERGE, lowered).await.code, code, "{size}");
    }
    server.stop().await;
}
