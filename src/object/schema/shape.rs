//! Schema-driven defaulting, pruning and zero-value handling.
//!
//! Defaults that depend on other fields, such as a Deployment's strategy, belong to the kind's strategy
//! in the API server.

use super::{Field, Root, Schemas, Struct, Type};
use crate::object::Value;

impl Root<'_> {
    /// Applies schema defaults recursively. Also removes optional empty lists and maps from built-in
    /// kinds, because Go omits them.
    pub fn default(&self, value: &mut Value) {
        apply_struct_defaults(self.schemas, self.get(), value);
    }

    /// Removes fields that the schema does not declare.
    pub fn prune(&self, value: &mut Value) {
        prune_struct(self.schemas, self.get(), value);
    }

    /// Makes zero values in `new` present or absent as they are in `old`. A Go client drops `hostNetwork:
    /// false` from an object that it reads and writes back. That must not count as a change, or it would
    /// trigger a rollout.
    pub(crate) fn keep_zeros(&self, new: &mut Value, old: &Value) {
        preserve_old_zero_values(self.schemas, self.get(), new, old);
    }
}

fn apply_struct_defaults(schemas: &Schemas, definition: &Struct, value: &mut Value) {
    let Value::Object(map) = value else { return };
    for field in &definition.fields {
        if let Some(default) = &field.default {
            // Skip defaults that are zero values, so that validation detects a missing required field.
            let is_zero = match &**default {
                Value::String(text) => text.is_empty(),
                Value::Number(number) => number.as_i64() == Some(0),
                Value::Bool(value) => !value,
                _ => false,
            };
            if !is_zero && map.get(field.name.as_ref()).is_none_or(Value::is_null) {
                map.insert(field.name.clone().into_owned(), (**default).clone());
            }
        }
    }

    map.retain(|name, inner| {
        let Some(field) = definition.field(name) else { return true };
        for_each_struct_value(schemas, &field.ty, inner, apply_struct_defaults);
        definition.name.is_empty()
            || field.required
            || field.default.is_some()
            || !is_empty(field, inner)
    });
}

fn is_empty(field: &Field, value: &Value) -> bool {
    match (&field.ty, value) {
        (Type::List(_), Value::Array(items)) => items.is_empty(),
        (Type::Map(_), Value::Object(values)) => values.is_empty(),
        _ => false,
    }
}

fn preserve_old_zero_values(schemas: &Schemas, definition: &Struct, new: &mut Value, old: &Value) {
    let Value::Object(new) = new else { return };
    let Value::Object(old) = old else { return };

    let is_unset = |name: &str, value: &Value| {
        definition.field(name).is_some_and(|field| field.is_unset(value))
    };
    new.retain(|name, value| old.contains_key(name) || !is_unset(name, value));

    for (name, before) in old {
        let Some(field) = definition.field(name) else { continue };
        match new.get_mut(name) {
            Some(value) => keep_zeros_within(schemas, &field.ty, value, before),
            None if field.is_unset(before) => drop(new.insert(name.clone(), before.clone())),
            None => {}
        }
    }
}

/// Makes nested zero values in `new` present or absent as in `old`. List items are paired by index: a
/// reordered list counts as changed anyway.
fn keep_zeros_within(schemas: &Schemas, ty: &Type, new: &mut Value, old: &Value) {
    match (ty, new, old) {
        (Type::Struct(id) | Type::SchemaOr(_, id), new, old) => {
            preserve_old_zero_values(schemas, schemas.get(*id), new, old);
        }
        (Type::List(list), Value::Array(new), Value::Array(old)) => {
            for (new, old) in new.iter_mut().zip(old) {
                keep_zeros_within(schemas, &list.item, new, old);
            }
        }
        (Type::Map(map), Value::Object(new), Value::Object(old)) => {
            for (name, new) in new.iter_mut() {
                if let Some(old) = old.get(name) {
                    keep_zeros_within(schemas, &map.item, new, old);
                }
            }
        }
        _ => {}
    }
}

fn prune_struct(schemas: &Schemas, definition: &Struct, value: &mut Value) {
    let Value::Object(map) = value else { return };
    if !definition.preserve {
        map.retain(|name, _| {
            definition.field(name).is_some()
                || (definition.embedded
                    && matches!(name.as_str(), "apiVersion" | "kind" | "metadata"))
        });
    }

    for (name, inner) in map.iter_mut() {
        if let Some(field) = definition.field(name) {
            for_each_struct_value(schemas, &field.ty, inner, prune_struct);
        }
    }
}

fn for_each_struct_value(
    schemas: &Schemas,
    ty: &Type,
    value: &mut Value,
    each: fn(&Schemas, &Struct, &mut Value),
) {
    match (ty, value) {
        (Type::Struct(id), value) => each(schemas, schemas.get(*id), value),
        (Type::SchemaOr(_, id), value @ Value::Object(_)) => each(schemas, schemas.get(*id), value),
        (Type::SchemaOr(_, id), Value::Array(items)) => {
            for item in items {
                each(schemas, schemas.get(*id), item);
            }
        }
        (Type::List(list), Value::Array(items)) => {
            for item in items {
                for_each_struct_value(schemas, &list.item, item, each);
            }
        }
        (Type::Map(map), Value::Object(values)) => {
            for item in values.values_mut() {
                for_each_struct_value(schemas, &map.item, item, each);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use crate::object::Gvk;
    use crate::object::schema::{builtin, decode, encode};
    use serde_json::json;

    #[test]
    fn defaulting_and_pruning_recurse_into_lists() {
        let root = builtin().root(&Gvk::new("", "v1", "Service")).unwrap();
        let mut value = json!({"spec": {"ports": [{"port": 80, "what": 1}], "x": {}}});
        root.default(&mut value);
        root.prune(&mut value);
        assert_eq!(
            value,
            json!({"metadata": {}, "status": {"loadBalancer": {}},
                   "spec": {"ports": [{"port": 80, "protocol": "TCP"}]}})
        );
    }

    #[test]
    fn empty_collections_are_dropped_unless_required() {
        let root = builtin().root(&Gvk::new("", "v1", "Pod")).unwrap();
        let mut value = json!({"metadata": {"annotations": {}, "finalizers": []}, "status": {},
            "spec": {"nodeSelector": {}, "containers": [], "volumes": [{"emptyDir": {}}]}});
        root.default(&mut value);
        assert_eq!(
            value,
            json!({"metadata": {}, "status": {},
                   "spec": {"containers": [], "volumes": [{"emptyDir": {}}]}})
        );
    }

    #[test]
    fn typed_client_round_trip_is_a_no_op() {
        let gvk = Gvk::new("apps", "v1", "StatefulSet");
        let root = builtin().root(&gvk).unwrap();
        let old = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "a"},
            "spec": {"replicas": 0, "serviceName": "", "minReadySeconds": 0, "template": {"spec": {
                "hostNetwork": false, "automountServiceAccountToken": false, "containers": [{
                    "name": "c", "stdin": false, "env": [{"name": "E", "value": ""}],
                    "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": false}],
                    "livenessProbe": {"httpGet": {"port": 80}, "timeoutSeconds": 0}}]}}}});
        let bytes = encode::protobuf(&gvk, &old, root);
        let (_, mut back) = decode::protobuf(&bytes, &|_| Some(root)).unwrap();
        assert_eq!(back["spec"].get("minReadySeconds"), None);
        root.keep_zeros(&mut back, &old);
        assert_eq!(back, old);
    }

    #[test]
    fn only_insignificant_zero_values_are_ignored() {
        let root = builtin().root(&Gvk::new("apps", "v1", "StatefulSet")).unwrap();
        let with = |field: serde_json::Value| {
            json!({"spec": {"minReadySeconds": 5, "template": {"spec": {"containers": [{
                "env": [{"valueFrom": {"resourceFieldRef": field}}]}]}}}})
        };
        let old = with(json!({"resource": "limits.cpu"}));
        let mut new = with(json!({"resource": "limits.cpu", "divisor": "0"}));
        new["spec"]["serviceName"] = json!("");
        root.keep_zeros(&mut new, &old);
        assert_eq!(new, old);
        // These zeros are real changes: `replicas` is a pointer, and `minReadySeconds` was 5.
        let changed = json!({"spec": {"replicas": 0, "minReadySeconds": 0}});
        let mut new = changed.clone();
        root.keep_zeros(&mut new, &old);
        assert_eq!(new, changed);
    }
}
