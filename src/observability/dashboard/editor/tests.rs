//! Sends the editor the requests that the browser sends. `e2e/editing.ts` saves such objects in Chromium.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;

/// The pieces of the generated strings, separated by `¦`.
const PIECES: &str = "\n¦\n¦ ¦ \n¦\t¦\r\n¦\r¦\u{1b}[1;32m¦\0¦\u{85}¦\u{a0}¦\u{2028}¦\u{feff}¦密码¦🔑¦\\¦\"¦'¦#¦: ¦- ¦---¦...¦\
    !¦&¦*¦|¦>¦%¦<<¦~¦[¦}¦,¦?¦=¦yes¦n¦null¦0¦12¦8¦_¦-¦+¦.¦e3¦0x¦0b1¦:30¦2026-01-31¦\
    Welcome to the shop server, for authorized use only";

fn ask(action: &str, request: Value) -> Value {
    let answer = compute_answer(&format!("{PREFIX}{action}"), request.to_string().as_bytes());
    answer.unwrap()
}

fn text_of(object: &Value) -> String {
    ask("show", json!({"object": object}))["text"].as_str().unwrap().to_owned()
}

/// Saves the text of `base` after the user has replaced `old` by `new`.
fn save(base: &Value, old: &str, new: &str, current: &Value) -> Value {
    let text = text_of(base);
    assert!(text.contains(old), "{text}");

    ask("merge", json!({"base": base, "text": text.replace(old, new), "current": current}))
}

fn unusual_string(random: &mut StdRng) -> String {
    let pieces = Vec::from_iter(PIECES.split('¦'));
    (0..random.random_range(0..6)).map(|_| *pieces.choose(random).unwrap()).collect()
}

fn unusual_value(random: &mut StdRng, depth: u32) -> Value {
    let length = random.random_range(0..4);

    match random.random_range(0..if depth == 0 { 6 } else { 8 }) {
        0 => random.random::<i64>().into(),
        1 => json!(random.random::<f64>() * 10_f64.powi(random.random_range(-30..30))),
        2 => [json!(null), json!(true), json!(i64::MIN), json!(1e18)][length].clone(),
        3..6 => unusual_string(random).into(),
        6 => (0..length).map(|_| unusual_value(random, depth - 1)).collect(),
        _ => (0..length)
            .map(|_| (unusual_string(random), unusual_value(random, depth - 1)))
            .collect(),
    }
}

/// A generated object, with the places of two fields whose values are `first-field` and `second-field`.
struct Sample {
    object: Value,
    pointers: [&'static str; 2],
}

impl Sample {
    fn generate(random: &mut StdRng) -> Self {
        let [a, b, c] = [(); 3].map(|()| unusual_string(random));
        let metadata =
            json!({"name": "sample", "resourceVersion": "1", "annotations": {"note": c}});

        match random.random_range(0..4) {
            0 => Self {
                object: json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata,
                    "data": {"a": a, "first": "first-field", "second": "second-field", "z": b}}),
                pointers: ["/data/first", "/data/second"],
            },
            1 => Self {
                object: json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {
                    "a": STANDARD.encode(a), "binary": STANDARD.encode(random.random::<[u8; 3]>()),
                    "first": STANDARD.encode("first-field"), "second": STANDARD.encode("second-field")}}),
                pointers: ["/data/first", "/data/second"],
            },
            2 => Self {
                object: json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
                    "activeDeadlineSeconds": random.random::<i64>(),
                    "containers": [{"name": "web", "image": "second-field", "args": [a],
                        "env": [{"name": "A", "value": b}, {"name": "B", "value": "first-field"}]}]}}),
                pointers: ["/spec/containers/0/env/1/value", "/spec/containers/0/image"],
            },
            _ => Self {
                object: json!({"apiVersion": "example.com/v1", "kind": "Bot", "metadata": metadata,
                    "spec": {"other": unusual_value(random, 3), "channels": [{
                        "id": random.random::<i64>(), "extra": [a, null],
                        "label": "first-field", "topic": "second-field"}]}}),
                pointers: ["/spec/channels/0/label", "/spec/channels/0/topic"],
            },
        }
    }

    fn set(&self, object: &mut Value, field: usize, text: &str) {
        let value =
            if secrets::is_secret(object) { STANDARD.encode(text) } else { text.to_owned() };
        *object.pointer_mut(self.pointers[field]).unwrap() = value.into();
    }
}

#[test]
fn nothing_but_the_edited_field_ever_differs() {
    for seed in 0..2000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let sample = Sample::generate(random);

        // Meanwhile, a colleague changes the same field, the other one, or neither.
        let mut current = sample.object.clone();
        let their_field = random.random_range(0..3);
        if their_field < 2 {
            sample.set(&mut current, their_field, "their value");
            current["metadata"]["resourceVersion"] = "2".into();
        }

        let typed = unusual_string(random);
        let mut expected = current.clone();
        sample.set(&mut expected, 0, &typed);

        let escapes: String = typed.chars().map(|c| format!("\\U{:08x}", u32::from(c))).collect();
        let answer = save(&sample.object, "first-field", &format!("\"{escapes}\""), &current);
        assert_eq!(answer["object"], expected, "seed {seed}: {answer}");

        let conflicts = answer["conflicts"].as_array().unwrap();
        let their_values = Vec::from_iter(conflicts.iter().map(|conflict| &conflict["theirs"]));
        let expected_values: &[&str] = if their_field == 0 { &["their value\n"] } else { &[] };
        assert_eq!(their_values, expected_values, "seed {seed}");
    }
}

#[test]
fn every_string_and_key_is_read_as_it_was_shown() {
    let random = &mut StdRng::seed_from_u64(1);
    let generated = (0..5000).map(|_| unusual_string(random));

    for text in generated.chain(["k".repeat(2000), "-_1".to_owned()]) {
        let object = json!({"list": [{text.as_str(): {"k": text}}, text], "z": text});
        let shown = text_of(&object);
        assert_eq!(decode::typed_in_yaml(&shown), Ok(vec![object]), "{shown}");
    }
}

#[test]
fn a_file_with_tabs_is_shown_line_by_line() {
    assert_eq!(text_of(&json!({"make": "all: \n\techo\n"})), "make: |\n  all: \n  \techo\n");
}

#[test]
fn a_custom_list_is_merged_by_the_keys_of_its_schema() {
    let bot = |channels: Value| json!({"apiVersion": "example.com/v1", "kind": "Bot", "channels": channels});
    let schema = json!({"properties": {"channels": {"type": "array", "items": {"type": "object"},
        "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id"]}}});

    let request = json!({
        "base": bot(json!([{"id": 1}, {"id": 2}])),
        "text": text_of(&bot(json!([{"id": 1, "label": "a"}, {"id": 2}]))),
        "current": bot(json!([{"id": 2}, {"id": 1}])),
        "schema": schema,
    });
    let merged = bot(json!([{"id": 2}, {"id": 1, "label": "a"}]));
    assert_eq!(ask("merge", request), json!({"object": merged, "conflicts": []}));
}

#[test]
fn an_edit_applies_to_an_object_that_was_created_again() {
    let config = |uid: &str, value: &str| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "uid": uid},
            "data": {"k": value}})
    };

    let answer = save(&config("old", "one"), "one", "two", &config("new", "one"));
    assert_eq!(answer, json!({"object": config("new", "two"), "conflicts": []}));
}

#[test]
fn a_secret_loses_the_key_whose_line_is_deleted() {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "b2xk", "b": "/w=="}});

    assert_eq!(
        save(&secret, "  a: old\n", "", &Value::Null)["object"]["data"],
        json!({"b": "/w=="})
    );
}

#[test]
fn a_mistake_is_named_in_the_yaml_tab_and_in_create() {
    let metadata = json!({"name": "a"});
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"k": "b2xk"}});
    let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"k": "old"}});

    for (object, new, expected) in [
        (&secret, "k: !Passw0rd", "begins with !"),
        (&secret, "k: &Passw0rd", "stringData.k must be text"),
        (&secret, "k: 0123", "stringData.k must be text"),
        (&secret, "k=new", "key: value"),
        (&config, "k: 8080", "data.k must be text"),
        (&config, "k: yes", "data.k must be text"),
        (&config, "k: a: b", "line 3"),
    ] {
        let created = ask("read", json!({"text": text_of(object).replace("k: old", new)}));
        for answer in [created, save(object, "k: old", new, &Value::Null)] {
            assert!(meta::text(&answer, &["problem"]).contains(expected), "{new}: {answer}");
        }
    }

    let renamed = save(&config, "name: a", "name: b", &Value::Null);
    assert_eq!(renamed["problem"], "metadata.name cannot be changed.");
}

#[test]
fn create_takes_lists_and_drops_a_copied_identity() {
    let text =
        "---\n---\nkind: List\nitems: [{apiVersion: v1, kind: A, metadata: {name: a, uid: b}}]";
    let manifest = json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "a"}});
    assert_eq!(ask("read", json!({"text": text})), json!({"manifests": [manifest]}));

    let problem = |text: &str| ask("read", json!({"text": text}))["problem"].clone();
    assert_eq!(problem("# nothing"), "The text contains no object.");
    assert_eq!(problem("words"), "Object 1 has no apiVersion.");
    assert_eq!(problem("{apiVersion: v1, kind: A}"), "Object 1 has no metadata.name.");
}

#[test]
fn an_object_whose_text_would_be_huge_is_refused() {
    let deep = (0..100).fold(json!("a\n".repeat(100_000)), |inner, _| json!({"k": inner}));

    assert_eq!(ask("show", json!({"object": deep}))["problem"], Problem::TooLarge.to_string());
}
