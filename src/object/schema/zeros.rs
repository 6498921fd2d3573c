//! Zero values of built-in kinds, as Go serializes them.
//!
//! Upstream decodes a request into a struct and encodes it again. That drops the zero values of
//! `omitempty` fields and adds those of the other fields. Diff tools and field ownership depend on it.

use std::sync::LazyLock;

use super::{Field, Root, Schemas, Struct, Type};
use crate::object::{Map, Value};

impl Root<'_> {
    /// Applies the schema table's defaults, removes the zero values that Go omits from JSON, and adds the
    /// zero values that Go always serializes.
    pub(crate) fn normalize(&self, value: &mut Value) {
        normalize(self.schemas, &Type::Struct(self.id), value);
    }
}

fn normalize(schemas: &Schemas, ty: &Type, value: &mut Value) {
    match (ty, value) {
        (Type::Struct(id) | Type::SchemaOr(_, id), Value::Object(map)) => {
            normalize_struct(schemas, schemas.get(*id), map);
        }
        (Type::SchemaOr(..), Value::Array(items)) => {
            items.iter_mut().for_each(|item| normalize(schemas, ty, item));
        }
        (Type::List(list), Value::Array(items)) => {
            items.iter_mut().for_each(|item| normalize(schemas, &list.item, item));
        }
        (Type::Map(map), Value::Object(items)) => {
            items.values_mut().for_each(|item| normalize(schemas, &map.item, item));
        }
        _ => {}
    }
}

fn normalize_struct(schemas: &Schemas, definition: &Struct, map: &mut Map) {
    let owner = definition.go_name();
    map.retain(|name, value| match definition.field(name) {
        Some(field) if is_zero(owner, field, value) => false,
        Some(field) => {
            normalize(schemas, &field.ty, value);
            true
        }
        None => true,
    });

    for field in &definition.fields {
        if let Some(value) = default(owner, field).or_else(|| serialized_zero_value(owner, field))
            && !map.contains_key(field.name.as_ref())
        {
            let mut value = value.clone();
            normalize(schemas, &field.ty, &mut value);
            map.insert(field.name.clone().into_owned(), value);
        }
    }
}

/// Returns whether the Go field is a pointer. The schema table marks only optional pointer fields, so
/// this function lists the required ones.
fn is_pointer(owner: &str, field: &Field) -> bool {
    field.pointer
        || matches!(
            (owner, field.name.as_ref()),
            (_, "sideEffects")
                | ("CapacityRequestPolicyRange", "min")
                | ("HTTPIngressPath", "pathType")
        )
}

fn is_zero(owner: &str, field: &Field, value: &Value) -> bool {
    match (&field.ty, value) {
        (_, Value::Null) => true,
        // In HPAScalingRules, an empty list differs from a missing one: only a missing list gets the
        // default policies, and an empty one is invalid.
        (Type::List(_), _) if owner == "HPAScalingRules" => false,
        (Type::List(_), Value::Array(items)) => items.is_empty() && !field.required,
        (Type::Map(_), Value::Object(items)) => items.is_empty() && !field.required,
        _ => field.is_unset(value) && !is_pointer(owner, field),
    }
}

/// Returns the default that replaces a zero value. Probe defaults are here instead of in the Pod strategy
/// because controllers need them to compare pod templates.
fn default<'a>(owner: &str, field: &'a Field) -> Option<&'a Value> {
    static ONE: LazyLock<Value> = LazyLock::new(|| 1.into());
    static THREE: LazyLock<Value> = LazyLock::new(|| 3.into());
    static TEN: LazyLock<Value> = LazyLock::new(|| 10.into());
    match (owner, field.name.as_ref()) {
        ("Probe", "timeoutSeconds" | "successThreshold") => Some(&ONE),
        ("Probe", "periodSeconds") => Some(&TEN),
        ("Probe", "failureThreshold") => Some(&THREE),
        _ => field.default.as_deref().filter(|default| !field.is_unset(default)),
    }
}

/// Returns what Go serializes for an unset field of the struct `owner`, or `None` if it is omitted.
pub(crate) fn serialized_zero_value<'a>(owner: &str, field: &'a Field) -> Option<&'a Value> {
    static NULL: Value = Value::Null;
    static NUMBER: LazyLock<Value> = LazyLock::new(|| 0.into());
    static QUANTITY: LazyLock<Value> = LazyLock::new(|| "0".into());

    match (owner, field.name.as_ref()) {
        // These fields are `omitempty` in Go, although OpenAPI gives them a zero default.
        ("ScaleSpec", "replicas")
        | ("ReplicationControllerSpec", "minReadySeconds")
        | ("LocalObjectReference", "name")
        | ("ObjectMeta", _) => None,
        (_, "name") if field.holder == "LocalObjectReference" => None,
        // These list and pointer fields lack `omitempty`, so Go serializes them even when unset.
        ("Role" | "ClusterRole" | "PodFailurePolicy", "rules")
        | ("EndpointSlice", "endpoints" | "ports")
        | ("ProjectedVolumeSource", "sources")
        | ("ResourcePolicyRule", "namespaces")
        | ("DeviceClaim", "requests")
        | ("LimitRangeSpec", "limits")
        | ("CSINodeSpec", "drivers")
        | ("CSINodeDriver", "topologyKeys")
        | ("AzureFilePersistentVolumeSource", "secretNamespace")
        | ("ScaleIOVolumeSource" | "ScaleIOPersistentVolumeSource", "secretRef")
        | ("TypedLocalObjectReference" | "TypedObjectReference", "apiGroup") => Some(&NULL),
        _ if is_pointer(owner, field) => None,
        _ => match field.ty {
            Type::Time | Type::MicroTime => Some(&NULL),
            Type::Quantity => Some(&QUANTITY),
            Type::IntOrString => Some(&NUMBER),
            _ => field.default.as_deref().filter(|default| field.is_unset(default)),
        },
    }
}

/// Copies the stored representation into every part of an updated object that did not change. To detect
/// changes, `new` is compared with `normalized`, the stored object after the same normalization and
/// defaulting.
///
/// Earlier releases stored `hostPID: false` as it was sent. Dropping it in an unrelated update would
/// change a pod template or an immutable field.
pub(crate) fn restore_unchanged(new: &mut Value, normalized: &Value, stored: &Value) {
    match (new, normalized, stored) {
        (Value::Object(new), Value::Object(normalized), Value::Object(stored)) => {
            for (name, value) in stored {
                match (new.get_mut(name), normalized.get(name)) {
                    (Some(new), Some(normalized)) => restore_unchanged(new, normalized, value),
                    (None, None) => drop(new.insert(name.clone(), value.clone())),
                    _ => {}
                }
            }
            new.retain(|name, value| {
                stored.contains_key(name) || normalized.get(name) != Some(value)
            });
        }
        (Value::Array(new), Value::Array(normalized), Value::Array(stored)) => {
            for ((new, normalized), stored) in new.iter_mut().zip(normalized).zip(stored) {
                restore_unchanged(new, normalized, stored);
            }
        }
        (new, normalized, stored) if new == normalized && new != stored => new.clone_from(stored),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn normalized(name: &str, mut value: Value) -> Value {
        crate::object::schema::builtin().root_by_name(name).unwrap().normalize(&mut value);
        value
    }

    #[test]
    fn zero_values_are_serialized_as_in_go() {
        for (name, given, expected) in [
            (
                "core.v1.PodSpec",
                json!({"hostPID": false, "hostUsers": false}),
                json!({"hostUsers": false}),
            ),
            ("core.v1.EnvVar", json!({"name": "a", "value": ""}), json!({"name": "a"})),
            ("core.v1.HTTPHeader", json!({"name": "a"}), json!({"name": "a", "value": ""})),
            ("core.v1.SecretEnvSource", json!({"name": ""}), json!({})),
            ("core.v1.ResourceFieldSelector", json!({}), json!({"resource": "", "divisor": "0"})),
            (
                "core.v1.ContainerPort",
                json!({"protocol": ""}),
                json!({"containerPort": 0, "protocol": "TCP"}),
            ),
            ("rbac.v1.Role", json!({"rules": []}), json!({"metadata": {}, "rules": null})),
            (
                "core.v1.Probe",
                json!({"timeoutSeconds": 5, "periodSeconds": 0}),
                json!({"timeoutSeconds": 5, "periodSeconds": 10, "successThreshold": 1,
                    "failureThreshold": 3}),
            ),
            (
                "apiextensions.v1.JSONSchemaProps",
                json!({"default": 0, "minimum": 0, "additionalProperties": false, "nullable": false}),
                json!({"default": 0, "minimum": 0, "additionalProperties": false}),
            ),
        ] {
            assert_eq!(normalized(name, given), expected, "{name}");
            assert_eq!(normalized(name, expected.clone()), expected, "{name}");
        }
    }

    #[test]
    fn only_changed_values_lose_their_stored_form() {
        let stored = json!({"name": "a", "tty": false, "stdin": false,
            "livenessProbe": {"periodSeconds": 0}});
        let before = normalized("core.v1.Container", stored.clone());
        let (mut new, mut expected) = (before.clone(), stored.clone());
        (new["tty"], expected["tty"]) = (json!(true), json!(true));
        restore_unchanged(&mut new, &before, &stored);
        assert_eq!(new, expected);
    }
}
