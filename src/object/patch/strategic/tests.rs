//! Tests of strategic merge patches and their directives.

use super::*;
use crate::object::schema::builtin;
use serde_json::json;

fn apply_test_patch(kind: &str, current: Value, patch: Value) -> Result<Value, Status> {
    apply(builtin().root_by_name(kind).unwrap(), &current, &patch)
}

fn patch_containers(current: Value, patch: Value) -> Value {
    let result =
        apply_test_patch("core.v1.PodSpec", json!({"containers": current}), patch).unwrap();
    result["containers"].clone()
}

#[test]
fn lists_merge_by_their_keys_and_new_items_come_first() {
    assert_eq!(
        patch_containers(
            json!([{"name": "a", "image": "1", "env": [{"name": "X", "value": "1"}]},
                {"name": "b"}]),
            json!({"containers": [{"name": "c"}, {"name": "a", "image": "2",
                "env": [{"name": "Y", "value": "2"}]}]})
        ),
        json!([
            {"name": "c"},
            {"name": "a", "image": "2",
             "env": [{"name": "Y", "value": "2"}, {"name": "X", "value": "1"}]},
            {"name": "b"}
        ])
    );
}

#[test]
fn items_are_deleted_and_lists_replaced_by_directive() {
    let two = json!([{"name": "a", "image": "1"}, {"name": "b"}]);
    let delete = json!({"containers": [{"name": "a", "$patch": "delete"}]});
    assert_eq!(patch_containers(two.clone(), delete), json!([{"name": "b"}]));
    let replace = json!({"containers": [{"name": "z"}, {"$patch": "replace"}]});
    assert_eq!(patch_containers(two.clone(), replace), json!([{"name": "z"}]));
    let whole = json!({"$patch": "replace", "containers": [{"name": "q"}]});
    assert_eq!(patch_containers(two.clone(), whole), json!([{"name": "q"}]));
    let null = apply_test_patch(
        "core.v1.PodSpec",
        json!({"containers": two}),
        json!({"containers": null}),
    );
    assert_eq!(null.unwrap(), json!({}));
}

#[test]
fn an_order_directive_sorts_the_merged_list() {
    assert_eq!(
        patch_containers(
            json!([{"name": "a"}, {"name": "b"}, {"name": "live"}]),
            json!({"$setElementOrder/containers":
                    [{"name": "new"}, {"name": "b"}, {"name": "a"}],
                "containers": [{"name": "new", "image": "n"}]})
        ),
        json!([{"name": "new", "image": "n"}, {"name": "b"}, {"name": "a"}, {"name": "live"}])
    );
    let wrong = json!({"$setElementOrder/containers": [{"name": "a"}],
        "containers": [{"name": "b"}]});
    let status = apply_test_patch("core.v1.PodSpec", json!({}), wrong).unwrap_err();
    assert!(status.message.starts_with("The order in patch list:\n[map[name:b]]\n doesn't match"));
}

#[test]
fn primitive_lists_merge_as_sets_and_support_deletion() {
    let current = json!({"finalizers": ["a", "b", "c"]});
    let patch = json!({"$deleteFromPrimitiveList/finalizers": ["b"],
        "$setElementOrder/finalizers": ["a", "c", "d"], "finalizers": ["d"]});
    assert_eq!(
        apply_test_patch("meta.v1.ObjectMeta", current.clone(), patch).unwrap(),
        json!({"finalizers": ["a", "c", "d"]})
    );
    let add =
        apply_test_patch("meta.v1.ObjectMeta", current, json!({"finalizers": ["a", "x"]})).unwrap();
    assert_eq!(add, json!({"finalizers": ["a", "x", "b", "c"]}));
    // Without a patch strategy, the list is replaced.
    let args =
        apply_test_patch("core.v1.Container", json!({"args": ["a", "b"]}), json!({"args": ["c"]}));
    assert_eq!(args.unwrap(), json!({"args": ["c"]}));
}

#[test]
fn retain_keys_clears_the_other_fields_of_a_union() {
    let current = json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}});
    let patch = json!({"strategy": {"$retainKeys": ["type"], "type": "Recreate"}});
    assert_eq!(
        apply_test_patch("apps.v1.DeploymentSpec", current.clone(), patch).unwrap(),
        json!({"strategy": {"type": "Recreate"}})
    );
    let wrong = json!({"strategy": {"$retainKeys": ["type"], "rollingUpdate": {}}});
    let status = apply_test_patch("apps.v1.DeploymentSpec", current, wrong).unwrap_err();
    assert_eq!((status.code, status.message.as_str()), (400, BAD_RETAIN));
    let volumes = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
    let patch = json!({"volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"],
        "hostPath": {"path": "/"}}]});
    assert_eq!(
        apply_test_patch("core.v1.PodSpec", volumes, patch).unwrap(),
        json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}]})
    );
}

#[test]
fn ports_merge_by_port_and_a_missing_merge_key_is_rejected() {
    let current = json!({"ports": [{"port": 80, "name": "http"}]});
    let patch = json!({"ports": [{"port": 443, "name": "https"}]});
    assert_eq!(
        apply_test_patch("core.v1.ServiceSpec", current.clone(), patch).unwrap(),
        json!({"ports": [{"port": 443, "name": "https"}, {"port": 80, "name": "http"}]})
    );
    let status =
        apply_test_patch("core.v1.ServiceSpec", current, json!({"ports": [{"name": "x"}]}))
            .unwrap_err();
    assert_eq!(status.message, "map: map[name:x] does not contain declared merge key: port");
}

#[test]
fn kubectl_apply_patch_updates_image_and_annotation() {
    let live = json!({"metadata": {"name": "d", "annotations":
            {"kubectl.kubernetes.io/last-applied-configuration": "old", "x": "y"}},
        "spec": {"replicas": 3, "template": {"spec": {"containers":
            [{"name": "web", "image": "a:1", "imagePullPolicy": "Always"}]}}}});
    let patch = json!({"metadata": {"annotations":
            {"kubectl.kubernetes.io/last-applied-configuration": "new"}},
        "spec": {"replicas": null, "template": {"spec": {
            "$setElementOrder/containers": [{"name": "web"}],
            "containers": [{"name": "web", "image": "a:2"}]}}}});
    assert_eq!(
        apply_test_patch("apps.v1.Deployment", live, patch).unwrap(),
        json!({"metadata": {"name": "d", "annotations":
                {"kubectl.kubernetes.io/last-applied-configuration": "new", "x": "y"}},
            "spec": {"template": {"spec": {"containers":
                [{"name": "web", "image": "a:2", "imagePullPolicy": "Always"}]}}}})
    );
}
