//! Validation of an apply configuration against its schema.

use super::*;

const ERRORS_MAX: usize = 100;
const ORDINARY_ERROR_BYTES_MAX: usize = 4096;

/// Whether to stop looking. Each error repeats its path, whose keys can have a megabyte.
fn has_enough(errors: &[String]) -> bool {
    errors.len() >= ERRORS_MAX
        || errors.last().is_some_and(|error| error.len() > ORDINARY_ERROR_BYTES_MAX)
}

/// Returns the start of a message about the field at `path`, which is empty for the root.
fn path_prefix(path: &str) -> String {
    if path.is_empty() { String::new() } else { format!("{path}: ") }
}

impl<'s> SchemaWalker<'s> {
    /// Checks an apply configuration against the schema and returns upstream's error messages.
    pub fn validate(&self, config: &Value) -> Vec<String> {
        let mut errors = Vec::new();
        self.validate_against_schema(config, self.root, &mut String::new(), &mut errors);
        errors
    }

    fn validate_against_schema(
        &self,
        value: &Value,
        kind: Kind<'s>,
        path: &mut String,
        errors: &mut Vec<String>,
    ) {
        let length = path.len();
        match (kind, value) {
            (_, Value::Null) | (Kind::Leaf | Kind::Deduced, _) => {}
            (Kind::Struct(_) | Kind::Map(_), Value::Object(map)) => {
                for (name, value) in map {
                    if has_enough(errors) {
                        return;
                    }

                    path.push_str(&show_step(&field(name)));
                    let unknown = match kind {
                        Kind::Struct(definition) => {
                            !definition.preserve && definition.field(name).is_none()
                        }
                        _ => false,
                    };
                    if unknown {
                        errors.push(format!("{path}: field not declared in schema"));
                    } else {
                        self.check_field(value, kind, name, path, errors);
                    }
                    path.truncate(length);
                }
            }
            (Kind::List(list), Value::Array(items)) => {
                let mut seen: HashSet<String> = HashSet::new();
                for (index, value) in items.iter().enumerate() {
                    if has_enough(errors) {
                        return;
                    }

                    match self.list_item_path_element(list, value) {
                        Err(error) => {
                            errors.push(format!("{}element {index}: {error}", path_prefix(path)))
                        }
                        Ok(step) => {
                            let element = show_step(&step);
                            if !seen.insert(step) {
                                errors.push(format!(
                                    "{}duplicate entries for key {element}",
                                    path_prefix(path)
                                ));
                            }

                            path.push_str(&element);
                            self.validate_against_schema(
                                value,
                                self.merge_kind_of_type(&list.item, None),
                                path,
                                errors,
                            );
                            path.truncate(length);
                        }
                    }
                }
            }
            (kind, value) => {
                let expected = if matches!(kind, Kind::List(_)) { "list" } else { "map" };
                errors.push(format!("{}expected {expected}, got {value}", path_prefix(path)));
            }
        }
    }

    /// Checks one child value. Atomic values are also checked for wrong types and unknown fields.
    fn check_field(
        &self,
        value: &Value,
        kind: Kind<'s>,
        name: &str,
        path: &mut String,
        errors: &mut Vec<String>,
    ) {
        let ty = match kind {
            Kind::Struct(definition) => definition.field(name).map(|field| &field.ty),
            Kind::Map(item) => Some(item),
            _ => None,
        };
        match (self.merge_kind_of_child(kind, name).0, ty) {
            (Kind::Leaf, Some(ty)) => self.check_leaf(value, ty, path, errors),
            (child_kind, _) => self.validate_against_schema(value, child_kind, path, errors),
        }
    }

    fn check_leaf(&self, value: &Value, ty: &'s Type, path: &mut String, errors: &mut Vec<String>) {
        let length = path.len();
        let expected = match (ty, value) {
            (_, Value::Null) => return,
            (Type::Struct(id), _) => {
                return self.validate_against_schema(
                    value,
                    Kind::Struct(self.schemas.get(*id)),
                    path,
                    errors,
                );
            }
            (Type::Map(map), Value::Object(_)) => {
                return self.validate_against_schema(value, Kind::Map(&map.item), path, errors);
            }
            (Type::List(list), Value::Array(items)) => {
                for (index, value) in items.iter().enumerate() {
                    if has_enough(errors) {
                        return;
                    }
                    path.push_str(&format!("[{index}]"));
                    self.check_leaf(value, &list.item, path, errors);
                    path.truncate(length);
                }
                return;
            }
            (Type::Int32 | Type::Int64 | Type::Double, Value::Number(_)) => return,
            (Type::Int32 | Type::Int64 | Type::Double, _) => {
                let what = match value {
                    Value::String(_) => "string",
                    Value::Bool(_) => "bool",
                    Value::Array(_) => "[]interface {}",
                    _ => "map[string]interface {}",
                };
                errors.push(format!("{path}: expected numeric (int or float), got {what}"));
                return;
            }
            (Type::Bool, Value::Bool(_)) => return,
            (Type::Bool, _) => "boolean",
            (Type::String(_) | Type::Bytes, Value::String(_)) => return,
            (Type::String(_) | Type::Bytes, _) => "string",
            (Type::Map(_), _) => "map",
            (Type::List(_), _) => "list",
            _ => return,
        };

        errors.push(format!("{path}: expected {expected}, got {value}"));
    }
}
