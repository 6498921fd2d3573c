//! Tests of writes to custom resources and their definitions.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::server::{APPLY, JSON, MERGE, TextServer, managers};
use super::*;
use crate::api::crd_controller;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/cups.a.b";
const CUPS: &str = "/apis/a.b/v1/cups";
const CUP: &str = "/apis/a.b/v1/cups/c";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

fn cup(spec: &Value) -> Value {
    json!({"apiVersion": "a.b/v1", "kind": "Cup", "metadata": {"name": "c"}, "spec": spec})
}

fn webhook(bundle: &str) -> Value {
    let client = json!({"url": "https://127.0.0.1:1", "caBundle": STANDARD.encode(bundle)});
    json!({"strategy": "Webhook",
        "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": client}})
}

async fn define(conversion: Value) -> TextServer {
    let spec = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
        "properties": {"ratio": {"type": "number"}}});
    let status =
        json!({"type": "object", "properties": {"done": {"type": "integer", "minimum": 0}}});
    let schema = json!({"type": "object", "properties": {"spec": spec, "status": status}});
    let version = json!({"name": "v1", "served": true, "storage": true,
        "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema}});
    let definition = json!({"metadata": {"name": "cups.a.b"}, "spec": {"group": "a.b",
        "scope": "Cluster", "names": {"plural": "cups", "kind": "Cup"}, "versions": [version],
        "conversion": conversion}});

    let server = TextServer::start().await;
    crd_controller::start(&server.api);
    server.post(DEFINITIONS, &definition).await.object();
    server
}

/// Waits until the condition `Established` has this reason, and returns its status.
async fn established_with(server: &TextServer, reason: &str) -> Value {
    let wait = async {
        loop {
            let definition = server.get(DEFINITION, JSON).await.object();
            let mut conditions =
                definition["status"]["conditions"].as_array().into_iter().flatten();
            if let Some(found) =
                conditions.find(|one| one["type"] == "Established" && one["reason"] == reason)
            {
                return found["status"].clone();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait).await.unwrap()
}

async fn serve_cups() -> TextServer {
    let server = define(json!({"strategy": "None"})).await;
    established_with(&server, "InitialNamesAccepted").await;
    server
}

#[tokio::test]
async fn a_whole_float_equals_its_integer() {
    let server = serve_cups().await;
    let floats = cup(&json!({"ratio": 2.0, "free": [{"a": 3.0}]}));
    let integers = cup(&json!({"ratio": 2, "free": [{"a": 3}]}));
    assert_eq!(server.post(CUPS, &floats).await.object()["spec"], integers["spec"]);

    for (manager, object) in [("first", &floats), ("second", &floats), ("third", &integers)] {
        let path = format!("{CUP}?fieldManager={manager}");
        let applied = server.patch(&path, APPLY, object).await.object();
        assert!(managers(&applied).contains(&manager));
        assert_eq!(applied["metadata"]["generation"], 1);
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn floats_and_repeated_managers_of_an_earlier_release_cause_no_conflict() {
    let server = serve_cups().await;
    let entry = |manager: &str| {
        json!({"manager": manager, "operation": "Apply", "apiVersion": "a.b/v1",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:free": {}}}})
    };
    let mut stored = cup(&json!({"free": 3.0}));
    stored["metadata"] = json!({"name": "c", "uid": "u", "generation": 1, "resourceVersion": "1",
        "managedFields": [entry("x"), entry("x")]});
    let put = Op::put(storage::key("cups", "a.b", "", "c"), stored.to_string());
    server.store.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();

    let path = format!("{CUP}?fieldManager=x&dryRun=All");
    let changed = server.patch(&path, APPLY, cup(&json!({"free": 4}))).await.object();
    assert_eq!(managers(&changed), ["x"]);

    let path = format!("{CUP}?fieldManager=y");
    let shared = server.patch(&path, APPLY, cup(&json!({"free": 3.0}))).await.object();
    assert_eq!(shared["metadata"]["generation"], 1);
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_status_is_validated_as_its_own_document_and_keeps_to_its_uid() {
    let server = serve_cups().await;
    server.post(CUPS, &cup(&json!({}))).await.object();
    let path = format!("{CUP}/status");

    let invalid = server.patch(&path, MERGE, json!({"status": {"done": -1}})).await;
    invalid.assert_refused(422, "status.done: Invalid value: -1: done in body should be");
    let late = json!({"metadata": {"uid": "other"}, "status": {"done": 1}});
    server.patch(&path, MERGE, late).await.assert_refused(422, "metadata.uid");
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn metadata_is_protobuf_if_the_client_prefers_that() {
    let server = serve_cups().await;
    server.post(CUPS, &cup(&json!({}))).await.object();

    for (path, kind) in [
        (CUP, "PartialObjectMetadata"),
        (CUPS, "PartialObjectMetadataList"),
        ("/api/v1/namespaces", "PartialObjectMetadataList"),
    ] {
        let shape = format!("as={kind};g=meta.k8s.io;v=v1");
        let answer = server.get(path, &format!("{PROTOBUF};{shape},{JSON};{shape}")).await;
        assert_eq!(answer.headers["content-type"], PROTOBUF, "{path}");
        assert!(answer.bytes.starts_with(b"k8s\0"));
    }
    assert_eq!(server.get(CUP, PROTOBUF).await.code, 406);
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn a_definition_is_established_once_its_ca_bundle_is_valid() {
    let server = define(webhook("\n")).await;
    assert_eq!(established_with(&server, "InvalidCABundle").await, "False");
    assert_eq!(server.get(CUPS, JSON).await.code, 404);

    let certificate = rcgen::generate_simple_self_signed(vec!["a".to_owned()]).unwrap().cert.pem();
    let with_bundle = |bundle: &str| json!({"spec": {"conversion": webhook(bundle)}});
    server.patch(DEFINITION, MERGE, with_bundle(&certificate)).await.object();
    assert_eq!(established_with(&server, "InitialNamesAccepted").await, "True");

    let broken = server.patch(DEFINITION, MERGE, with_bundle("\n")).await;
    broken.assert_refused(422, "unable to load root certificates");
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn an_established_definition_with_an_invalid_ca_bundle_stays_established() {
    let server = serve_cups().await;
    let mut stored = server.get(DEFINITION, JSON).await.object();
    stored["spec"]["conversion"] = webhook("\n");
    let key = storage::key("customresourcedefinitions", "apiextensions.k8s.io", "", "cups.a.b");
    let (value, slot) = crate::api::object_store::encode(&stored);
    let put = Op::Put { key, value, slot, expires_at_ms: None };
    server.store.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();

    // The new short name shows when the controller has written the status again.
    let change = json!({"spec": {"conversion": webhook("other"), "names": {"shortNames": ["cp"]}}});
    server.patch(DEFINITION, MERGE, change).await.object();
    accepted_short_names(&server).await;
    assert_eq!(established_with(&server, "InitialNamesAccepted").await, "True");
    server.tasks.shutdown().await;
}

/// Waits until a short name is accepted, and returns the definition's status.
async fn accepted_short_names(server: &TextServer) -> Value {
    let wait = async {
        loop {
            let status = server.get(DEFINITION, JSON).await.object()["status"].take();
            if status["acceptedNames"]["shortNames"].is_array() {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait).await.unwrap()
}

#[tokio::test]
async fn observed_generations_of_a_definition_are_stored_but_not_set() {
    let server = serve_cups().await;
    let mut definition = server.get(DEFINITION, JSON).await.object();
    assert!(!definition["status"].to_string().contains("observedGeneration"));

    definition["status"]["observedGeneration"] = json!(1);
    definition["status"]["conditions"][0]["observedGeneration"] = json!(1);
    server.put(&format!("{DEFINITION}/status"), &definition).await.object();
    let rename = json!({"spec": {"names": {"shortNames": ["cp"]}}});
    server.patch(DEFINITION, MERGE, rename).await.object();

    let status = accepted_short_names(&server).await;
    assert_eq!(status["observedGeneration"], 1);
    assert_eq!(status["conditions"][0]["observedGeneration"], 1);
    server.tasks.shutdown().await;
}
