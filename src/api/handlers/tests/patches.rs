//! Tests of mistaken patches, of edited `managedFields`, of generated names, and of objects near the size
//! limit.

use super::server::{APPLY, JSON, JSON_PATCH, MERGE, STRATEGIC, TextServer, managers};
use super::*;
use crate::stdx::limits::OBJECT_BYTES_MAX;

const MAPS: &str = "/api/v1/namespaces/a/configmaps";
const MAP: &str = "/api/v1/namespaces/a/configmaps/m";
const PODS: &str = "/api/v1/namespaces/a/pods";
const POD: &str = "/api/v1/namespaces/a/pods/p";

fn config_map(data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data})
}

fn pod() -> Value {
    json!({"metadata": {"name": "p"},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}})
}

/// Returns 900 kB of data, most of it in keys, which `managedFields` repeat.
fn long_keys() -> Value {
    (0..4000).map(|number| (format!("{number:0220}"), json!("x"))).collect()
}

#[tokio::test]
async fn another_uid_is_invalid_in_a_patch_and_a_conflict_in_an_update() {
    let server = TextServer::start().await;
    let mut other = config_map(&json!({}));
    other["metadata"]["uid"] = json!("other");
    let applied = format!("{MAP}?fieldManager=x");
    server.patch(&applied, APPLY, &other).await.assert_refused(409, "uid mismatch");

    server.post(MAPS, &config_map(&json!({}))).await.object();
    for media in [MERGE, STRATEGIC, APPLY] {
        let answer = server.patch(&applied, media, &other).await;
        answer.assert_refused(422, r#"metadata.uid: Invalid value: "other": field is immutable"#);
        assert!(answer.status().is_conflict(), "controllers take it for a stale cache");
    }
    server.put(MAP, &other).await.assert_refused(409, "UID in precondition");

    server.post(PODS, &pod()).await.object();
    let status = json!({"metadata": {"uid": "other"}, "status": {"message": "late"}});
    server.patch(&format!("{POD}/status"), MERGE, status).await.assert_refused(422, "uid");
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn only_a_delete_sets_the_marks_of_a_deletion() {
    let server = TextServer::start().await;
    server.post(PODS, &pod()).await.object();
    let stamp = json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}});
    let grace = json!({"metadata": {"deletionGracePeriodSeconds": 0}});

    let refused = server.patch(POD, MERGE, &stamp).await;
    refused.assert_refused(422, "metadata.deletionTimestamp");
    assert!(!refused.status().is_conflict());
    server.patch(POD, MERGE, &grace).await.assert_refused(422, "deletionGracePeriodSeconds");
    let ignored = server.patch(&format!("{POD}/status"), MERGE, &stamp).await.object();
    assert_eq!(ignored["metadata"].get("deletionTimestamp"), None);

    let terminating = server.delete(POD).await.object();
    server.patch(POD, MERGE, &grace).await.assert_refused(422, "deletionGracePeriodSeconds");
    let unmark =
        json!({"metadata": {"deletionTimestamp": null, "deletionGracePeriodSeconds": null}});
    for patch in [stamp, unmark] {
        assert_eq!(server.patch(POD, MERGE, patch).await.object(), terminating);
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn field_validation_covers_the_text_of_each_type_of_patch() {
    let server = TextServer::start().await;
    server.post(MAPS, &config_map(&json!({"a": "0"}))).await.object();

    let twice = r#"{"data":{"a":"1","a":"2"}}"#;
    for (media, patch, finding) in [
        (MERGE, twice, r#"duplicate field "data.a""#),
        (STRATEGIC, twice, r#"duplicate field "data.a""#),
        (
            JSON_PATCH,
            r#"[{"op":"add","path":"/data","value":{"a":"1","a":"2"}}]"#,
            r#"json patch duplicate field "[0].value.a""#,
        ),
        (
            JSON_PATCH,
            r#"[{"op":"add","path":"/data/a","value":"2","typo":1}]"#,
            r#"json patch unknown field "[0].typo""#,
        ),
    ] {
        let strict = server.patch(&format!("{MAP}?fieldValidation=Strict"), media, patch).await;
        strict.assert_refused(422, &format!("strict decoding error: {finding}"));

        let warned = server.patch(MAP, media, patch).await;
        assert_eq!(warned.headers["warning"], format!("299 - {finding:?}"));
        assert_eq!(warned.object()["data"]["a"], "2");

        let silent = server.patch(&format!("{MAP}?fieldValidation=Ignore"), media, patch).await;
        assert_eq!((silent.code, silent.headers.get("warning")), (200, None));
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_renamed_manager_has_one_entry_and_an_empty_list_clears_all() {
    let server = TextServer::start().await;
    let apply = async |manager: &str, data: Value| {
        let path = format!("{MAP}?fieldManager={manager}");
        server.patch(&path, APPLY, config_map(&data)).await.object()
    };
    apply("first", json!({"a": "1"})).await;
    apply("second", json!({"b": "1"})).await;

    let rename =
        json!([{"op": "replace", "path": "/metadata/managedFields/1/manager", "value": "first"}]);
    let renamed = server.patch(MAP, JSON_PATCH, rename).await.object();
    assert_eq!(managers(&renamed), ["first"]);
    let owned = &renamed["metadata"]["managedFields"][0]["fieldsV1"];
    assert_eq!(*owned, json!({"f:data": {"f:b": {}}}));

    for media in [MERGE, STRATEGIC] {
        assert!(managers(&apply("first", json!({"a": "2", "b": "2"})).await).contains(&"first"));
        let clear = json!({"metadata": {"managedFields": []}});
        let cleared = server.patch(MAP, media, clear).await.object();
        assert_eq!(cleared["metadata"].get("managedFields"), None);
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn managed_fields_are_dropped_if_the_object_does_not_fit_with_them() {
    let server = TextServer::start().await;
    let large = config_map(&long_keys());
    let applied = server.patch(&format!("{MAP}?fieldManager=x"), APPLY, &large).await;
    applied.assert_refused(413, "too large");

    assert!(managers(&server.post(MAPS, &large).await.object()).is_empty());
    for is_patch in [true, false] {
        server.delete(MAP).await.object();
        assert_eq!(
            managers(&server.post(MAPS, &config_map(&json!({"a": "b"}))).await.object()).len(),
            1
        );

        let answer = match is_patch {
            true => server.patch(MAP, MERGE, &large).await,
            false => server.put(MAP, &large).await,
        };
        assert!(managers(&answer.object()).is_empty());
        assert_eq!(server.get(MAP, JSON).await.bytes, answer.bytes);
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_status_that_fits_only_without_managed_fields_is_stored() {
    let server = TextServer::start().await;
    server.post(PODS, &pod()).await.object();
    let status = format!("{POD}/status");
    let with_message = |length: usize| json!({"status": {"message": "x".repeat(length)}});
    let room = OBJECT_BYTES_MAX - server.patch(&status, MERGE, with_message(1)).await.bytes.len();

    let fitted = server.patch(&status, MERGE, with_message(room + 100)).await.object();
    assert!(managers(&fitted).is_empty());
    let refused = server.patch(&status, MERGE, with_message(OBJECT_BYTES_MAX)).await;
    refused.assert_refused(413, "bytes as JSON");
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_name_is_generated_between_mutating_and_validating_admission() {
    let server = TextServer::start().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
        "resources": ["configmaps"]});
    let record = "Object{data: {'seen': object.metadata.?name.orValue('no name')}}";
    let mutating = json!({"matchConstraints": {"resourceRules": [rule]}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": record}}]});
    let validating = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "request.name == object.metadata.name"}]});

    for (resource, spec) in [
        ("mutatingadmissionpolicies", mutating),
        ("mutatingadmissionpolicybindings", json!({"policyName": "p"})),
        ("validatingadmissionpolicies", validating),
        (
            "validatingadmissionpolicybindings",
            json!({"policyName": "p", "validationActions": ["Deny"]}),
        ),
    ] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{resource}");
        server.post(&path, &json!({"metadata": {"name": "p"}, "spec": spec})).await.object();
    }

    let created = server.post(MAPS, &json!({"metadata": {"generateName": "m-"}})).await.object();
    assert_eq!(created["data"]["seen"], "no name");
    assert_eq!(crate::object::meta::name(&created).len(), "m-".len() + 5);
    server.tasks.shutdown().await;
}
