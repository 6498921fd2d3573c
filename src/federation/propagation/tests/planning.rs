//! The pure parts: manifests, dependencies and the hub's place in a plan.

use serde_json::json;

use super::{deployment, gvr, object, two_to_one};
use crate::federation::hub::HubShare;
use crate::federation::propagation::dependencies::{is_local, references};
use crate::federation::propagation::key::{Id, Resource, group_kind};
use crate::federation::propagation::manifest::{Manifest, portable};
use crate::federation::propagation::plan::{Site, Snapshot, Step, plan};
use crate::model::storage::BOUND_BY_CONTROLLER;
use crate::object::federation::{PropagationSpec, SECRET_TYPE};
use crate::object::{Gvr, Value};

fn resource(group: &str, kind: &str) -> Resource {
    Resource { kind: group_kind(group, kind), gvr: gvr(kind), is_namespaced: true }
}

#[test]
fn a_service_loses_what_was_allocated_and_keeps_what_was_chosen() {
    let chosen =
        json!({"f:spec": {"f:ports": {r#"k:{"port":80,"protocol":"TCP"}"#: {"f:nodePort": {}}}}});
    let port =
        |port: u16, node_port: u16| json!({"port": port, "protocol": "TCP", "nodePort": node_port});
    let service = json!({
        "metadata": {"uid": "1", "finalizers": ["x"], "managedFields": [{"fieldsV1": chosen}]},
        "spec": {"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ports": [port(80, 30080), port(81, 31111)]},
        "status": {},
    });
    let copy = portable(&resource("", "Service"), object("Service", "web", service));
    let metadata = json!({"labels": {}, "annotations": {}});
    let spec = json!({"ports": [port(80, 30080), {"port": 81, "protocol": "TCP"}]});
    assert_eq!(copy, object("Service", "web", json!({"metadata": metadata, "spec": spec})));
}

#[test]
fn a_job_loses_its_generated_selector() {
    let labels =
        json!({"app": "x", "controller-uid": "1", "batch.kubernetes.io/controller-uid": "1"});
    let template = json!({"metadata": {"labels": labels}});
    let spec = json!({"selector": {}, "ttlSecondsAfterFinished": 1, "template": template});
    let copy = portable(&resource("batch", "Job"), object("Job", "x", json!({"spec": spec})));
    assert_eq!(copy["spec"], json!({"template": {"metadata": {"labels": {"app": "x"}}}}));
}

#[test]
fn all_references_of_a_pod_are_found() {
    let env = json!([{"valueFrom": {"secretKeyRef": {"name": "key"}}}]);
    let sources =
        json!([{"configMap": {"name": "kube-root-ca.crt"}}, {"configMap": {"name": "map"}}]);
    let spec = json!({
        "serviceAccountName": "robot",
        "imagePullSecrets": [{"name": "key"}],
        "initContainers": [{"env": env}],
        "volumes": [{"secret": {"secretName": "tls"}}, {"projected": {"sources": sources}}],
    });
    let found = references(&resource("", "Pod"), &object("Pod", "x", json!({"spec": spec})));
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found, ["ConfigMap/map", "Secret/key", "Secret/tls", "ServiceAccount/robot"]);
}

#[test]
fn credentials_for_clusters_stay_on_the_hub() {
    let key = Id::key(&group_kind("", "Secret"), "kube-system", "x");
    assert!(is_local(&key, &json!({"type": SECRET_TYPE})));
    assert!(!is_local(&key, &json!({"type": "Opaque"})));
}

#[test]
fn an_override_may_fix_the_replicas_and_names_a_missing_path() {
    let build = |path: &str| {
        let patch = vec![json!({"op": "replace", "path": path, "value": 6})].into();
        Manifest::new(&resource("apps", "Deployment"), &deployment(6), &[("east", &patch)])
    };
    assert_eq!(build("/spec/replicas").unwrap().fixed_replicas, Some(6));
    assert!(
        build("/spec/a/b")
            .unwrap_err()
            .to_string()
            .starts_with("OverridePolicy east: cannot replace /spec/a/b")
    );
}

#[test]
fn overrides_cannot_multiply_an_object() {
    let copy = |number: usize| {
        vec![json!({"op": "copy", "from": "/spec", "path": format!("/spec/{number}")})]
    };
    let doublings = Vec::from_iter((0..200).map(copy).map(crate::object::federation::Patch::from));
    let patches = Vec::from_iter(doublings.iter().map(|patch| ("east", patch)));

    let error = Manifest::new(&resource("apps", "Deployment"), &deployment(6), &patches)
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("OverridePolicy east: cannot copy /spec/"), "{error}");
}

#[test]
fn the_hub_gets_a_share_but_serves_until_the_members_do() {
    let policy: PropagationSpec = serde_json::from_value(two_to_one()).unwrap();
    let sites = [
        Site { name: "hub", is_hub: true, ..Site::default() },
        Site { name: "a", ..Site::default() },
    ];
    let share_of_hub = |object: &Value| {
        let snapshot = Snapshot {
            resource: &resource("apps", "Deployment"),
            object,
            policy: Some(&policy),
            overrides: &[],
            namespace_labels: None,
            sites: &sites,
        };
        let plan = plan(&snapshot);
        assert!(matches!(plan.steps[..], [Step::Run(_, Some(2)), Step::Run(_, Some(4))]));
        plan.placed(&snapshot).hub
    };
    let mut web = deployment(6);
    assert!(matches!(share_of_hub(&web), HubShare::Run(copy) if copy["spec"]["replicas"] == 2));
    web["status"] = json!({"readyReplicas": 6});
    assert!(matches!(share_of_hub(&web), HubShare::Keep));
}

#[test]
fn a_claim_keeps_only_a_class_that_somebody_chose() {
    for (owned, class) in [("f:storageClassName", json!("fast")), ("f:resources", Value::Null)] {
        let metadata = json!({"managedFields": [{"fieldsV1": {"f:spec": {owned: {}}}}]});
        let claim = json!({"metadata": metadata, "spec": {"storageClassName": "fast"}});
        let copy = portable(&resource("", "PersistentVolumeClaim"), claim);
        assert_eq!(copy["spec"]["storageClassName"], class);
    }
}

#[test]
fn a_binding_is_copied_only_if_somebody_chose_it() {
    let spec = |kind: &str, annotations: &Value, spec: Value| {
        let object = json!({"metadata": {"annotations": annotations}, "spec": spec});
        portable(&resource("", kind), object)["spec"].take()
    };
    let claim = |with: &Value| spec("PersistentVolumeClaim", with, json!({"volumeName": "v"}));
    let volume = |with: &Value| {
        spec("PersistentVolume", with, json!({"claimRef": {"name": "c", "uid": "1"}}))
    };
    let (chosen, bound) = (json!({}), json!({BOUND_BY_CONTROLLER: "yes"}));
    assert_eq!(claim(&chosen), json!({"volumeName": "v"}));
    assert_eq!(volume(&chosen), json!({"claimRef": {"name": "c"}}));
    assert_eq!([claim(&bound), volume(&bound)], [json!({}), json!({})]);
}

#[test]
fn an_aggregated_role_loses_its_rules() {
    let group = "rbac.authorization.k8s.io";
    let (kind, gvr) = (group_kind(group, "ClusterRole"), Gvr::new(group, "v1", "clusterroles"));
    let roles = Resource { kind, gvr, is_namespaced: false };
    let mut role = json!({"rules": [{"verbs": ["get"]}]});
    assert_eq!(portable(&roles, role.clone())["rules"], role["rules"]);
    role["aggregationRule"] = json!({});
    assert_eq!(portable(&roles, role).get("rules"), None);
}
