//! Tests that a cached pod agrees with the whole pod, and that replicas share their common part.

use serde_json::json;

use super::*;
use crate::reconcile::Object;
use crate::reconcile::counters::take;

/// `container` must differ between tests, which share the table of decoded parts.
fn replica(container: &str, number: usize) -> Value {
    let token = format!("kube-api-access-{number}");
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"generateName": container, "namespace": "n", "name": format!("p{number}"),
            "labels": {"a": "b"}, "managedFields": [{"manager": "m", "fieldsV1": {"f:spec": {}}}]},
        "spec": {"nodeName": format!("n{number}"), "hostname": format!("h{number}"),
            "affinity": {"nodeAffinity": {}},
            "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}],
            "containers": [{"name": container, "image": "i",
                "ports": [{"containerPort": 80, "hostPort": 8080}],
                "resources": {"requests": {"cpu": "1"}},
                "volumeMounts": [{"name": token, "mountPath": "/t"}]}],
            "volumes": [{"name": token, "projected": {}}, {"name": "scratch", "ephemeral": {}},
                {"name": "data", "persistentVolumeClaim": {"claimName": format!("c{number}")}}]},
        "status": {"phase": "Running", "podIP": "10.0.0.1",
            "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
            "conditions": [{"type": "Ready", "status": "True",
                "lastTransitionTime": "2026-01-01T00:00:00Z"}],
            "containerStatuses": [{"name": container, "containerID": token, "restartCount": 3,
                "allocatedResources": {"cpu": "500m"}, "resources": {"requests": {"cpu": "500m"}},
                "state": {"terminated": {"exitCode": 0, "finishedAt": "2026-01-01T00:00:05Z"}}}],
            "initContainerStatuses": [{"name": "init", "restartCount": 1},
                {"name": "sidecar", "restartCount": 2, "state": {"running": {}}}]}})
}

fn cached(pod: &Value) -> CachedPod {
    CachedPod::from_stored(pod.to_string().into()).unwrap()
}

#[test]
fn a_cached_pod_agrees_with_the_whole_pod() {
    let mut value = replica("agrees", 1);
    let pod = cached(&value);
    let whole = pod.decode().unwrap();
    assert_eq!(
        (&pod.metadata.to_object_meta(), pod.to_value()),
        (&whole.metadata, whole.to_value())
    );
    assert_eq!((&*pod.node_name, &*pod.hostname, &pod.node_affinity), ("n1", "h1", &None));
    let claims: Vec<String> = pod.claim_keys().map(|key| key.to_string()).collect();
    assert_eq!(claims, ["n/p1-scratch", "n/c1"]);
    assert!(pod.claims[0].is_ephemeral && !pod.claims[1].is_ephemeral);
    let status = &pod.status;
    assert_eq!(format!("{:?}", status.addresses), "[10.0.0.1, fd00::1]");
    assert_eq!((status.highest_restarts, status.total_restarts), ((3, 2), 6));
    assert_eq!(status.ready.as_ref().unwrap().since, "2026-01-01T00:00:00Z".parse().ok());
    assert_eq!(status.containers_finished_at, None, "the sidecar runs");

    value["spec"]["nodeName"] = Value::Null;
    value["status"]["conditions"] =
        json!([{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]);
    value["status"]["initContainerStatuses"][1]["state"] =
        json!({"terminated": {"finishedAt": "2026-01-01T00:00:09Z"}});
    let pod = cached(&value);
    assert!(pod.node_affinity.is_some() && pod.status.ready.is_none());
    assert_eq!(pod.status.containers_finished_at, "2026-01-01T00:00:09Z".parse().ok());
}

#[test]
fn replicas_share_one_part_until_the_last_is_dropped() {
    let pods: Vec<CachedPod> = (0..20).map(|number| cached(&replica("shares", number))).collect();
    assert!(pods.iter().all(|pod| Arc::ptr_eq(pod.shared(), pods[0].shared())));
    assert_eq!((take(Counter::SharedPartsDecoded), take(Counter::WholePodsDecoded)), (1, 0));
    assert!(pods.iter().all(|pod| std::ptr::eq(&*pod.metadata, &*pods[0].metadata)));
    assert_eq!((pods[7].key().to_string().as_str(), pods[7].label("a")), ("n/p7", Some("b")));
    assert_eq!(take(Counter::PodMetadataCopied), 0);
    let shared = Arc::downgrade(pods[0].shared());
    drop(pods);
    assert!(shared.upgrade().is_none());
    assert!(size_of::<CachedPod>() <= 496, "{}", size_of::<CachedPod>());
}

#[test]
fn ready_replicas_keep_only_their_differences() {
    let values: Vec<Value> = (0..20).map(|number| replica("differs", number)).collect();
    let pods: Vec<CachedPod> = values.iter().map(cached).collect();
    assert!(pods[1..].iter().all(|pod| matches!(pod.json, Json::Packed { .. })));
    for (pod, value) in pods.iter().zip(&values) {
        assert_eq!(pod.json.text(), value.to_string());
    }
    assert_eq!(pods[0], cached(&values[0]));
}

#[test]
fn text_that_is_not_a_pod_is_an_error() {
    for text in ["", "[]", r#"{"metadata":{"name":1}}"#, r#"{"spec":{"containers":3}}"#] {
        assert!(CachedPod::from_stored(text.into()).is_err(), "{text}");
    }
}

#[test]
fn without_node_fields_a_pod_keeps_what_the_scheduler_reads() {
    let volumes = json!([
        {"name": "claim", "persistentVolumeClaim": {"claimName": "a"}},
        {"name": "scratch", "emptyDir": {}},
        {"name": "ephemeral", "ephemeral": {}},
        {"name": "image", "image": {"reference": "a"}},
    ]);
    let container = json!({"name": "c", "image": "i", "env": [{"name": "A"}]});
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [container], "volumes": volumes}});
    let cached = CachedPod::from_stored(pod.to_string().into()).unwrap();

    let spec = cached.decode_without_node_fields().unwrap().spec.unwrap();

    let names: Vec<&str> = spec.volumes.iter().flatten().map(|it| it.name.as_str()).collect();
    assert_eq!(names, ["claim", "ephemeral", "image"]);
    assert_eq!(json!(spec.containers), json!([{"name": "c", "image": "i"}]));
}

#[test]
fn without_node_fields_a_sole_volume_is_kept_if_the_scheduler_reads_it() {
    for (source, is_kept) in [("image", true), ("ephemeral", true), ("emptyDir", false)] {
        let spec = json!({"containers": [], "volumes": [{"name": "v", source: {}}]});
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        let cached = CachedPod::from_stored(pod.to_string().into()).unwrap();

        let volumes = cached.decode_without_node_fields().unwrap().spec.unwrap().volumes;

        assert_eq!(volumes.unwrap_or_default().len(), usize::from(is_kept), "{source}");
    }
}
