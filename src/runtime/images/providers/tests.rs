//! Tests of credential providers, with a shell script as the provider.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::Value;

use super::*;
use crate::client::{Target, WriteOptions};
use crate::object::Gvr;
use crate::object::patch::merge;
use crate::runtime::images::tests::{Fixture, PRIVATE};
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, SharedKubelet, images};
use crate::stdx::clock::ManualClock;
use crate::stdx::ids;

const API_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

fn load(dir: &tempfile::TempDir, response: &Value, changes: &Value) -> Result<Providers> {
    Providers::load(&configure(dir, response, changes))
}

/// Sets up a provider that appends its requests to the file `requests`, and prints `response`.
fn configure(dir: &tempfile::TempDir, response: &Value, changes: &Value) -> ImageOptions {
    let mut provider = json!({
        "name": "sh",
        "apiVersion": API_VERSION,
        "matchImages": ["*.example.com"],
        "defaultCacheDuration": "10m",
        "args": ["-c", "cat >>$0; echo \"$RESPONSE\"", dir.path().join("requests")],
        "env": [{"name": "RESPONSE", "value": response.to_string()}],
    });
    provider.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let config = json!({"apiVersion": "kubelet.config.k8s.io/v1",
        "kind": "CredentialProviderConfig", "providers": [provider]});

    fs::write(dir.path().join("providers.yaml"), format!("\u{feff}{config}\r\n")).unwrap();
    symlink("/bin/sh", dir.path().join("sh")).unwrap();
    ImageOptions {
        image_credential_provider_config: Some(dir.path().to_owned()),
        image_credential_provider_bin_dir: Some(dir.path().to_owned()),
        ..ImageOptions::default()
    }
}

fn response(key_type: &str, duration: Option<&str>) -> Value {
    json!({"apiVersion": API_VERSION, "kind": "CredentialProviderResponse",
        "cacheKeyType": key_type, "cacheDuration": duration,
        "auth": {"*.example.com": {"username": "u", "password": "p"}}})
}

#[tokio::test]
async fn responses_are_cached_as_they_ask() {
    let images = ["a.example.com/x:1", "a.example.com/x:2", "a.example.com/y", "b.example.com/x"];

    for (key_type, duration, runs) in
        [("Image", None, 3), ("Registry", None, 2), ("Global", None, 1), ("Global", Some("0s"), 4)]
    {
        let dir = tempfile::tempdir().unwrap();
        let providers = load(&dir, &response(key_type, duration), &json!({})).unwrap();
        let manual = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
        let clock: SharedClock = manual.clone();

        for round in 1..=2 {
            for image in images {
                let logins = providers.logins(&Reference::parse(image), None, &clock).await;
                assert_eq!(logins[0].credentials.password, "p");
            }
            assert!(
                providers.logins(&Reference::parse("other.org/x"), None, &clock).await.is_empty()
            );

            let requests = fs::read_to_string(dir.path().join("requests")).unwrap();
            assert_eq!(requests.lines().count(), round * runs, "{key_type}");
            assert!(requests.contains(r#""image":"a.example.com/x""#), "{requests}");
            manual.advance(Duration::from_secs(601));
        }
    }
}

#[tokio::test]
async fn a_bad_response_is_not_quoted() {
    let dir = tempfile::tempdir().unwrap();
    let providers = load(&dir, &response("secret", None), &json!({})).unwrap();

    let error = providers.0[0].run(&Reference::parse("a.example.com/x"), None).await.err().unwrap();
    let error = format!("{error:#}");
    assert!(error.contains("invalid") && !error.contains("secret"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_provider_that_hangs_is_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let providers = load(&dir, &Value::Null, &json!({"args": ["-c", "exec sleep 600"]})).unwrap();
    let clock: SharedClock = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);

    let result = providers.0[0].logins(&Reference::parse("a.example.com/x"), None, &clock).await;
    assert!(result.err().unwrap().to_string().contains("within a minute"));
}

#[test]
fn a_bad_configuration_is_refused() {
    for (changes, expected) in [
        (json!({"name": "absent"}), "absent: No such file"),
        (json!({"name": "../sh"}), "without a path"),
        (json!({"matchImages": []}), "matchImages is empty"),
        (json!({"defaultCacheDuration": "soon"}), "such as 10m"),
        (json!({"tokenAttributes": {}}), "missing field `serviceAccountTokenAudience`"),
        (for_accounts(json!({"cacheType": "Pod"})), "unknown variant `Pod`"),
        (for_accounts(json!({"requireServiceAccount": false})), "needs requireServiceAccount"),
        (for_accounts(json!({"optionalServiceAccountAnnotationKeys": ["role"]})), "given twice"),
        (json!({"matchImage": []}), "unknown field `matchImage`"),
    ] {
        let error = load(&tempfile::tempdir().unwrap(), &Value::Null, &changes).err().unwrap();
        assert!(format!("{error:#}").contains(expected), "{error:#}");
    }
}

fn for_accounts(changes: Value) -> Value {
    let attributes = json!({"serviceAccountTokenAudience": "reg.test", "cacheType": "Token",
        "requireServiceAccount": true, "requiredServiceAccountAnnotationKeys": ["role"]});
    json!({"matchImages": ["reg.test"], "tokenAttributes": merge::apply(&attributes, &changes)})
}

/// Builds a node whose provider gives `password` to the accounts "a" and "b", but not to "plain".
async fn node_with_accounts(
    fixture: &Fixture,
    dir: &tempfile::TempDir,
    cache_type: &str,
    password: &str,
) -> SharedKubelet {
    let mut response = response("Global", None);
    response["auth"] = json!({"reg.test": {"username": "u", "password": password}});
    let changes = for_accounts(json!({"cacheType": cache_type}));
    let kubelet = fixture.host(configure(dir, &response, &changes));

    let accounts = Target::object(&Gvr::new("", "v1", "serviceaccounts"), "default", "");
    for (name, key) in [("a", "role"), ("b", "role"), ("plain", "other")] {
        let account = json!({"metadata": {"name": name, "annotations": {key: "r", "private": ""}}});
        kubelet.host.client.create(&accounts, account, &WriteOptions::default()).await.unwrap();
    }
    kubelet
}

/// Returns whether a new pod of this account gets the private image.
async fn gets_image(host: &Host, account: &str) -> bool {
    let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": ids::uid()},
        "spec": {"serviceAccountName": account, "containers": [{"name": "c", "image": PRIVATE}]}});
    let model = PodModel::new(std::sync::Arc::new(serde_json::from_value(pod).unwrap()));
    images::ensure(host, &model, &model.units[0], &BTreeMap::new()).await.is_ok()
}

#[tokio::test]
async fn an_accounts_login_and_image_are_not_for_other_pods() {
    for (cache_type, runs) in [("ServiceAccount", 2), ("Token", 3)] {
        let fixture = Fixture::new();
        let dir = tempfile::tempdir().unwrap();
        let node = node_with_accounts(&fixture, &dir, cache_type, "right-password").await;

        for account in ["a", "a", "b"] {
            assert!(gets_image(&node, account).await, "{account}");
        }
        assert_eq!(fixture.engine.pulls().len(), 1);
        for account in ["plain", "absent", ""] {
            assert!(!gets_image(&node, account).await, "{account}");
        }

        let requests = fs::read_to_string(dir.path().join("requests")).unwrap();
        assert_eq!(requests.lines().count(), runs, "{cache_type}");
        let request: Value = serde_json::from_str(requests.lines().next().unwrap()).unwrap();
        assert_eq!(request["serviceAccountToken"], "fake-token");
        assert_eq!(request["serviceAccountAnnotations"], json!({"role": "r"}));
    }
}

#[tokio::test]
async fn the_token_can_be_the_password_only_if_it_is_cached_by_pod() {
    for (cache_type, is_accepted) in [("ServiceAccount", false), ("Token", true)] {
        let fixture = Fixture::new();
        fixture.engine.allow_pull_with_password(PRIVATE, "fake-token");

        let dir = tempfile::tempdir().unwrap();
        let node = node_with_accounts(&fixture, &dir, cache_type, "fake-token").await;
        assert_eq!(gets_image(&node, "a").await, is_accepted, "{cache_type}");
    }
}
