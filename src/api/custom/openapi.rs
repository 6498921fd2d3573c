//! Publishes custom resources in the OpenAPI documents.
//!
//! Only the keywords of structural schemas are published: one `$ref` or unknown type, which an older
//! release accepted, would make clients reject the whole document.

use serde_json::json;

use super::Version;
use crate::api::kind::Kind;
use crate::client::PatchKind;
use crate::object::structural::TYPES;
use crate::object::well_known::PRESERVE_UNKNOWN;
use crate::object::{Gvk, Map, Value, meta};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const KINDS: &str = "x-kubernetes-group-version-kind";
const CONVENTIONS: &str = "More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";
/// The schema keywords that contain no nested schema and are the same in OpenAPI v2 and v3.
const SCALAR_KEYWORDS: &str = "description title format pattern enum required maximum minimum multipleOf \
    exclusiveMaximum exclusiveMinimum maxLength minLength maxItems minItems uniqueItems \
    maxProperties minProperties";

/// The version of OpenAPI.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OpenApiVersion {
    V2,
    V3,
}

/// Returns the OpenAPI definition name of a custom kind, such as `com.example.stable.v1.CronTab`.
fn model_name(gvk: &Gvk, kind: &str) -> String {
    let parts: Vec<&str> = gvk.group.rsplit('.').chain([gvk.version.as_str(), kind]).collect();
    parts.join(".")
}

fn schema_ref(style: OpenApiVersion, name: &str) -> Value {
    let section = if style == OpenApiVersion::V2 { "definitions" } else { "components/schemas" };
    json!({"$ref": format!("#/{section}/{name}")})
}

/// Adds body schemas to a custom kind's OpenAPI v3 operations, and removes the strategic merge patch
/// media type.
pub(crate) fn complete_v3_operations(paths: &mut Value, kind: &Kind) {
    let Some(version) = kind.crd_version() else { return };
    let Some(paths) = paths.as_object_mut() else { return };

    let gvk = &kind.gvk;
    let body = |name: &str| json!({"application/json": {"schema": schema_ref(OpenApiVersion::V3, &model_name(gvk, name))}});
    for operation in paths.values_mut().filter_map(Value::as_object_mut).flat_map(Map::values_mut) {
        if operation[KINDS]["kind"] != gvk.kind || operation[KINDS]["group"] != gvk.group {
            continue;
        }

        let mut response = &gvk.kind;
        match meta::text(operation, &["x-kubernetes-action"]) {
            "delete" | "deletecollection" => continue,
            "list" => {
                response = &version.list_kind;
                operation["description"] = format!("list objects of kind {}", gvk.kind).into();
            }
            "post" | "put" => operation["requestBody"]["content"] = body(&gvk.kind),
            _ => {
                let strategic = PatchKind::Strategic.content_type();
                meta::remove(operation, &["requestBody", "content", strategic]);
            }
        }
        operation["responses"]["200"]["content"] = body(response);
    }
}

/// Adds the schemas of a custom kind and its list kind to `schemas`, which must already contain the
/// common types.
pub(crate) fn add_schemas(schemas: &mut Value, kind: &Kind, style: OpenApiVersion) {
    let Some(version) = kind.crd_version() else { return };
    let type_meta = schemas[format!("{META}.Status")]["properties"].clone();
    let writer = SchemaConverter { style, type_meta };

    let gvk = &kind.gvk;
    let list_kind = &version.list_kind;
    let items = json!({"type": "array", "items": schema_ref(style, &model_name(gvk, &gvk.kind)),
        "description": format!("List of {}. {CONVENTIONS}", kind.resource)});
    let mut list = json!({"type": "object", "required": ["items"], "properties": {"items": items},
        "description": format!("{list_kind} is a list of {}", gvk.kind)});
    writer.add_metadata(&mut list, "ListMeta");

    for (name, mut schema) in [(&gvk.kind, writer.convert_root_schema(version)), (list_kind, list)]
    {
        schema[KINDS] = json!([{"group": gvk.group, "version": gvk.version, "kind": name}]);
        if !version.selectable.is_empty() {
            let fields = version.selectable.iter().map(|path| json!({ "fieldPath": path }));
            schema["x-kubernetes-selectable-fields"] = fields.collect();
        }
        if let Some(schemas) = schemas.as_object_mut() {
            schemas.entry(model_name(gvk, name)).or_insert(schema);
        }
    }
}

struct SchemaConverter {
    style: OpenApiVersion,
    /// The source of the schemas for the `apiVersion` and `kind` properties.
    type_meta: Value,
}

impl SchemaConverter {
    fn convert_root_schema(&self, version: &Version) -> Value {
        let declared = version.spec.decode_openapi_schema(&version.api_version);
        let is_open = declared[PRESERVE_UNKNOWN] == true || version.spec.preserves_unknown_fields;
        if self.style == OpenApiVersion::V2 && is_open {
            // If any property is declared, v2 clients reject all undeclared ones.
            return json!({"type": "object"});
        }
        let mut schema = self.convert_schema(declared);
        schema["type"] = "object".into();
        self.add_metadata(&mut schema, "ObjectMeta");
        schema
    }

    fn add_metadata(&self, schema: &mut Value, model: &str) {
        let mut metadata = schema_ref(self.style, &format!("{META}.{model}"));
        if self.style == OpenApiVersion::V3 {
            metadata = json!({ "allOf": [metadata] });
        }
        metadata["description"] = match model {
            "ListMeta" => format!("Standard list metadata. {CONVENTIONS}#types-kinds").into(),
            _ => format!("Standard object's metadata. {CONVENTIONS}#metadata").into(),
        };
        schema["properties"]["metadata"] = metadata;
        for name in ["apiVersion", "kind"] {
            schema["properties"][name] = self.type_meta[name].clone();
        }
    }

    fn convert_schema(&self, mut declared: Value) -> Value {
        let is_v3 = self.style == OpenApiVersion::V3;
        if !is_v3 {
            loosen_for_v2(&mut declared);
        }

        let mut out = json!({});
        let Value::Object(keywords) = declared else { return out };
        for (name, value) in keywords {
            let value = match (name.as_str(), value) {
                ("additionalProperties", value @ Value::Bool(_)) => value,
                ("default", value) if is_v3 => value,
                (_, Value::Bool(false)) => continue,
                ("type", Value::String(name)) if TYPES.contains(&name.as_str()) => name.into(),
                ("properties", Value::Object(properties)) => properties
                    .into_iter()
                    .map(|(name, one)| (name, self.convert_schema(one)))
                    .collect(),
                ("items" | "additionalProperties", value) => self.convert_schema(value),
                ("not", value) if is_v3 => self.convert_schema(value),
                ("allOf" | "anyOf" | "oneOf", Value::Array(all)) if is_v3 => {
                    all.into_iter().map(|one| self.convert_schema(one)).collect()
                }
                ("nullable", value) if is_v3 => value,
                (name, value) if name.starts_with("x-kubernetes-") => value,
                (name, value) if SCALAR_KEYWORDS.split(' ').any(|keyword| keyword == name) => value,
                _ => continue,
            };
            out[name] = value;
        }

        if out["type"] == "array" && out["items"].is_null() {
            meta::remove(&mut out, &["type"]);
        }
        if is_v3 && out["x-kubernetes-int-or-string"] == true && out["anyOf"].is_null() {
            out["anyOf"] = json!([{"type": "integer"}, {"type": "string"}]);
        }

        if out["x-kubernetes-embedded-resource"] == true && (is_v3 || out[PRESERVE_UNKNOWN] != true)
        {
            self.add_metadata(&mut out, "ObjectMeta");
            let mut required = out["required"].as_array().cloned().unwrap_or_default();
            required.retain(|name| name != "kind" && name != "apiVersion");
            required.extend(["kind", "apiVersion"].map(Value::from));
            out["required"] = required.into();
        }

        out
    }
}

/// Relaxes a schema for OpenAPI v2, which supports neither `nullable` nor
/// `x-kubernetes-preserve-unknown-fields`, so that client-side validation does not reject valid objects.
fn loosen_for_v2(schema: &mut Value) {
    let nullable = schema["nullable"] == true;
    let preserves = schema[PRESERVE_UNKNOWN] == true;
    if nullable || preserves {
        meta::remove(schema, &["items"]);
        meta::remove(schema, &["properties"]);
    }
    if nullable || (preserves && schema["type"] == "object") {
        meta::remove(schema, &["type"]);
    }

    if let Some(Value::Array(mut required)) = meta::remove(schema, &["required"]) {
        required.retain(|it| schema["properties"][it.as_str().unwrap_or("")]["nullable"] != true);
        if !required.is_empty() && schema["additionalProperties"]["nullable"] != true {
            schema["required"] = required.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_keywords_are_not_published() {
        let declared = json!({"type": "object", "required": ["a", "d"], "properties": {
            "a": {"type": "No Such!", "$ref": "#/nowhere", "description": "text"},
            "b": {"type": "array"},
            "c": {"type": "array", "items": [{"type": "string"}]},
            "d": {"type": "boolean", "nullable": true, "default": false}}});
        let publish = |style| {
            SchemaConverter { style, type_meta: Value::Null }.convert_schema(declared.clone())
        };
        let v2 = json!({"type": "object", "required": ["a"], "properties": {
            "a": {"description": "text"}, "b": {}, "c": {"type": "array", "items": {}}, "d": {}}});
        assert_eq!(publish(OpenApiVersion::V2), v2);
        assert_eq!(publish(OpenApiVersion::V3)["properties"]["d"], declared["properties"]["d"]);
    }
}
