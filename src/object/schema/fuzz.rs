//! Fuzz tests of the JSON, YAML and protobuf codecs.

use serde_json::json;

use super::decode::{self, Validation};
use super::{builtin, encode};
use crate::object::Value;
use crate::stdx::testing::fuzz::run;

const JSON: [&str; 2] = [
    r#"{"a": [1, -0.5e+3, true, null, {}], "b": {"c": "\u00e9\n\ud83d\ude00", "d": []}}"#,
    r#"["", "yes", "0x1f", "a: b", "two\nlines\n", {"- k": "é #"}, 9223372036854775807]"#,
];
const JSON_WORDS: [&str; 16] = [
    "\"", "\\", "\\n", "\\t", "\\u0085", "\\u2028", ",", ":", "[", "]", "{}", "0", "-", ".", "e",
    " ",
];

/// Lowers the precision of numbers: serde_json may round the last bit differently.
fn round_numbers_to_f32(value: Value) -> Value {
    match value {
        Value::Number(number) => json!({"number": number.as_f64().map(|n| n as f32)}),
        Value::Array(items) => items.into_iter().map(round_numbers_to_f32).collect(),
        Value::Object(map) => {
            map.into_iter().map(|(key, value)| (key, round_numbers_to_f32(value))).collect()
        }
        other => other,
    }
}

#[test]
fn json_parser_agrees_with_serde_json() {
    run(&JSON, &JSON_WORDS, |input| {
        let (ours, text) = (decode::deep_json(input), String::from_utf8_lossy(input));
        match serde_json::from_str::<Value>(&text) {
            Ok(theirs) => {
                assert_eq!(ours.clone().map(round_numbers_to_f32), Ok(round_numbers_to_f32(theirs)))
            }
            // Like Go, we accept lone surrogates. serde_json does so only when it skips a value.
            Err(_) if ours.is_ok() => {
                serde_json::from_str::<serde::de::IgnoredAny>(&text).unwrap();
            }
            Err(_) => {}
        }
        ours.is_ok()
    });
}

#[test]
fn written_yaml_is_read_back_by_libyaml() {
    run(&JSON, &JSON_WORDS, |input| {
        let Ok(value) = decode::deep_json(input) else { return false };
        let text = encode::yaml(&value);
        assert_eq!(
            round_numbers_to_f32(serde_yaml::from_str(&text).expect(&text)),
            round_numbers_to_f32(value),
            "{text}"
        );
        true
    });
}

#[test]
fn yaml_guard_agrees_with_libyaml_on_depth() {
    // Each `@` is replaced by deeply nested brackets, which do not count in a scalar or comment.
    let corpus = [
        "a: 'b'' @'\nc: \"d\\\" @\"\ne: f @\n  @ # @\n",
        "- a: |\n    @\n\n   \n  b: >2-\n     @\n- ? c\n  : d\n   @\n",
        "%YAML 1.1\n---\n&x a: !t {b: [c'd, '@'], ? e : !<t[> f}\ng:\n- @\n",
        "a:\n  b: c\n  [d, e]: |\n   x\n  f: @\n",
        "- a\n- b\n @",
    ];
    let words = [
        "@", " @", "\n", "\n ", "\r", "\u{85}", "\u{2028}", "\u{feff}", " ", "\t", "'", "\"", "\\",
        "#", ": ", "- ", "? ", "|\n", ">1\n", ",", "[", "]", "{", "}", "!", "&y ", "--- ", "é",
    ];
    let deep = "[".repeat(140) + &"]".repeat(140);
    run(&corpus, &words, |input| {
        let text = String::from_utf8_lossy(input).replace('@', &deep);
        let ours = decode::yaml_documents(text.as_bytes());
        let refused = ours.is_err_and(|error| error.starts_with("exceeded max depth of"));
        let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
        let theirs = serde_yaml::from_str::<serde_yaml::Value>(text);
        match &theirs {
            Ok(_) => assert!(!refused, "a valid document was refused"),
            Err(error) => assert!(refused || !error.to_string().contains("recursion limit")),
        }
        theirs.is_ok()
    });
}

#[test]
fn accepted_protobuf_is_valid_as_json_and_survives_a_round_trip() {
    let root = builtin().root_by_name("core.v1.Pod").unwrap();
    let pod = json!({
        "metadata": {"name": "a", "labels": {"b": "c"}, "creationTimestamp": "2026-01-02T03:04:05Z",
            "managedFields": [{"fieldsV1": {"f:a": {}}}]},
        "spec": {"priority": -1, "hostPID": true, "securityContext": {"supplementalGroups": [1, 2]},
            "volumes": [{"name": "v", "configMap": {"name": "m"}}],
            "containers": [{"name": "c", "resources": {"limits": {"cpu": "100m"}},
                "livenessProbe": {"httpGet": {"port": "web"}, "tcpSocket": {"port": 80}}}]}});
    let write = |value: &Value| encode::protobuf(root.kind.unwrap(), value, root);
    let read = |bytes: &[u8]| decode::protobuf(bytes, &|_| Some(root)).map(|(_, value)| value);
    run(&[write(&pod)], &[], |input| {
        let Ok(value) = read(input) else { return false };
        let again = read(&write(&value)).unwrap();
        for part in ["metadata", "spec", "status"] {
            assert_eq!(again[part], value[part]);
        }
        decode::value(value, root, Validation::Strict).unwrap();
        true
    });
}

#[test]
fn an_empty_packed_list_is_absent() {
    let root = builtin().root_by_name("core.v1.Pod").unwrap();
    // The last two bytes are `spec.securityContext.supplementalGroups`.
    let bytes = b"k8s\x00\n\t\n\x02v1\x12\x03Pod\x12\x06\x12\x04\x72\x02\x22\x00";

    let (_, pod) = decode::protobuf(bytes, &|_| Some(root)).unwrap();
    assert_eq!(pod["spec"]["securityContext"], json!({}));
}
