//! Accessors for the `metadata` and nested fields of an unstructured object.
//!
//! These are free functions because objects are plain JSON values; a wrapper type would need unwrapping
//! at every module boundary.

use super::{GroupVersion, Gvk, Map, Value};

/// Returns the string at `path`, or "" if it is missing or not a string.
pub fn text<'a>(object: &'a Value, path: &[&str]) -> &'a str {
    at(object, path).and_then(Value::as_str).unwrap_or("")
}

/// Returns the value at `path`, if present.
pub fn at<'a>(object: &'a Value, path: &[&str]) -> Option<&'a Value> {
    path.iter().try_fold(object, |value, step| value.get(step))
}

/// Returns the value at `path`, creating missing parents as empty maps. Returns `None` if a parent is not
/// a map.
pub fn at_mut<'a>(object: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    let mut value = object;
    for step in path {
        if value.is_null() {
            *value = Value::Object(Map::new());
        }
        value = value.as_object_mut()?.entry(*step).or_insert(Value::Null);
    }
    Some(value)
}

/// Sets the value at `path`. Does nothing if a parent is not a map.
pub fn set(object: &mut Value, path: &[&str], to: impl Into<Value>) {
    if let Some(slot) = at_mut(object, path) {
        *slot = to.into();
    }
}

/// Removes the value at `path` and returns it.
pub fn remove(object: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, parents) = path.split_last()?;
    let mut value = object;
    for step in parents {
        value = value.get_mut(step)?;
    }
    value.as_object_mut()?.remove(*last)
}

/// Returns `metadata.name`, or "" if unset.
pub fn name(object: &Value) -> &str {
    text(object, &["metadata", "name"])
}

/// Returns `metadata.namespace`, or "" for cluster-scoped objects.
pub fn namespace(object: &Value) -> &str {
    text(object, &["metadata", "namespace"])
}

/// Returns `metadata.uid`, or "" if unset.
pub fn uid(object: &Value) -> &str {
    text(object, &["metadata", "uid"])
}

/// Returns `metadata.resourceVersion`, or "" if unset.
pub fn resource_version(object: &Value) -> &str {
    text(object, &["metadata", "resourceVersion"])
}

/// Returns `metadata.generation`, or 0 if unset.
pub fn generation(object: &Value) -> i64 {
    at(object, &["metadata", "generation"]).and_then(Value::as_i64).unwrap_or(0)
}

/// Whether `metadata.deletionTimestamp` is set.
pub fn is_deleting(object: &Value) -> bool {
    at(object, &["metadata", "deletionTimestamp"]).is_some_and(|value| !value.is_null())
}

/// Returns `metadata.labels`, if present.
pub fn labels(object: &Value) -> Option<&Map> {
    at(object, &["metadata", "labels"])?.as_object()
}

/// Returns `metadata.annotations`, if present.
pub fn annotations(object: &Value) -> Option<&Map> {
    at(object, &["metadata", "annotations"])?.as_object()
}

/// Returns `metadata.finalizers`, empty if unset.
pub fn finalizers(object: &Value) -> Vec<&str> {
    at(object, &["metadata", "finalizers"])
        .and_then(Value::as_array)
        .map(|list| list.iter().filter_map(Value::as_str).collect())
        .unwrap_or_default()
}

/// Returns `metadata.ownerReferences`, empty if unset.
pub fn owners(object: &Value) -> &[Value] {
    at(object, &["metadata", "ownerReferences"])
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default()
}

/// Returns the owner reference that has `controller: true`.
pub(crate) fn controller_of(object: &Value) -> Option<&Value> {
    owners(object).iter().find(|owner| owner.get("controller") == Some(&Value::Bool(true)))
}

/// Parses `apiVersion` and `kind`. Returns `None` if either is missing or malformed.
pub fn gvk(object: &Value) -> Option<Gvk> {
    let group_version = GroupVersion::parse(object.get("apiVersion")?.as_str()?)?;
    let kind = object.get("kind")?.as_str()?;
    Some(Gvk::new(group_version.group, group_version.version, kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reads_and_writes_nested_values() {
        let mut object = json!({"apiVersion": "apps/v1", "kind": "Deployment"});
        set(&mut object, &["metadata", "name"], "web");
        assert_eq!(name(&object), "web");
        assert_eq!(gvk(&object).unwrap(), Gvk::new("apps", "v1", "Deployment"));
        assert_eq!(remove(&mut object, &["metadata", "name"]), Some(json!("web")));
        assert_eq!(name(&object), "");
        assert!(!is_deleting(&json!({"metadata": {"deletionTimestamp": null}})));
    }

    #[test]
    fn set_ignores_a_path_through_a_scalar() {
        let mut object = json!({"metadata": 3});
        set(&mut object, &["metadata", "name"], "web");
        assert_eq!(object, json!({"metadata": 3}));
    }
}
