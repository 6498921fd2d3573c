//! Merges an apply configuration into an object without tracking field managers, as a
//! MutatingAdmissionPolicy does.

use super::typed::SchemaWalker;
use crate::object::Value;
use crate::object::schema::{ListKind, Root, Schemas, Type};

/// The reason that an apply configuration was not merged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Holds the violations of the schema.
    #[error("failed to convert patch object to typed object: {}", .0.join(", "))]
    Invalid(Vec<String>),
    /// Holds the paths of the atomic values.
    #[error(
        "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
        .0.join(", ")
    )]
    Atomic(Vec<String>),
}

/// Merges `configuration` into `object`. Atomic values are rejected, because setting one would silently
/// replace the object's existing contents.
pub(crate) fn merge_apply_configuration(
    root: Root,
    object: &Value,
    configuration: &Value,
) -> Result<Value, Error> {
    let walker = SchemaWalker::new(root);
    let errors = walker.validate(configuration);
    if !errors.is_empty() {
        return Err(Error::Invalid(errors));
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
        return Err(Error::Atomic(atomic));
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
