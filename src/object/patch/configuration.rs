//! Merges an apply configuration into an object without tracking field managers, as a
//! MutatingAdmissionPolicy does.

use super::typed::SchemaWalker;
use crate::object::Value;
use crate::object::schema::{ListKind, Root, Schemas, Type};

/// Merges `configuration` into `object`. Atomic values are rejected, because setting one would silently
/// replace the object's existing contents.
pub(crate) fn merge_apply_configuration(
    root: Root,
    object: &Value,
    configuration: &Value,
) -> Result<Value, String> {
    let walker = SchemaWalker::new(root);
    let errors = walker.validate(configuration);
    if !errors.is_empty() {
        return Err(format!(
            "failed to convert patch object to typed object: {}",
            errors.join(", ")
        ));
    }
    let mut atomic = Vec::new();
    collect_atomic_paths(
        root.schemas,
        &Type::Struct(root.id),
        None,
        configuration,
        "",
        &mut atomic,
    );
    if !atomic.is_empty() {
        let paths = atomic.join(", ");
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {paths}"
        ));
    }
    Ok(walker.merge(object, configuration))
}

/// Collects the paths of the atomic lists, maps and structs in an apply configuration. `atomic`, if set,
/// overrides whether the schema type is atomic.
fn collect_atomic_paths(
    schemas: &Schemas,
    ty: &Type,
    atomic: Option<bool>,
    value: &Value,
    path: &str,
    found: &mut Vec<String>,
) {
    match (ty, value) {
        (Type::Struct(id), Value::Object(fields)) => {
            let definition = schemas.get(*id);
            found.extend(atomic.unwrap_or(definition.atomic).then(|| path.to_owned()));
            for (name, value) in fields {
                let Some(field) = definition.field(name) else { continue };
                collect_atomic_paths(
                    schemas,
                    &field.ty,
                    field.atomic,
                    value,
                    &format!("{path}.{name}"),
                    found,
                );
            }
        }
        (Type::Map(map), Value::Object(_)) => {
            found.extend(atomic.unwrap_or(map.atomic).then(|| path.to_owned()))
        }
        (Type::List(list), Value::Array(items)) => {
            found.extend((list.kind == ListKind::Atomic).then(|| path.to_owned()));
            for (index, item) in items.iter().enumerate() {
                collect_atomic_paths(
                    schemas,
                    &list.item,
                    None,
                    item,
                    &format!("{path}[{index}]"),
                    found,
                );
            }
        }
        _ => {}
    }
}
