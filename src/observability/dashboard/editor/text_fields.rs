//! Finds a number or a boolean in a field that takes text, such as `port: 8080` in a ConfigMap.
//!
//! The API server refuses it too, but in Go's words and without the name of the key.

use super::Problem;
use crate::object::schema::{Schemas, Type, builtin};
use crate::object::{Value, meta};

/// Checks an object of a built-in kind. The errors about a custom kind already name the field.
pub(super) fn check(object: &Value) -> Result<(), Problem> {
    let Some(root) = meta::gvk(object).and_then(|gvk| builtin().root(&gvk)) else { return Ok(()) };

    match find_non_text(root.schemas, &Type::Struct(root.id), object) {
        Some(path) => Err(Problem::NotText(path.trim_start_matches('.').to_owned())),
        None => Ok(()),
    }
}

/// Returns the path of the first such value, relative to `value`.
fn find_non_text(schemas: &Schemas, ty: &Type, value: &Value) -> Option<String> {
    match (ty, value) {
        (Type::String(_) | Type::Bytes, Value::Number(_) | Value::Bool(_)) => Some(String::new()),
        (Type::List(list), Value::Array(items)) => {
            items.iter().enumerate().find_map(|(index, item)| {
                Some(format!("[{index}]{}", find_non_text(schemas, &list.item, item)?))
            })
        }
        (Type::Struct(_) | Type::Map(_), Value::Object(fields)) => {
            fields.iter().find_map(|(name, field)| {
                let rest = find_non_text(schemas, schemas.type_of_field(ty, name), field)?;
                Some(format!(".{name}{rest}"))
            })
        }
        _ => None,
    }
}
