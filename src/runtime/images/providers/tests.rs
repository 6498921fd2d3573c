//! Tests of credential providers, with a shell script as the provider.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::Value;

use super::*;
use crate::stdx::clock::ManualClock;

const API_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

/// Loads a provider that appends its requests to the file `requests`, and prints `response`.
fn load(dir: &tempfile::TempDir, response: &Value, changes: &Value) -> Result<Providers> {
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
    Providers::load(&ImageOptions {
        image_credential_provider_config: Some(dir.path().to_owned()),
        image_credential_provider_bin_dir: Some(dir.path().to_owned()),
        ..ImageOptions::default()
    })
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
                let logins = providers.logins(&Reference::parse(image), &clock).await;
                assert_eq!(logins[0].credentials.password, "p");
            }
            assert!(providers.logins(&Reference::parse("other.org/x"), &clock).await.is_empty());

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

    let error = providers.0[0].run(&Reference::parse("a.example.com/x")).await.err().unwrap();
    let error = format!("{error:#}");
    assert!(error.contains("invalid") && !error.contains("secret"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_provider_that_hangs_is_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let providers = load(&dir, &Value::Null, &json!({"args": ["-c", "exec sleep 600"]})).unwrap();
    let clock: SharedClock = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);

    let result = providers.0[0].logins(&Reference::parse("a.example.com/x"), &clock).await;
    assert!(result.err().unwrap().to_string().contains("within a minute"));
}

#[test]
fn a_bad_configuration_is_refused() {
    for (changes, expected) in [
        (json!({"name": "absent"}), "absent: No such file"),
        (json!({"name": "../sh"}), "without a path"),
        (json!({"matchImages": []}), "matchImages is empty"),
        (json!({"defaultCacheDuration": "soon"}), "such as 10m"),
        (json!({"tokenAttributes": {}}), "tokenAttributes is not supported"),
        (json!({"matchImage": []}), "unknown field `matchImage`"),
    ] {
        let error = load(&tempfile::tempdir().unwrap(), &Value::Null, &changes).err().unwrap();
        assert!(format!("{error:#}").contains(expected), "{error:#}");
    }
}
