//! Tests quota accounting against a store with a single ResourceQuota.

use super::*;
use crate::object::quota::usage;
use serde_json::json;

struct SingleQuotaStore(Bytes, Value);

impl Lookup for SingleQuotaStore {
    fn get(&self, key: &[u8]) -> Option<(Bytes, u64)> {
        (self.0 == key).then(|| (self.1.to_string().into(), 7))
    }
    fn scan(&self, _prefix: &[u8], each: &mut dyn FnMut(&Bytes, &Bytes) -> bool) {
        each(&self.0, &self.1.to_string().into());
    }
}

fn store_with_quota(hard: Value, used: Value, spec: Value) -> SingleQuotaStore {
    let key = storage::key("resourcequotas", "", "ns", "q");
    let quota = json!({"metadata": {"name": "q"}, "spec": spec,
        "status": {"hard": hard, "used": used}});
    SingleQuotaStore(key, quota)
}

fn pod_with_resources(resources: Value) -> Value {
    json!({"metadata": {"name": "p"}, "spec": {"containers": [
        {"name": "c", "resources": resources}]}, "status": {"qosClass": "Burstable"}})
}

/// Returns `status.used` after the write, or the error message.
fn used_after_write(
    quota: &SingleQuotaStore,
    new: Option<&Value>,
    old: Option<&Value>,
) -> std::result::Result<Value, String> {
    let key = Bytes::from("pods/ns/p");
    let (group, resource, namespace, subresource) = ("", "pods", "ns", "");
    let write = Write { group, resource, namespace, key: &key, subresource, new, old };
    let companions = write.companions(quota).map_err(|status| status.message)?;
    Ok(companions.into_iter().next().map_or(Value::Null, |one| match one.change {
        CompanionChange::Put(quota) => quota["status"]["used"].clone(),
        _ => unreachable!("quotas are written"),
    }))
}

#[test]
fn a_pod_is_charged_and_freed_with_its_own_write() {
    let hard = json!({"pods": "2", "requests.cpu": "1", "secrets": "5"});
    let used = json!({"pods": "1", "requests.cpu": "400m", "secrets": "3"});
    let quota = store_with_quota(hard, used, json!({}));
    let small = pod_with_resources(json!({"requests": {"cpu": "500m"}}));
    let after = json!({"pods": "2", "requests.cpu": "900m", "secrets": "3"});
    assert_eq!(used_after_write(&quota, Some(&small), None).unwrap(), after);
    let large = pod_with_resources(json!({"requests": {"cpu": "700m"}}));
    assert_eq!(
        used_after_write(&quota, Some(&large), None).unwrap_err(),
        "pods \"p\" is forbidden: exceeded quota: q, requested: requests.cpu=700m, \
         used: requests.cpu=400m, limited: requests.cpu=1"
    );
    let without_requests = pod_with_resources(json!({}));
    let refusal = used_after_write(&quota, Some(&without_requests), None).unwrap_err();
    assert!(refusal.ends_with("failed quota: q: must specify requests.cpu for: c"), "{refusal}");
    let mut ended = small.clone();
    ended["status"]["phase"] = json!("Succeeded");
    let free = json!({"pods": "0", "requests.cpu": "0", "secrets": "3"});
    assert_eq!(used_after_write(&quota, Some(&ended), Some(&small)).unwrap()["pods"], free["pods"]);
    assert_eq!(
        used_after_write(&quota, None, Some(&ended)).unwrap(),
        Value::Null,
        "it is free already"
    );
    assert_eq!(used_after_write(&quota, Some(&small), Some(&small)).unwrap(), Value::Null);
}

#[test]
fn scopes_select_the_pods_that_are_charged() {
    let is_charged = |scope: Value| {
        let quota = store_with_quota(json!({"pods": "2"}), json!({"pods": "0"}), scope);
        used_after_write(&quota, Some(&pod_with_resources(json!({}))), None).unwrap() != Value::Null
    };
    assert!(is_charged(json!({"scopes": ["NotBestEffort", "NotTerminating"]})));
    assert!(!is_charged(json!({"scopes": ["Terminating"]})));
    let class = |operator: &str, values: Value| {
        let need = json!({"scopeName": "PriorityClass", "operator": operator, "values": values});
        json!({"scopeSelector": {"matchExpressions": [need]}})
    };
    assert!(is_charged(class("NotIn", json!(["high"]))));
    assert!(!is_charged(class("In", json!(["high"]))));
}

#[test]
fn services_and_claims_are_counted_by_their_kind() {
    let of = |resource: &str, spec: Value| {
        let used = usage("", resource, &json!({"spec": spec}));
        used.into_iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>()
    };
    assert_eq!(
        of("services", json!({"type": "LoadBalancer", "ports": [{}, {}]})),
        ["count/services=1", "services=1", "services.loadbalancers=1", "services.nodeports=2"]
    );

    let ports = json!([{"port": 80}, {"port": 30_000}]);
    let external = json!({"externalIPs": ["192.0.2.1"], "ports": ports});
    assert_eq!(of("services", external)[3], "services.nodeports=1");
    assert_eq!(of("services", json!({"ports": ports}))[3], "services.nodeports=0");

    let claim = json!({"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}});
    assert_eq!(
        of("persistentvolumeclaims", claim),
        [
            "count/persistentvolumeclaims=1",
            "gold.storageclass.storage.k8s.io/persistentvolumeclaims=1",
            "gold.storageclass.storage.k8s.io/requests.storage=1Gi",
            "persistentvolumeclaims=1",
            "requests.storage=1Gi",
        ]
    );
    assert!(consumes_quota_resource(
        "",
        "persistentvolumeclaims",
        "gold.storageclass.storage.k8s.io/requests.storage"
    ));
    assert!(!consumes_quota_resource("apps", "deployments", "pods"));
}

#[test]
fn a_claim_is_in_the_scope_of_its_requested_current_and_target_attributes_class() {
    let modified = json!({"spec": {"volumeAttributesClassName": "gold"},
        "status": {"currentVolumeAttributesClassName": "bronze",
            "modifyVolumeStatus": {"targetVolumeAttributesClassName": "silver"}}});
    let plain = json!({"spec": {}});

    for (claim, operator, class, expected) in [
        (&modified, "In", "gold", true),
        (&modified, "In", "silver", true),
        (&modified, "In", "bronze", true),
        (&modified, "In", "iron", false),
        (&modified, "DoesNotExist", "", false),
        (&plain, "DoesNotExist", "", true),
        (&plain, "NotIn", "gold", true),
        (&plain, "Exists", "", false),
    ] {
        let scope =
            json!({"scopeName": "VolumeAttributesClass", "operator": operator, "values": [class]});
        let quota = json!({"spec": {"scopeSelector": {"matchExpressions": [scope]}}});
        assert_eq!(
            in_scope(&quota, "", "persistentvolumeclaims", claim),
            expected,
            "{operator} {class}"
        );
    }
}
