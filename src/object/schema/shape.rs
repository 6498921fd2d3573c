//! Schema-driven defaulting.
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
        apply_defaults(schemas, &field.ty, inner);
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

fn apply_defaults(schemas: &Schemas, ty: &Type, value: &mut Value) {
    match (ty, value) {
        (Type::Struct(id), value) => apply_struct_defaults(schemas, schemas.get(*id), value),
        (Type::SchemaOr(_, id), value @ Value::Object(_)) => {
            apply_struct_defaults(schemas, schemas.get(*id), value)
        }
        (Type::SchemaOr(_, id), Value::Array(items)) => {
            for item in items {
                apply_struct_defaults(schemas, schemas.get(*id), item);
            }
        }
        (Type::List(list), Value::Array(items)) => {
            for item in items {
                apply_defaults(schemas, &list.item, item);
            }
        }
        (Type::Map(map), Value::Object(values)) => {
            for item in values.values_mut() {
                apply_defaults(schemas, &map.item, item);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use crate::object::Gvk;
    use crate::object::schema::{builtin, decode, encode, zeros};
    use serde_json::json;

    #[test]
    fn defaulting_recurses_into_lists() {
        let root = builtin().root(&Gvk::new("", "v1", "Service")).unwrap();
        let mut value = json!({"spec": {"ports": [{"port": 80}]}});
        root.default(&mut value);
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

        let mut normalized = old.clone();
        root.normalize(&mut normalized);
        root.normalize(&mut back);
        zeros::restore_unchanged(&mut back, &normalized, &old);
        assert_eq!(back, old);
    }
}
