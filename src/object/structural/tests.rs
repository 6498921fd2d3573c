//! Pruning, defaulting and validation of custom resources.

use serde_json::json;

use super::*;

fn schema_of(spec: &Value) -> Schema {
    Schema::compile(&json!({"type": "object", "properties": {"spec": spec}}))
}

fn validation_errors(spec: &Value, new: Value, old: Option<Value>) -> Vec<String> {
    let old = old.map(|old| json!({"spec": old}));
    let errors = schema_of(spec).validate(&json!({"spec": new}), old.as_ref());
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn pruning_removes_unknown_fields_and_nulls() {
    let schema = schema_of(&json!({"type": "object", "properties": {
        "list": {"type": "array", "items": {"type": "object"}},
        "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                 "properties": {"closed": {"type": "object"}}},
        "pod": {"type": "object", "x-kubernetes-embedded-resource": true},
        "text": {"type": "string"},
        "count": {"type": "integer"},
        "optional": {"type": "string", "nullable": true},
    }}));
    let mut object = json!({"kind": "A", "x": 1, "spec": {
        "list": [{"x": 1}], "open": {"x": {"y": null}, "closed": {"x": 1}}, "count": 2.0,
        "pod": {"kind": "Pod", "metadata": {"name": "a", "x": 1}}, "text": null, "optional": null,
    }});
    let unknown = schema.prune(&mut object);
    assert_eq!(unknown, ["spec.list[0].x", "spec.open.closed.x", "spec.pod.metadata.x", "x"]);
    let spec = json!({
        "list": [{}], "open": {"x": {"y": null}, "closed": {}}, "count": 2,
        "pod": {"kind": "Pod", "metadata": {"name": "a"}}, "optional": null,
    });
    assert_eq!(object, json!({"kind": "A", "spec": spec}));
}

#[test]
fn defaults_nest_and_replace_nulls_unless_nullable() {
    let schema = schema_of(&json!({"type": "object", "default": {}, "properties": {
        "a": {"type": "integer", "default": 1},
        "b": {"type": "integer", "default": 2, "nullable": true},
    }}));
    for (mut object, expected) in [
        (json!({}), json!({"a": 1, "b": 2})),
        (json!({"spec": {"a": null, "b": null}}), json!({"a": 1, "b": null})),
    ] {
        assert!(schema.apply_defaults(&mut object));
        assert_eq!(object["spec"], expected);
        assert!(!schema.apply_defaults(&mut object));
    }
}

#[test]
fn defaults_in_a_long_list_use_bounded_memory() {
    let item = json!({"type": "string", "default": "x".repeat(1 << 20)});
    let mut object = json!({"spec": vec![Value::Null; 100]});
    schema_of(&json!({"type": "array", "items": item})).apply_defaults(&mut object);
    assert_eq!(keyword_array(&object, "spec").iter().filter(|item| item.is_string()).count(), 4);
}

#[test]
fn each_constraint_accepts_and_rejects() {
    let cases = json!([
        [{"type": "integer"}, 1, 1.5, "spec in body must be of type integer: \"number\""],
        [{"type": "number"}, 1, "1", "must be of type number: \"string\""],
        [{"x-kubernetes-int-or-string": true}, "a", true, "must be of type integer,string"],
        [{"type": "integer", "format": "int32"}, 1, 2_147_483_648_i64, "int32"],
        [{"required": ["a"]}, {"a": 1}, {}, "spec.a: Required value"],
        [{"enum": ["a", "b"]}, "a", "c", "Unsupported value: \"c\": supported values: \"a\", \"b\""],
        [{"enum": ["s", "m", "l"]}, "s", "x", "supported values: \"s\", \"m\", \"l\""],
        [{"enum": [[2.0], 1.0]}, [2], 3, "supported values: \"[2]\", \"1\""],
        [{"pattern": "^\\d+$"}, "12", "١", "should match '^\\d+$'"],
        [{"minimum": 1}, 1, 0, "should be greater than or equal to 1"],
        [{"maximum": 1, "exclusiveMaximum": true}, 0, 1, "should be less than 1"],
        [{"multipleOf": 0.1}, 0.3, 0.35, "should be a multiple of 0.1"],
        [{"maxLength": 2}, "éé", "abc", "Too long"],
        [{"minItems": 1}, [1], [], "should have at least 1 items"],
        [{"maxProperties": 0}, {}, {"a": 1}, "Too many: 1"],
        [{"additionalProperties": false}, {}, {"a": 1}, "spec.a in body is a forbidden property"],
        [{"anyOf": [{"minimum": 5}, {"maximum": 1}]}, 0, 3, "(anyOf)"],
        [{"allOf": [{"minimum": 1}, {"maximum": 5}]}, 3, 0, "(allOf)"],
        [{"allOf": [{"minimum": 1}]}, 3, 0, "(allOf). None validated"],
        [{"oneOf": [{"minimum": 1}, {"minimum": 5}]}, 3, 6, "Found 2 valid alternatives"],
        [{"not": {"enum": [1]}}, 2, 1, "(not)"],
        [{"items": {}, "x-kubernetes-list-type": "set"}, [1, 2], [1, 1], "spec[1]: Duplicate"],
        [{"x-kubernetes-embedded-resource": true}, {"apiVersion": "v1", "kind": "Pod"},
         {"apiVersion": "v1"}, "spec.kind: Required value"],
    ]);
    for case in cases.as_array().unwrap() {
        assert_eq!(validation_errors(&case[0], case[1].clone(), None), [""; 0], "{case}");
        let found = validation_errors(&case[0], case[2].clone(), None).join("\n");
        assert!(found.contains(case[3].as_str().unwrap()), "{case}: {found}");
    }

    let text = json!({"minLength": 3, "pattern": "^a"});
    let expected = r#"spec: Invalid value: "b": spec in body should be at least 3 chars long"#;
    assert_eq!(validation_errors(&text, json!("b"), None), [expected]);
}

#[test]
fn each_format_accepts_and_rejects() {
    for (name, valid, invalid) in [
        ("byte", "YQ==", "YQ"),
        ("cidr", "10.0.0.1/8", "10.0.0.0/33"),
        ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
        ("date", "2024-02-29", "2025-02-29"),
        ("date-time", "9999-12-31T23:59:59.5+01:00", "2025-01-01T00:00:00"),
        ("duration", "1h30m", "90"),
        ("email", "A <a@example.org>", "a b@example.org"),
        ("hexcolor", "#fff", "#ffff"),
        ("hostname", "a-b.example", "a-.example"),
        ("ipv4", "10.0.0.1", "::1"),
        ("ipv6", "::1", "10.0.0.1"),
        ("isbn10", "0-8044-2957-X", "0-8044-2957-1"),
        ("isbn13", "978-0-306-40615-7", "978-0-306-40615-8"),
        ("mac", "00:00:5e:00:53:01", "00:00:5e:00:53"),
        ("rgbcolor", "rgb(0, 1,255)", "rgb(0,1,256)"),
        ("uri", "https://example.org/a", "example.org"),
        ("uuid4", "00000000-0000-4000-8000-000000000000", "00000000-0000-1000-8000-000000000000"),
    ] {
        let check = formats::validator_for_format(name).unwrap();
        assert_eq!((check(valid), check(invalid)), (true, false), "{name}");
    }
}

#[test]
fn ratcheting_follows_the_keys_of_a_map_list() {
    let size = json!({"type": "integer", "maximum": 5, "x-kubernetes-validations": [
        {"rule": "self % 2 == 0"},
        {"rule": "self >= oldSelf", "message": "may not shrink"},
    ]});
    let spec = json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "items": {"type": "object", "properties": {"name": {"type": "string"}, "size": size}},
    });
    let update = |size: i64| {
        let new = json!([{"name": "b", "size": 2}, {"name": "a", "size": size}]);
        validation_errors(&spec, new, Some(json!([{"name": "a", "size": 7}])))
    };
    assert_eq!(update(7), [""; 0]);
    assert_eq!(update(4), ["spec[1].size: Invalid value: 4: may not shrink"]);
    assert_eq!(update(9).len(), 2);
}

#[test]
fn ratcheting_ignores_the_order_of_a_map_list() {
    let list = json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "minItems": 3, "items": {"type": "object", "properties": {"name": {"type": "string"}}},
    });
    let spec = json!({"type": "object", "properties": {"list": list},
        "x-kubernetes-validations": [{"rule": "self.list.size() > 2"}]});
    let named = |names: [&str; 2]| json!({"list": names.map(|name| json!({"name": name}))});
    let errors = |names| validation_errors(&spec, named(names), Some(named(["a", "b"])));

    assert_eq!(errors(["b", "a"]), [""; 0]);
    assert_eq!(errors(["b", "c"]).len(), 2);
    assert!(errors(["a", "a"]).iter().any(|error| error.contains("Duplicate")));
}

#[test]
fn a_rule_chooses_its_message_reason_and_field() {
    let spec = json!({
        "type": "object", "properties": {"size": {"type": "integer"}},
        "x-kubernetes-validations": [{
            "rule": "self.size < 3", "messageExpression": "string(self.size) + ' is too large'",
            "reason": "FieldValueForbidden", "fieldPath": "['size']",
        }],
    });
    assert_eq!(
        validation_errors(&spec, json!({"size": 3}), None),
        ["spec.size: Forbidden: 3 is too large"]
    );
    assert!(
        validation_errors(&spec, json!({}), None)[0].contains("no such key: size evaluating rule")
    );
    assert!(validation_errors(&spec, json!({"size": "a"}), None)[1].contains("were not checked"));
}

#[test]
fn an_invalid_stored_schema_rejects_objects() {
    let rules = json!([{"rule": "No Such!"}]);
    let spec = json!({"type": "string", "pattern": "(", "x-kubernetes-validations": rules});
    let found = validation_errors(&spec, json!("a"), None);
    assert!(found[0].contains("which is invalid") && found[1].contains("rule compile error"));
}
