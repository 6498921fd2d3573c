//! ResourceClaims on a real master without a node: quota, permissions, and the controllers' accounts.

use clusterd::object::Value;
use serde_json::json;

use crate::extensions::{Master, eventually};

const GROUP: &str = "/apis/resource.k8s.io/v1";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const TEMPLATES: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaimtemplates";
const PODS: &str = "/api/v1/namespaces/default/pods";
const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const DRIVER_USER: &str = "system:serviceaccount:default:driver";
/// The three quota names of the class "gpu".
const QUOTA_NAMES: [&str; 3] = [
    "gpu.deviceclass.resource.k8s.io/devices",
    "requests.deviceclass.resource.kubernetes.io/gpu",
    "requests.a.test/gpu",
];

async fn start_master() -> Master {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.restart().await;
    master.wait_for_code("/api/v1/namespaces/default/serviceaccounts/default", 200).await;
    master
}

fn claim(name: &str, count: u32) -> Value {
    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "count": count}});
    json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}})
}

/// A pod that the scheduler leaves alone.
fn pod() -> Value {
    json!({"metadata": {"name": "p"},
        "spec": {"schedulerName": "none", "containers": [{"name": "c", "image": "i"}]}})
}

/// A status patch that allocates a device on the node "n".
fn allocation() -> Value {
    let result = json!({"request": "r", "driver": "a.test", "pool": "n", "device": "d"});
    let node =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]});
    json!({"status": {"allocation": {"devices": {"results": [result]},
        "nodeSelector": {"nodeSelectorTerms": [node]}}}})
}

async fn wait_for_usage(master: &Master, expected: [&str; 3]) {
    eventually(&format!("the usage is {expected:?}"), async || {
        let quota = master.get(&format!("{QUOTAS}/q")).await.value;
        QUOTA_NAMES.map(|name| quota["status"]["used"][name].as_str().unwrap_or("")) == expected
    })
    .await;
}

#[tokio::test]
async fn a_device_counts_once_for_each_quota_name_of_its_class() {
    let master = start_master().await;
    let class =
        json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.test/gpu"}});
    master.must("POST", &format!("{GROUP}/deviceclasses"), class).await;
    master.must("POST", CLAIMS, claim("early", 1)).await;

    let hard = json!({QUOTA_NAMES[0]: "9", QUOTA_NAMES[1]: "9", QUOTA_NAMES[2]: "3"});
    master.must("POST", QUOTAS, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
    wait_for_usage(&master, ["1", "1", "1"]).await;

    let mut pod = pod();
    pod["spec"]["containers"][0]["resources"] = json!({"limits": {"a.test/gpu": "2"}});
    let pod = master.must("POST", PODS, pod).await;
    assert_eq!(master.send("POST", CLAIMS, claim("more", 1)).await.code, 403);

    // The pod's request has paid for the claim that the scheduler creates, but not for a second one.
    for (name, code) in [("extended", 201), ("second", 403)] {
        let mut claim = claim(name, 2);
        claim["metadata"]["annotations"] =
            json!({"resource.kubernetes.io/extended-resource-claim": "true"});
        claim["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Pod",
            "name": "p", "uid": pod["metadata"]["uid"], "controller": true}]);
        let response = master.send("POST", CLAIMS, claim).await;
        assert_eq!(response.code, code, "{}", response.text);
    }
    wait_for_usage(&master, ["3", "3", "3"]).await;

    master.must("DELETE", &format!("{CLAIMS}/early"), Value::Null).await;
    wait_for_usage(&master, ["2", "2", "2"]).await;
    master.must("DELETE", &format!("{CLAIMS}/extended"), Value::Null).await;
    wait_for_usage(&master, ["0", "0", "2"]).await;
}

/// Patches the status of the claim "c" as a driver's pod on a node, and returns the response's code.
async fn patch_as_driver(master: &Master, node: &str, patch: Value) -> u16 {
    let headers = [
        ("impersonate-user", DRIVER_USER),
        ("impersonate-extra-authentication.kubernetes.io%2fnode-name", node),
    ];
    master.open(&format!("PATCH {CLAIMS}/c/status"), &headers, patch).await.status().as_u16()
}

#[tokio::test]
async fn a_driver_reports_only_on_its_own_devices_and_cannot_allocate() {
    let master = start_master().await;
    let rules = json!([
        {"apiGroups": ["resource.k8s.io"], "verbs": ["patch"],
            "resources": ["resourceclaims/status", "resourceclaims/binding"]},
        {"apiGroups": ["resource.k8s.io"], "verbs": ["associated-node:patch"],
            "resources": ["resourceclaims/driver"], "resourceNames": ["a.test"]}]);
    let role = json!({"metadata": {"name": "driver"}, "rules": rules});
    master.must("POST", &format!("{RBAC}/clusterroles"), role).await;
    let binding = json!({"metadata": {"name": "driver"},
        "roleRef": {"kind": "ClusterRole", "name": "driver"},
        "subjects": [{"kind": "User", "name": DRIVER_USER}]});
    master.must("POST", &format!("{RBAC}/namespaces/default/rolebindings"), binding).await;

    master.must("POST", CLAIMS, claim("c", 2)).await;
    eventually("the role applies", async || patch_as_driver(&master, "n", json!({})).await == 200)
        .await;
    assert_eq!(patch_as_driver(&master, "n", allocation()).await, 422);

    let mut two_drivers = allocation();
    let results = two_drivers["status"]["allocation"]["devices"]["results"].as_array_mut().unwrap();
    results.push(json!({"request": "r", "driver": "b.test", "pool": "n", "device": "d"}));
    master.must("PATCH", &format!("{CLAIMS}/c/status"), two_drivers).await;

    for (node, driver, code) in
        [("other", "a.test", 422), ("n", "b.test", 422), ("n", "a.test", 200)]
    {
        let patch =
            json!({"status": {"devices": [{"driver": driver, "pool": "n", "device": "d"}]}});
        assert_eq!(patch_as_driver(&master, node, patch).await, code, "{driver} on {node}");
    }
    assert_eq!(patch_as_driver(&master, "other", json!({"status": {"devices": null}})).await, 422);
}

#[tokio::test]
async fn admin_access_needs_the_label_of_the_namespace() {
    let master = start_master().await;
    master.must("POST", CLAIMS, claim("plain", 1)).await;
    let status = format!("{CLAIMS}/plain/status");
    let mut granted = allocation();
    granted["status"]["allocation"]["devices"]["results"][0]["adminAccess"] = true.into();

    let mut claim = claim("admin", 1);
    claim["spec"]["devices"]["requests"][0]["exactly"]["adminAccess"] = true.into();
    let template = json!({"metadata": {"name": "t"}, "spec": {"spec": claim["spec"]}});
    let writes = [
        ("POST", CLAIMS, claim),
        ("POST", TEMPLATES, template),
        ("PATCH", status.as_str(), granted),
    ];

    for (method, path, body) in writes.clone() {
        let response = master.send(method, path, body).await;
        assert!(response.code == 422 && response.text.contains("admin access"), "{response:?}");
    }

    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    master.must("PATCH", "/api/v1/namespaces/default", label).await;
    for (method, path, body) in writes {
        master.must(method, path, body).await;
    }
}

#[tokio::test]
async fn a_generated_claim_is_reserved_and_ends_with_its_evicted_pod() {
    let master = start_master().await;
    master.must("POST", "/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    let template = json!({"metadata": {"name": "t"}, "spec": {"spec": claim("", 1)["spec"]}});
    master.must("POST", TEMPLATES, template).await;

    let mut pod = pod();
    pod["spec"]["nodeName"] = "n".into();
    pod["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
    master.must("POST", PODS, pod).await;

    let pod = format!("{PODS}/p");
    let entry = async || master.get(&pod).await.value["status"]["resourceClaimStatuses"][0].clone();
    eventually("the pod names its claim", async || entry().await.is_object()).await;
    let claim = format!("{CLAIMS}/{}", entry().await["resourceClaimName"].as_str().unwrap());

    let finalizer =
        json!({"metadata": {"finalizers": ["resource.kubernetes.io/delete-protection"]}});
    master.must("PATCH", &claim, finalizer).await;
    master.must("PATCH", &format!("{claim}/status"), allocation()).await;

    let slice = json!({"metadata": {"name": "s"}, "spec": {"driver": "a.test", "nodeName": "n",
        "pool": {"name": "n", "resourceSliceCount": 1},
        "devices": [{"name": "d", "taints": [{"key": "hot", "effect": "NoExecute"}]}]}});
    master.must("POST", &format!("{GROUP}/resourceslices"), slice).await;
    eventually("the pod is evicted", async || {
        master.get(&pod).await.value["metadata"]["deletionTimestamp"].is_string()
    })
    .await;
    assert!(master.get(&pod).await.text.contains("DeletionByDeviceTaintManager"));

    // The containers of a terminating pod still use the device.
    assert_eq!(master.get(&claim).await.value["status"]["reservedFor"][0]["name"], "p");
    master.must("DELETE", &format!("{pod}?gracePeriodSeconds=0"), Value::Null).await;
    master.wait_for_code(&claim, 404).await;
}

#[tokio::test]
async fn a_taint_rule_is_validated_and_restarts_its_time_with_a_new_effect() {
    const LONG_AGO: &str = "2020-01-01T00:00:00Z";
    let master = start_master().await;
    let rules = format!("{GROUP}/devicetaintrules");
    let path = format!("{rules}/r");
    let taint = json!({"key": "hot", "effect": "None", "timeAdded": LONG_AGO});
    master.must("POST", &rules, json!({"metadata": {"name": "r"}, "spec": {"taint": taint}})).await;

    for spec in [json!({"taint": {"effect": "Evict"}}), json!({"deviceSelector": {"pool": ""}})] {
        assert_eq!(master.send("PATCH", &path, json!({"spec": spec})).await.code, 422, "{spec}");
    }

    let rule = master.must("PATCH", &path, json!({"spec": {"deviceSelector": {}}})).await;
    assert_eq!(rule["spec"], json!({"deviceSelector": {}, "taint": taint}));
    let rule =
        master.must("PATCH", &path, json!({"spec": {"taint": {"effect": "NoExecute"}}})).await;
    assert!(rule["spec"]["taint"]["timeAdded"].as_str() > Some(LONG_AGO));

    eventually("the rule has a status", async || {
        master.get(&path).await.value["status"]["conditions"][0]["observedGeneration"] == 3
    })
    .await;
}
