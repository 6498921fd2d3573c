//! Checks the periods and reports that the controllers have by default, in simulated time.

use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Namespace, Node, PersistentVolumeClaim, Pod, ResourceQuota,
    Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use serde_json::{Value, json};

use super::tests::context_for;
use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, Target};
use crate::object::{Status, meta};
use crate::reconcile::Object;
use crate::stdx::clock::TokioClock;

const START: &str = "2026-01-01T00:00:00Z";

struct Cluster {
    server: FakeServer,
    _tasks: Tasks,
}

fn served<T: Object>() -> ServedKind {
    ServedKind { gvr: T::gvr(), kind: T::KIND.to_owned(), namespaced: true, deletable: true }
}

async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl Cluster {
    async fn start() -> Self {
        let clock = TokioClock::from(START.parse().unwrap());
        let tasks = Tasks::new();
        let server = FakeServer::new(clock.clone());

        let mut context = context_for(&server, clock, &tasks);
        context.kinds = Arc::new(|| vec![served::<Pod>(), served::<ConfigMap>()]);
        run(&context, OptionalControllers::default(), ControllerOptions::default(), &tasks);
        wait(1).await;
        Self { server, _tasks: tasks }
    }

    /// Stores an object. `path` is its name, or "namespace/name".
    fn put<T: Object>(&self, path: &str, mut object: Value) -> Value {
        object["apiVersion"] = T::API_VERSION.into();
        object["kind"] = T::KIND.into();
        object["metadata"]["name"] = path.into();
        if let Some((namespace, name)) = path.split_once('/') {
            object["metadata"]["namespace"] = namespace.into();
            object["metadata"]["name"] = name.into();
        }
        self.server.put(&T::gvr(), object)
    }

    /// Returns null if the object does not exist.
    fn get<T: Object>(&self, name: &str) -> Value {
        let mut all = self.server.all(&T::gvr()).into_iter();
        all.find(|object| meta::name(object) == name).unwrap_or_default()
    }

    async fn delete<T: Object>(&self, namespace: &str, name: &str) {
        let target = Target::object(&T::gvr(), namespace, name);
        self.server.client().delete(&target, &DeleteOptions::default()).await.unwrap();
    }

    /// Returns the message of an event with this reason, or "".
    fn event(&self, reason: &str) -> String {
        let events = self.server.all(&Event::gvr());
        let found = events.iter().find(|event| event["reason"] == reason);
        found.map_or("", |event| meta::text(event, &["message"])).to_owned()
    }
}

/// A running pod on the node "n", with more metadata.
fn running_pod(metadata: Value) -> Value {
    json!({"metadata": metadata, "spec": {"nodeName": "n", "containers": []},
        "status": {"phase": "Running"}})
}

#[tokio::test(start_paused = true)]
async fn a_new_node_has_a_minute_to_report_and_is_checked_every_five_seconds() {
    let cluster = Cluster::start().await;
    cluster.put::<Node>("n", json!({}));
    let reason = || cluster.get::<Node>("n")["status"]["conditions"][0]["reason"].clone();

    // The check at 5 s sees the node, and the one at 70 s is the first that is more than 60 s later.
    wait(68).await;
    assert!(reason().is_null());
    wait(2).await;
    assert_eq!(reason(), "NodeStatusNeverUpdated");
}

#[tokio::test(start_paused = true)]
async fn quotas_are_counted_every_five_minutes_without_overdue_pods() {
    let cluster = Cluster::start().await;
    let used = || cluster.get::<ResourceQuota>("q")["status"]["used"].clone();
    cluster.put::<Node>("n", json!({}));

    let mut stuck = running_pod(
        json!({"deletionTimestamp": "2026-01-01T00:00:30Z", "deletionGracePeriodSeconds": 30}),
    );
    cluster.put::<Pod>("ns/stuck", stuck.clone());
    let hard = json!({"pods": "9", "count/pods": "9"});
    cluster.put::<ResourceQuota>("ns/q", json!({"spec": {"hard": hard}}));
    wait(295).await;
    assert_eq!(used(), json!({"pods": "1", "count/pods": "1"}));
    wait(10).await;
    assert_eq!(used(), json!({"pods": "0", "count/pods": "1"}));

    // The fake server charges nothing, so only a new count can find the second pod.
    cluster.put::<Pod>("ns/other", running_pod(json!({})));
    stuck["status"]["phase"] = "Failed".into();
    cluster.put::<Pod>("ns/stuck", stuck);
    wait(3).await;
    assert_eq!(used(), json!({"pods": "1", "count/pods": "2"}));
}

#[tokio::test(start_paused = true)]
async fn a_namespace_loses_its_pods_first_and_needs_no_deletion_of_collections() {
    let cluster = Cluster::start().await;
    cluster.server.set_gate(|request, _| {
        let refusal = Status::method_not_supported(&request.target.gvr, request.verb);
        (request.verb == "deletecollection").then_some(refusal)
    });

    cluster.put::<Namespace>("shop", json!({"spec": {"finalizers": ["kubernetes"]}}));
    cluster.put::<Node>("n", json!({}));
    cluster.put::<ConfigMap>("shop/settings", json!({}));
    cluster.put::<Pod>("shop/held", running_pod(json!({"finalizers": ["example.com/hold"]})));
    cluster.delete::<Namespace>("", "shop").await;
    wait(60).await;
    assert!(meta::is_deleting(&cluster.get::<Pod>("held")));
    assert!(!cluster.get::<ConfigMap>("settings").is_null());

    cluster.put::<Pod>("shop/held", json!({"spec": {"containers": []}}));
    wait(60).await;
    assert!(cluster.get::<ConfigMap>("settings").is_null());
    assert!(cluster.get::<Namespace>("shop").is_null());
}

#[tokio::test(start_paused = true)]
async fn an_owner_in_another_namespace_is_missing_and_an_event_says_so() {
    let cluster = Cluster::start().await;
    cluster.put::<ConfigMap>("a/owner", json!({"metadata": {"uid": "u"}}));
    wait(1).await;

    let owners = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": "u"}]);
    cluster.put::<ConfigMap>("a/near", json!({"metadata": {"ownerReferences": owners}}));
    cluster.put::<ConfigMap>("b/far", json!({"metadata": {"ownerReferences": owners}}));
    wait(1).await;

    assert!(cluster.get::<ConfigMap>("far").is_null());
    assert!(!cluster.get::<ConfigMap>("near").is_null());
    assert_eq!(
        cluster.event("OwnerRefInvalidNamespace"),
        "ownerRef [v1/ConfigMap, namespace: b, name: owner, uid: u] does not exist in namespace \
         \"b\""
    );
}

#[tokio::test(start_paused = true)]
async fn a_refused_slice_is_reported_and_a_terminating_one_is_replaced() {
    let cluster = Cluster::start().await;
    cluster.server.set_gate(|request, _| {
        (request.target.gvr == EndpointSlice::gvr()).then(|| Status::bad_request("denied"))
    });
    cluster.put::<Service>("ns/web", json!({"spec": {"selector": {"app": "web"}}}));
    wait(1).await;
    assert!(cluster.event("FailedToUpdateEndpointSlices").contains("denied"));

    let slices = || {
        let mut all = cluster.server.all(&EndpointSlice::gvr());
        all.retain(|slice| meta::namespace(slice) == "ns");
        all
    };
    cluster.server.clear_gate();
    wait(30).await;
    let mut slice = slices().remove(0);
    slice["metadata"]["deletionTimestamp"] = START.into();
    cluster.server.put(&EndpointSlice::gvr(), slice);
    wait(2).await;
    assert_eq!(slices().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn disruption_conditions_name_the_generation_of_their_pod() {
    let cluster = Cluster::start().await;
    let pod = running_pod(json!({"generation": 3, "finalizers": ["example.com/hold"]}));
    for (name, node) in [("ns/orphan", "gone"), ("ns/evicted", "tainted"), ("ns/stale", "n")] {
        let mut pod = pod.clone();
        pod["spec"]["nodeName"] = node.into();
        if node == "n" {
            pod["status"]["conditions"] = json!([{"type": "DisruptionTarget", "status": "True", "lastTransitionTime": START}]);
        }
        cluster.put::<Pod>(name, pod);
    }
    cluster.put::<Node>("n", json!({}));
    let taints = json!([{"key": "repair", "effect": "NoExecute"}]);
    cluster.put::<Node>("tainted", json!({"spec": {"taints": taints}}));
    wait(125).await;

    for (name, status, reason) in [
        ("orphan", "True", "DeletionByPodGC"),
        ("evicted", "True", "DeletionByTaintManager"),
        ("stale", "False", ""),
    ] {
        let condition = &cluster.get::<Pod>(name)["status"]["conditions"][0];
        assert_eq!([status, reason], ["status", "reason"].map(|key| meta::text(condition, &[key])));
        assert_eq!(condition["observedGeneration"], 3, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_attributes_class_is_deleted_only_when_no_claim_uses_it() {
    let cluster = Cluster::start().await;
    cluster.put::<VolumeAttributesClass>("fast", json!({"driverName": "d"}));
    let spec = json!({"storageClassName": "", "volumeAttributesClassName": "fast"});
    cluster.put::<PersistentVolumeClaim>("ns/data", json!({"spec": spec}));
    wait(1).await;

    cluster.delete::<VolumeAttributesClass>("", "fast").await;
    wait(5).await;
    assert!(meta::is_deleting(&cluster.get::<VolumeAttributesClass>("fast")));

    cluster.delete::<PersistentVolumeClaim>("ns", "data").await;
    wait(5).await;
    assert!(cluster.get::<VolumeAttributesClass>("fast").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_replication_controller_keeps_its_replicas() {
    let cluster = Cluster::start().await;
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"replicas": 2, "selector": labels, "template": template});
    cluster.put::<ReplicationController>("ns/web", json!({"spec": spec}));
    wait(2).await;

    let first = cluster.server.all(&Pod::gvr()).remove(0);
    cluster.delete::<Pod>("ns", meta::name(&first)).await;
    wait(5).await;
    assert_eq!(cluster.server.all(&Pod::gvr()).len(), 2);
    assert_eq!(cluster.get::<ReplicationController>("web")["status"]["replicas"], 2);
}

#[tokio::test(start_paused = true)]
async fn endpoints_of_a_service_without_a_selector_are_mirrored_at_once() {
    let cluster = Cluster::start().await;
    cluster.put::<Service>("ns/db", json!({"spec": {}}));

    for address in ["192.0.2.7", "192.0.2.8"] {
        cluster.put::<Endpoints>("ns/db", json!({"subsets": [{"addresses": [{"ip": address}]}]}));
        tokio::time::sleep(Duration::from_millis(10)).await;

        let slices = cluster.server.all(&EndpointSlice::gvr());
        let slice = slices.iter().find(|slice| meta::namespace(slice) == "ns").unwrap();
        assert_eq!(slice["endpoints"][0]["addresses"][0], address);
    }
}
