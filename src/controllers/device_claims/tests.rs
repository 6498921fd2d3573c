//! Tests the claim controllers on a fake server, with the scheduler's writes made by hand.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::api::resource::v1::ResourceSlice;

use super::provide::{ResourceClaimTemplate, name_prefix};
use super::*;
use crate::client::fake::FakeServer;
use crate::controllers::tests::context_for;
use crate::model::device_claims::FINALIZER;
use crate::object::{meta, names};
use crate::stdx::clock::TokioClock;

const START: &str = "2026-01-01T00:00:00Z";

struct Cluster {
    server: FakeServer,
    informers: Informers,
    tasks: Tasks,
}

async fn pass_seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

fn consumer(pod: &str) -> Value {
    json!({"resource": "pods", "name": pod, "uid": pod})
}

impl Cluster {
    fn start() -> Self {
        let tasks = Tasks::new();
        let clock = TokioClock::from(START.parse::<Timestamp>().unwrap());
        let server = FakeServer::new(clock.clone());
        let context = context_for(&server, clock, &tasks);
        start(&context, &tasks);
        Self { server, informers: context.informers, tasks }
    }

    /// Stores an object whose UID is its name.
    fn put<T: Object>(&self, name: &str, mut object: Value) {
        for (field, value) in [("namespace", "ns"), ("name", name), ("uid", name)] {
            meta::set(&mut object, &["metadata", field], value);
        }
        object["apiVersion"] = T::API_VERSION.into();
        object["kind"] = T::KIND.into();
        self.server.put(&T::gvr(), object);
    }

    fn put_running_pod(&self, name: &str, claim: &str) {
        let spec = json!({"nodeName": "n", "containers": [],
            "resourceClaims": [{"name": "gpu", "resourceClaimName": claim}]});
        self.put::<CachedPod>(name, json!({"spec": spec, "status": {"phase": "Running"}}));
    }

    fn put_pod_with_template(&self, name: &str) {
        let entry = json!({"name": "gpu", "resourceClaimTemplateName": "t"});
        self.put::<CachedPod>(name, json!({"spec": {"containers": [], "resourceClaims": [entry]}}));
    }

    fn put_allocated_claim(&self, name: &str, consumers: &[Value], tolerations: &Value) {
        let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "a",
            "tolerations": tolerations});
        let claim = json!({"metadata": {"finalizers": [FINALIZER]}, "spec": {},
            "status": {"allocation": {"devices": {"results": [result]}}, "reservedFor": consumers}});
        self.put::<ResourceClaim>(name, claim);
    }

    fn put_slice(&self, name: &str, generation: i64, effect: &str) {
        let taint = json!({"key": "hot", "effect": effect, "timeAdded": START});
        let spec = json!({"driver": "d", "devices": [{"name": "a", "taints": [taint]}],
            "pool": {"name": "p", "generation": generation, "resourceSliceCount": 1}});
        self.server.put(&ResourceSlice::gvr(), json!({"metadata": {"name": name}, "spec": spec}));
    }

    async fn finish_pod(&self, index: usize) {
        let mut pod = self.all::<CachedPod>().remove(index);
        pod["status"]["phase"] = "Succeeded".into();
        self.server.put(&CachedPod::gvr(), pod);
        pass_seconds(1).await;
    }

    fn all<T: Object>(&self) -> Vec<Value> {
        self.server.all(&T::gvr())
    }

    fn remaining_pods(&self) -> Vec<String> {
        let pods = self.all::<CachedPod>().into_iter().filter(|pod| !meta::is_deleting(pod));
        pods.map(|pod| meta::name(&pod).to_owned()).collect()
    }

    /// Checks that resyncs write nothing.
    async fn stop_at_rest(self) {
        let revision = self.server.revision();
        pass_seconds(1300).await;
        assert_eq!(self.server.revision(), revision);
        self.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn templates_and_slices_are_not_watched_without_claims() {
    let cluster = Cluster::start();
    cluster.put::<CachedPod>("plain", json!({"spec": {"containers": []}}));
    pass_seconds(1).await;

    assert!(cluster.informers.all_for_resource(&ResourceSlice::gvr()).is_empty());
    assert!(cluster.informers.all_for_resource(&ResourceClaimTemplate::gvr()).is_empty());
    cluster.stop_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_one_claim_from_a_late_template_and_loses_it_when_it_ends() {
    let cluster = Cluster::start();
    cluster.put_pod_with_template("p");
    pass_seconds(100).await;
    assert_eq!(cluster.all::<Event>()[0]["reason"], "FailedResourceClaimCreation");

    let spec = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"devices": {}}});
    cluster.put::<ResourceClaimTemplate>("t", json!({"spec": spec}));
    pass_seconds(1).await;
    let claims = cluster.all::<ResourceClaim>();
    assert_eq!(claims.len(), 1);
    assert_eq!(claims[0]["metadata"]["labels"]["a"], "b");

    // As after a crash, the claim exists but the pod's status lacks it.
    cluster.put_pod_with_template("p");
    pass_seconds(1).await;
    assert_eq!(cluster.all::<ResourceClaim>(), claims);
    assert_eq!(
        cluster.all::<CachedPod>()[0]["status"]["resourceClaimStatuses"],
        json!([{"name": "gpu", "resourceClaimName": meta::name(&claims[0])}])
    );

    cluster.finish_pod(0).await;
    assert!(cluster.all::<ResourceClaim>().is_empty());
    cluster.stop_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_large_template_is_not_copied_into_a_namespace_with_many_claims() {
    let cluster = Cluster::start();
    for number in 0..200 {
        cluster.put::<ResourceClaim>(&format!("c{number}"), json!({"spec": {}}));
    }
    let spec = json!({"metadata": {"annotations": {"a": "x".repeat(200_000)}}, "spec": {}});
    cluster.put::<ResourceClaimTemplate>("t", json!({"spec": spec}));
    cluster.put_pod_with_template("p");
    pass_seconds(2).await;

    assert_eq!(cluster.all::<ResourceClaim>().len(), 200);
    assert!(cluster.all::<Event>()[0].to_string().contains("the namespace has 200 ResourceClaims"));
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_shared_claim_is_freed_after_its_last_pod() {
    let cluster = Cluster::start();
    cluster.put_running_pod("a", "shared");
    let replaced = json!({"resource": "pods", "name": "a", "uid": "earlier"});
    cluster.put_allocated_claim("shared", &[consumer("a"), consumer("gone"), replaced], &json!([]));
    cluster.put_running_pod("b", "shared");
    pass_seconds(1).await;
    let claim = || cluster.all::<ResourceClaim>().remove(0);
    assert_eq!(claim()["status"]["reservedFor"], json!([consumer("a"), consumer("b")]));

    cluster.finish_pod(0).await;
    assert_eq!(claim()["status"]["reservedFor"], json!([consumer("b")]));
    assert!(claim()["status"]["allocation"].is_object());

    cluster.finish_pod(1).await;
    assert_eq!(claim()["status"], json!({}));
    assert!(meta::finalizers(&claim()).is_empty());
    cluster.stop_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn other_consumers_and_unfinished_allocations_are_left_alone() {
    let cluster = Cluster::start();
    let foreign = json!({"apiGroup": "example.com", "resource": "pods", "name": "x", "uid": "x"});
    cluster.put_allocated_claim("foreign", &[foreign], &json!([]));
    cluster.put::<ResourceClaim>(
        "begun",
        json!({"metadata": {"finalizers": [FINALIZER]}, "spec": {}}),
    );
    cluster.stop_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn pods_leave_a_tainted_device_when_their_toleration_ends() {
    let cluster = Cluster::start();
    for (name, toleration) in [
        ("always", json!({"operator": "Exists"})),
        ("long", json!({"key": "hot", "tolerationSeconds": i64::MAX})),
        ("minute", json!({"key": "hot", "effect": "NoExecute", "tolerationSeconds": 60})),
        ("other-effect", json!({"key": "hot", "effect": "NoSchedule"})),
        ("other-key", json!({"key": "cold", "operator": "Exists"})),
        ("other-value", json!({"key": "hot", "value": "very"})),
    ] {
        cluster.put_running_pod(name, name);
        cluster.put_allocated_claim(name, &[consumer(name)], &json!([toleration]));
    }

    cluster.put_slice("b-current", 2, "NoSchedule");
    cluster.put_slice("a-outdated", 1, "NoExecute");
    pass_seconds(1).await;
    assert_eq!(cluster.remaining_pods().len(), 6);

    cluster.put_slice("b-current", 2, "NoExecute");
    pass_seconds(55).await;
    assert_eq!(cluster.remaining_pods(), ["always", "long", "minute"]);

    pass_seconds(10).await;
    assert_eq!(cluster.remaining_pods(), ["always", "long"]);
    cluster.stop_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_rule_previews_its_effect_and_reports_its_evictions() {
    let cluster = Cluster::start();
    for (name, tolerations) in [
        ("always", json!([{"operator": "Exists"}])),
        ("minute", json!([{"key": "hot", "tolerationSeconds": 60}])),
        ("never", json!([])),
    ] {
        cluster.put_running_pod(name, name);
        cluster.put_allocated_claim(name, &[consumer(name)], &tolerations);
    }

    for (selector, effect, seconds, pods, report) in [
        (Value::Null, "NoExecute", 5, 3, "NotStarted"),
        (json!({"pool": "other"}), "NoExecute", 5, 3, "NotStarted"),
        (json!({}), "NoSchedule", 5, 3, "OtherEffect"),
        (json!({}), "None", 5, 3, "2 pods would be evicted in 1 namespace"),
        (json!({}), "NoExecute", 5, 2, "1 pod to be evicted in 1 namespace. 1 pod evicted"),
        (json!({}), "NoExecute", 60, 1, "Completed"),
    ] {
        let rule = json!({"metadata": {"name": "r", "uid": "r"}, "spec": {"deviceSelector": selector,
            "taint": {"key": "hot", "effect": effect, "timeAdded": START}}});
        cluster.server.put(&DeviceTaintRule::gvr(), rule);
        pass_seconds(seconds).await;

        let status = cluster.all::<DeviceTaintRule>()[0]["status"].to_string();
        assert!(status.contains(report), "{report}: {status}");
        assert_eq!(cluster.remaining_pods().len(), pods, "{report}");
    }
    cluster.stop_at_rest().await;
}

#[test]
fn generated_names_are_valid_however_long_their_parts() {
    assert_eq!(name_prefix("web", "gpu"), "web-gpu-");

    for dots in 0..126 {
        for entry in ["e".to_owned(), "e".repeat(63)] {
            let name = name_prefix(&format!("p{}", ".p".repeat(dots)), &entry) + "abcde";
            assert!(name.len() <= 63 && names::validate_dns_subdomain(&name).is_empty(), "{name}");
        }
    }
}
