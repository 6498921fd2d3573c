//! Merges an apply configuration into an object without tracking field managers, as a
//! MutatingAdmissionPolicy does.

use super::typed::Walk;
use crate::object::Value;
use crate::object::schema::{ListKind, Root, Schemas, Type};

/// `object` with `configuration` on top. Atomic values are refused: setting one would silently
/// drop what the object has there.
pub(crate) fn merge(root: Root, object: &Value, configuration: &Value) -> Result<Value, String> {
    let walk = Walk::new(root);
    let errors = walk.validate(configuration);
    if !errors.is_empty() {
        return Err(format!(
            "failed to convert patch object to typed object: {}",
            errors.join(", ")
        ));
    }
    let mut atomic = Vec::new();
    find_atomic(root.schemas, &Type::Struct(root.id), None, configuration, "", &mut atomic);
    if !atomic.is_empty() {
        let paths = atomic.join(", ");
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {paths}"
        ));
    }
    Ok(walk.merge(object, configuration))
}

/// `atomic` is the field's override of its type.
fn find_atomic(
    schemas: &Schemas,
    ty: &Type,
    atomic: Option<bool>,
    value: &Value,
    path: &str,
    found: &mut Vec<String>,
) {
    match (ty, value) {
        (Type::Struct(id), Value::Object(fields)) => {
            let of = schemas.get(*id);
            found.extend(atomic.unwrap_or(of.atomic).then(|| path.to_owned()));
            for (name, value) in fields {
                let Some(field) = of.field(name) else { continue };
                find_atomic(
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
            for (at, item) in items.iter().enumerate() {
                find_atomic(schemas, &list.item, None, item, &format!("{path}[{at}]"), found);
            }
        }
        _ => {}
    }
}
