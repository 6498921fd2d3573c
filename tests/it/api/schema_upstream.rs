//! Checks the decoders against upstream's JSON, YAML and protobuf fixtures of every kind.
//!
//! The test is ignored because it needs a Kubernetes source tree. Run it for a new version with
//! `KUBERNETES_TREE=/path cargo test --test it -- --ignored fixtures`.

use std::path::Path;

use clusterd::object::Value;
use clusterd::object::schema::decode::{self, Validation};
use clusterd::object::schema::{builtin, encode};

/// Protobuf cannot tell a zero divisor from an unset one, so the decoder leaves it out. The API server
/// writes it again when it normalizes zero values.
fn remove_zero_divisors(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_zero_divisors),
        Value::Object(fields) => {
            fields.retain(|name, value| name != "divisor" || value != "0");
            fields.values_mut().for_each(remove_zero_divisors);
        }
        _ => {}
    }
}

#[test]
#[ignore = "needs a Kubernetes tree: set KUBERNETES_TREE"]
fn upstream_fixtures_decode_identically_in_every_encoding() {
    let tree = std::env::var("KUBERNETES_TREE").expect("KUBERNETES_TREE names a Kubernetes tree");
    let folder = Path::new(&tree).join("staging/src/k8s.io/api/testdata/HEAD");
    let mut count = 0;
    for gvk in builtin().kinds().filter(|gvk| gvk.kind != "WatchEvent") {
        let group = if gvk.group.is_empty() { "core" } else { gvk.group.as_str() };
        let read = |ending: &str| {
            let name = format!("{group}.{}.{}.{ending}", gvk.version, gvk.kind);
            std::fs::read(folder.join(name))
        };
        let Ok(body) = read("json") else { continue };
        count += 1;
        let root = builtin().root(gvk).expect("a kind of the table");
        let raw: Value = serde_json::from_slice(&body).expect("JSON");
        let from_json = decode::json(&body, Some(root), Validation::Strict).expect("JSON").value;
        assert_eq!(from_json, raw, "{gvk}: nothing is lost or changed");
        let body = read("yaml").expect("a YAML fixture");
        let from_yaml = decode::yaml(&body, Some(root), Validation::Strict).expect("YAML").value;
        assert_eq!(from_yaml, raw, "{gvk}: YAML");

        let mut expected = raw.clone();
        remove_zero_divisors(&mut expected);
        let body = read("pb").expect("a protobuf fixture");
        let types = |gvk: &_| builtin().root(gvk);
        let (decoded_gvk, from_protobuf) = decode::protobuf(&body, &types).expect("protobuf");
        assert_eq!((&decoded_gvk, &from_protobuf), (gvk, &expected), "{gvk}: protobuf");
        let again = encode::protobuf(gvk, &raw, root);
        assert_eq!(
            decode::protobuf(&again, &types).expect("protobuf").1,
            expected,
            "{gvk}: encoded"
        );
    }
    assert!(count > 60, "only {count} fixtures were found");
}
