//! Pruning and defaulting: the changes that a schema makes to an object.

use super::path::Path;
use super::{RESOURCE_FIELDS, Schema};
use crate::object::schema::decode::{self, Decoded, Validation};
use crate::object::{Value, schema};

/// Removes fields that the schema does not declare and appends their paths to `unknown`. `preserve`
/// passes a list's `x-kubernetes-preserve-unknown-fields` down to its items.
pub(super) fn prune(
    schema: &Schema,
    value: &mut Value,
    preserve: bool,
    path: &Path<'_>,
    unknown: &mut Vec<String>,
) {
    let preserve = preserve || schema.preserves_unknown;
    match value {
        Value::Object(map) => map.retain(|name, value| {
            let path = Path::Field(path, name);
            if (schema.is_root || schema.is_embedded) && RESOURCE_FIELDS.contains(&name.as_str()) {
                if schema.is_embedded && name == "metadata" {
                    prune_metadata(value, &path, unknown);
                }
                return true;
            }

            let Some(member) = schema.property_schema(name) else {
                if !preserve {
                    unknown.push(path.to_string());
                }
                return preserve;
            };
            prune(member, value, false, &path, unknown);
            !value.is_null() || member.nullable || member.default.is_some()
        }),
        Value::Array(items) => {
            let untyped = Schema::default();
            let schema = schema.item_schema().unwrap_or(&untyped);
            for (index, item) in items.iter_mut().enumerate() {
                prune(schema, item, preserve, &Path::Index(path, index), unknown);
            }
        }
        _ => {}
    }
}

/// Decodes the metadata of an embedded resource.
pub(super) fn decode_metadata(metadata: &Value) -> Result<Decoded, String> {
    let root = schema::builtin().root_by_name("meta.v1.ObjectMeta");
    let root = root.ok_or("the schema table has no ObjectMeta")?;
    decode::value(metadata.clone(), root, Validation::Warn)
}

/// Prunes unknown fields from an embedded resource's metadata. Undecodable metadata is left for
/// validation to report.
fn prune_metadata(metadata: &mut Value, path: &Path<'_>, unknown: &mut Vec<String>) {
    let Ok(decoded) = decode_metadata(metadata) else { return };
    let fields = decoded.warnings.iter().filter_map(|text| text.strip_prefix("unknown field "));
    unknown.extend(fields.map(|field| format!("{path}.{}", field.trim_matches('"'))));
    *metadata = decoded.value;
}

/// Limit on the bytes that defaulting adds to one object. Defaults apply to every list item, so a small
/// request could otherwise exhaust memory. An object over this limit is too large to store anyway.
const DEFAULT_BYTES_MAX: usize = 4 << 20;

pub(super) fn apply_defaults(schema: &Schema, value: &mut Value) -> bool {
    let mut added = 0;
    fill_missing_defaults(schema, value, &mut added);
    added > 0
}

fn fill_missing_defaults(schema: &Schema, value: &mut Value, added: &mut usize) {
    if *added > DEFAULT_BYTES_MAX {
        return;
    }

    if value.is_null()
        && !schema.nullable
        && let Some(default) = &schema.default
    {
        *added += min_json_size(default);
        *value = Value::clone(default);
    }

    match value {
        Value::Object(map) if schema.has_defaults => {
            for (name, property) in &schema.properties {
                if let Some(default) = &property.default
                    && !map.contains_key(&**name)
                {
                    *added += name.len() + 4 + min_json_size(default);
                    map.insert(name.to_string(), Value::clone(default));
                }
            }

            for (name, value) in map {
                if let Some(member) = schema.property_schema(name) {
                    fill_missing_defaults(member, value, added);
                }
            }
        }
        Value::Array(items) if schema.has_defaults => {
            if let Some(schema) = schema.item_schema() {
                items.iter_mut().for_each(|item| fill_missing_defaults(schema, item, added));
            }
        }
        _ => {}
    }
}

/// A lower bound of a value's size as JSON.
fn min_json_size(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(|item| 1 + min_json_size(item)).sum(),
        Value::Object(map) => {
            map.iter().map(|(name, value)| name.len() + 4 + min_json_size(value)).sum()
        }
        _ => 0,
    }
}
