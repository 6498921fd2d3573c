//! Generates `/openapi/v3/…` and the definitions of `/openapi/v2` from the schema table.
//!
//! Documents are built on demand, because the field descriptions take megabytes and few clients request
//! them. The caller caches the compressed bytes. kubectl uses them for `explain`, to detect server-side
//! field validation (the `fieldValidation` parameter of `PATCH`), and to merge lists in client-side
//! apply.

use std::collections::BTreeMap;

use serde_json::json;

use super::docs::{self, TypeDescriptions};
use super::openapi_operations::Subject;
use super::{Field, ListKind, Schemas, Struct, Type, builtin};
use crate::object::{Gvk, Map, Value, meta};

/// API types that the OpenAPI document of every group version includes.
const COMMON: [&str; 5] = [
    "meta.v1.ObjectMeta",
    "meta.v1.Status",
    "meta.v1.APIResourceList",
    "meta.v1.DeleteOptions",
    "meta.v1.WatchEvent",
];

const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
const PATCH: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";

/// An API resource to describe in an OpenAPI document's `paths`.
#[derive(Debug, Clone)]
pub struct Resource<'a> {
    /// The plural name with an optional subresource: `pods` or `pods/status`.
    pub path: &'a str,
    /// The kind of the resource's request and response bodies.
    pub kind: &'a Gvk,
    /// Whether the resource is namespaced.
    pub namespaced: bool,
    /// The discovery verbs: get, list, create, update, patch, delete, deletecollection.
    pub verbs: &'a [&'a str],
}

/// Builds the OpenAPI v3 document of one group version.
pub fn v3_document(group: &str, version: &str, release: &str, served: &[Resource]) -> Value {
    let prefix = match group {
        "" => format!("/api/{version}"),
        group => format!("/apis/{group}/{version}"),
    };
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": release},
        "paths": paths(&prefix, served),
        "components": {
            "schemas": v3_schemas(group, version, served.iter().map(|item| item.kind)),
            "securitySchemes": {"BearerToken": {"type": "apiKey", "in": "header",
                "name": "authorization", "description": "Bearer Token authentication"}},
        },
    })
}

/// Builds `components.schemas`: the kinds of the group version, kinds of other groups that it serves
/// (such as a Deployment's Scale), and every type that they reference.
pub fn v3_schemas<'g>(group: &str, version: &str, served: impl Iterator<Item = &'g Gvk>) -> Value {
    let schemas = builtin();
    let served: Vec<&Gvk> = served.collect();
    let is_included =
        |gvk: &Gvk| (gvk.group == group && gvk.version == version) || served.contains(&gvk);
    let kinds: Vec<&Gvk> = schemas.kinds().filter(|gvk| is_included(gvk)).collect();

    let writer = SchemaWriter { schemas, docs: docs::descriptions(), style: OpenApiVersion::V3 };
    let roots = kinds.into_iter().filter_map(|gvk| schemas.root(gvk));
    let common = COMMON.iter().filter_map(|name| schemas.root_by_name(name));
    let mut out =
        writer.reachable_schemas(roots.chain(common).map(|root| root.id).collect(), &is_included);
    out.insert(PATCH.to_owned(), writer.primitive_schema(PATCH));
    Value::Object(out)
}

/// Builds the `definitions` of `/openapi/v2`, which cover every built-in type.
pub fn v2_definitions() -> Value {
    let schemas = builtin();
    let writer = SchemaWriter { schemas, docs: docs::descriptions(), style: OpenApiVersion::V2 };
    let all = schemas.names().filter_map(|name| schemas.root_by_name(name));
    let mut out = writer.reachable_schemas(all.map(|root| root.id).collect(), &|_| true);
    out.insert(PATCH.to_owned(), writer.primitive_schema(PATCH));
    Value::Object(out)
}

/// Builds the `paths` of the served resources, with the parameters and extensions that clients use.
pub fn paths(prefix: &str, served: &[Resource]) -> Value {
    let mut all: BTreeMap<String, Map> = BTreeMap::new();
    for resource in served {
        let (plural, subresource) = match resource.path.split_once('/') {
            Some((plural, subresource)) => (plural, Some(subresource)),
            None => (resource.path, None),
        };
        let collection = match resource.namespaced {
            true => format!("{prefix}/namespaces/{{namespace}}/{plural}"),
            false => format!("{prefix}/{plural}"),
        };
        let item = match subresource {
            Some(subresource) => format!("{collection}/{{name}}/{subresource}"),
            None => format!("{collection}/{{name}}"),
        };

        let parent = served.iter().find(|other| other.path == plural).unwrap_or(resource);
        let subject = Subject {
            kind: parent.kind,
            subresource: subresource.unwrap_or(""),
            namespaced: resource.namespaced,
            can_watch: resource.verbs.contains(&"watch"),
        };

        for verb in resource.verbs {
            let (path, method) = match *verb {
                "list" => (&collection, "get"),
                "create" if subresource.is_none() => (&collection, "post"),
                "deletecollection" => (&collection, "delete"),
                "create" => (&item, "post"),
                "get" => (&item, "get"),
                "update" => (&item, "put"),
                "patch" => (&item, "patch"),
                "delete" => (&item, "delete"),
                _ => continue,
            };

            let mut operation = operation_for_verb(resource, verb, method);
            if resource.namespaced && *verb == "list" {
                let mut across = operation.clone();
                subject.describe_list_of_all_namespaces(&mut across);
                all.entry(format!("{prefix}/{plural}"))
                    .or_default()
                    .insert("get".to_owned(), across);
            }

            subject.describe(verb, method, &mut operation);
            all.entry(path.clone()).or_default().insert(method.to_owned(), operation);
        }
    }

    for (path, operations) in &mut all {
        let names =
            ["namespace", "name"].iter().filter(|name| path.contains(&format!("{{{name}}}")));
        let parameters: Vec<Value> = names
            .map(|name| {
                json!({"name": name, "in": "path", "required": true,
                "schema": {"type": "string", "uniqueItems": true}})
            })
            .collect();
        if !parameters.is_empty() {
            operations.insert("parameters".to_owned(), parameters.into());
        }
    }
    all.into_iter().map(|(path, operations)| (path, Value::Object(operations))).collect()
}

fn operation_for_verb(resource: &Resource, verb: &str, method: &str) -> Value {
    let kind = resource.kind;
    let name = builtin().root(kind).map(|root| root.get().name.clone().into_owned());
    let name = match (verb, name) {
        ("list", Some(name)) => Some(format!("{name}List")),
        ("delete" | "deletecollection", _) => Some(STATUS.to_owned()),
        (_, name) => name,
    };

    let schema = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let mut responses =
        json!({"200": {"description": "OK"}, "401": {"description": "Unauthorized"}});
    if let Some(name) = &name {
        responses["200"]["content"] = json!({"application/json": {"schema": schema(name)}});
    }

    let writes = matches!(method, "post" | "put" | "patch");
    let mut parameters = vec!["pretty"];
    if writes {
        parameters.extend(["dryRun", "fieldManager", "fieldValidation"]);
    }
    if method == "patch" {
        parameters.push("force");
    }
    let parameters: Vec<Value> = parameters
        .into_iter()
        .map(|name| {
            let ty = if name == "force" { "boolean" } else { "string" };
            json!({"name": name, "in": "query", "schema": {"type": ty, "uniqueItems": true}})
        })
        .collect();

    let action = match (verb, method) {
        ("create", _) => "post",
        ("update", _) => "put",
        (verb, _) => verb,
    };
    let mut out = json!({
        "parameters": parameters,
        "responses": responses,
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind":
            {"group": kind.group, "version": kind.version, "kind": kind.kind},
    });

    if writes {
        let (types, name): (&[&str], _) = match method {
            "patch" => (&PATCH_TYPES, Some(PATCH.to_owned())),
            _ => (&["*/*"], name),
        };
        let schema = name.as_deref().map(schema).unwrap_or_else(|| json!({}));
        let content: Map =
            types.iter().map(|ty| ((*ty).to_owned(), json!({"schema": schema}))).collect();
        out["requestBody"] = json!({"content": content, "required": true});
    }
    out
}

/// Merges the `schema` of each parameter into the parameter, as OpenAPI v2 has it.
fn inline_schemas(holder: &mut Value) {
    let parameters = holder.get_mut("parameters").and_then(Value::as_array_mut);
    for parameter in parameters.into_iter().flatten().filter_map(Value::as_object_mut) {
        if let Some(Value::Object(schema)) = parameter.remove("schema") {
            parameter.extend(schema);
        }
    }
}

/// Returns the media types of a `content` map, and the schema that they share.
fn media_types_and_schema(content: &Value) -> (Value, Value) {
    let entries = || content.as_object().into_iter().flatten();
    let target = entries().find_map(|(_, media)| media["schema"]["$ref"].as_str());
    let target = target.map(|it| it.replacen("components/schemas", "definitions", 1));
    let schema = target.map_or_else(|| json!({}), |target| json!({ "$ref": target }));
    (entries().map(|(name, _)| name.as_str()).collect(), schema)
}

/// Converts an OpenAPI v3 path item to OpenAPI v2.
pub(crate) fn path_item_to_v2(mut item: Value) -> Value {
    inline_schemas(&mut item);

    for operation in item.as_object_mut().into_iter().flat_map(Map::values_mut) {
        inline_schemas(operation);
        if let Some(content) = meta::remove(operation, &["responses", "200", "content"]) {
            let (types, schema) = media_types_and_schema(&content);
            operation["produces"] = types;
            operation["responses"]["200"]["schema"] = schema;
        }

        if let Some(body) = meta::remove(operation, &["requestBody"]) {
            let (types, schema) = media_types_and_schema(&body["content"]);
            operation["consumes"] = types;
            if let Some(list) = operation["parameters"].as_array_mut() {
                list.push(
                    json!({"name": "body", "in": "body", "required": true, "schema": schema}),
                );
            }
        }
    }
    item
}

const PATCH_TYPES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

#[derive(Clone, Copy, PartialEq)]
enum OpenApiVersion {
    V2,
    V3,
}

struct SchemaWriter<'s> {
    schemas: &'s Schemas,
    docs: BTreeMap<String, TypeDescriptions>,
    style: OpenApiVersion,
}

impl SchemaWriter<'_> {
    /// Returns the schemas of the given structs and of every type that they reference.
    fn reachable_schemas(&self, mut pending: Vec<u32>, is_included: &dyn Fn(&Gvk) -> bool) -> Map {
        let mut out = Map::new();
        while let Some(id) = pending.pop() {
            let parent = self.schemas.get(id);
            if out.contains_key(parent.name.as_ref()) {
                continue;
            }
            out.insert(parent.name.clone().into_owned(), self.struct_schema(parent, is_included));
            for field in &parent.fields {
                self.collect_references(&field.ty, parent, &mut pending, &mut out);
            }
        }
        out
    }

    fn collect_references(
        &self,
        ty: &Type,
        parent: &Struct,
        pending: &mut Vec<u32>,
        out: &mut Map,
    ) {
        match ty {
            Type::Struct(id) => pending.push(*id),
            Type::List(list) => self.collect_references(&list.item, parent, pending, out),
            Type::Map(map) => self.collect_references(&map.item, parent, pending, out),
            ty => {
                if let Type::SchemaOr(_, id) = ty {
                    pending.push(*id);
                }
                if let Some(name) = primitive_name(ty, parent)
                    && !out.contains_key(&name)
                {
                    out.insert(name.clone(), self.primitive_schema(&name));
                }
            }
        }
    }

    fn struct_schema(&self, parent: &Struct, is_included: &dyn Fn(&Gvk) -> bool) -> Value {
        let docs = self.docs.get(parent.name.as_ref());
        let mut out = Map::new();
        let mut put = |name: &str, value: Value| out.insert(name.to_owned(), value);

        let text = docs.and_then(|docs| docs.text.clone()).or_else(|| {
            let item = parent.go_name().strip_suffix("List")?;
            (!parent.kinds.is_empty()).then(|| format!("{item}List is a list of {item}."))
        });
        if let Some(text) = text {
            put("description", text.into());
        }

        put("type", "object".into());
        if !parent.fields.is_empty() {
            let fields = parent.fields.iter().map(|field| {
                let name = field.name.as_ref();
                let text = match docs {
                    Some(docs) => docs.fields.get(name).map(String::as_str),
                    None => self.list_field_description(name),
                };
                (name.to_owned(), self.field_schema(field, parent, text))
            });
            put("properties", Value::Object(fields.collect()));
        }

        let required: Vec<&str> =
            parent.fields.iter().filter(|field| field.required).map(|f| f.name.as_ref()).collect();
        if !required.is_empty() {
            put("required", required.into());
        }

        let kinds: Vec<Value> = parent
            .kinds
            .iter()
            .filter(|gvk| is_included(gvk))
            .map(|gvk| json!({"group": gvk.group, "kind": gvk.kind, "version": gvk.version}))
            .collect();
        if !kinds.is_empty() {
            put("x-kubernetes-group-version-kind", kinds.into());
        }

        if parent.atomic {
            put("x-kubernetes-map-type", "atomic".into());
        }
        Value::Object(out)
    }

    /// Describes the fields of a list kind. k8s-openapi has only one generic list type.
    fn list_field_description(&self, name: &str) -> Option<&str> {
        match name {
            "items" => Some("List of objects."),
            "metadata" => Some("Standard list metadata."),
            name => self.docs.get(STATUS)?.fields.get(name).map(String::as_str),
        }
    }

    fn field_schema(&self, field: &Field, parent: &Struct, text: Option<&str>) -> Value {
        let mut schema = self.type_schema(&field.ty, parent);
        let default = field.default.as_deref().filter(|_| self.style == OpenApiVersion::V3);
        if self.style == OpenApiVersion::V3
            && schema.get("$ref").is_some()
            && (text.is_some() || default.is_some())
        {
            // OpenAPI v3 allows no siblings next to `$ref`.
            schema = json!({"allOf": [schema]});
        }

        let Value::Object(map) = &mut schema else { return schema };
        let mut put = |name: &str, value: Value| map.insert(name.to_owned(), value);
        if let Some(text) = text {
            put("description", text.into());
        }
        if let Some(default) = default {
            put("default", default.clone());
        }
        if let Some(atomic) = field.atomic {
            put("x-kubernetes-map-type", if atomic { "atomic" } else { "granular" }.into());
        }

        if let Some(strategy) = &field.strategy {
            let flags = [
                (strategy.merge, "merge"),
                (strategy.retain_keys, "retainKeys"),
                (strategy.replace, "replace"),
            ];
            let words: Vec<&str> =
                flags.iter().filter(|(set, _)| *set).map(|(_, word)| *word).collect();
            put("x-kubernetes-patch-strategy", words.join(",").into());
            if !strategy.key.is_empty() {
                put("x-kubernetes-patch-merge-key", strategy.key.clone().into());
            }
        }
        schema
    }

    fn ref_schema(&self, name: &str) -> Value {
        let target = match self.style {
            OpenApiVersion::V2 => "#/definitions/",
            OpenApiVersion::V3 => "#/components/schemas/",
        };
        json!({"$ref": format!("{target}{name}")})
    }

    fn type_schema(&self, ty: &Type, parent: &Struct) -> Value {
        if let Some(name) = primitive_name(ty, parent) {
            return self.ref_schema(&name);
        }

        match ty {
            Type::Bool => json!({"type": "boolean"}),
            Type::Int32 => json!({"type": "integer", "format": "int32"}),
            Type::Int64 => json!({"type": "integer", "format": "int64"}),
            Type::Double => json!({"type": "number", "format": "double"}),
            Type::String(_) => json!({"type": "string"}),
            Type::Bytes => json!({"type": "string", "format": "byte"}),
            Type::Struct(id) => self.ref_schema(&self.schemas.get(*id).name),
            Type::Map(map) => {
                let mut out = json!({"type": "object", "additionalProperties": self.type_schema(&map.item, parent)});
                if map.atomic {
                    out["x-kubernetes-map-type"] = "atomic".into();
                }
                out
            }
            Type::List(list) => {
                let mut out =
                    json!({"type": "array", "items": self.type_schema(&list.item, parent)});
                let kind = match &list.kind {
                    ListKind::Atomic => "atomic",
                    ListKind::Set => "set",
                    ListKind::Map(keys) => {
                        out["x-kubernetes-list-map-keys"] = json!(keys);
                        "map"
                    }
                };
                // Upstream sets no list type on the `items` of a list kind.
                if parent.kinds.is_empty() || !parent.go_name().ends_with("List") {
                    out["x-kubernetes-list-type"] = kind.into();
                }
                out
            }
            _ => json!({}),
        }
    }

    /// Returns the OpenAPI schema of a named type that is not a struct in the schema table, such as
    /// `Quantity`.
    fn primitive_schema(&self, name: &str) -> Value {
        let mut schema = match (name.rsplit('.').next().unwrap_or(""), self.style) {
            ("Quantity", OpenApiVersion::V3) => {
                json!({"oneOf": [{"type": "string"}, {"type": "number"}]})
            }
            ("IntOrString", OpenApiVersion::V3) => json!({"format": "int-or-string",
                "oneOf": [{"type": "integer"}, {"type": "string"}]}),
            ("IntOrString", OpenApiVersion::V2) => {
                json!({"type": "string", "format": "int-or-string"})
            }
            ("Quantity", OpenApiVersion::V2) => json!({"type": "string"}),
            ("Time" | "MicroTime", _) => json!({"type": "string", "format": "date-time"}),
            ("RawExtension" | "FieldsV1" | "Patch", _) => json!({"type": "object"}),
            _ => json!({}),
        };

        if let Some(text) = self.docs.get(name).and_then(|docs| docs.text.clone()) {
            schema["description"] = text.into();
        }
        schema
    }
}

/// Returns the OpenAPI definition name of a type that is not a struct in the schema table, such as
/// `Quantity`.
fn primitive_name(ty: &Type, parent: &Struct) -> Option<String> {
    const EXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1";
    const MACHINERY: &str = "io.k8s.apimachinery.pkg";
    Some(match ty {
        Type::Time => format!("{MACHINERY}.apis.meta.v1.Time"),
        Type::MicroTime => format!("{MACHINERY}.apis.meta.v1.MicroTime"),
        Type::Fields => format!("{MACHINERY}.apis.meta.v1.FieldsV1"),
        Type::Quantity => format!("{MACHINERY}.api.resource.Quantity"),
        Type::IntOrString => format!("{MACHINERY}.util.intstr.IntOrString"),
        Type::Any if parent.name.starts_with(EXTENSIONS) => format!("{EXTENSIONS}.JSON"),
        Type::Any => format!("{MACHINERY}.runtime.RawExtension"),
        Type::SchemaOr(or, _) => {
            let what = match or {
                super::Or::Bool => "Bool",
                super::Or::Array => "Array",
                super::Or::Strings => "StringArray",
            };
            format!("{EXTENSIONS}.JSONSchemaPropsOr{what}")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_ref_targets<'v>(value: &'v Value, out: &mut Vec<&'v str>) {
        match value {
            Value::Object(map) => {
                for (name, value) in map {
                    match value.as_str() {
                        Some(text) if name == "$ref" => out.push(text),
                        _ => collect_ref_targets(value, out),
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| collect_ref_targets(item, out)),
            _ => {}
        }
    }

    #[test]
    fn group_schemas_resolve_all_references_and_have_descriptions() {
        let schemas = v3_schemas("apps", "v1", std::iter::empty());
        let mut names = Vec::new();
        collect_ref_targets(&schemas, &mut names);
        for name in names {
            let name = name.strip_prefix("#/components/schemas/").unwrap();
            assert!(schemas.get(name).is_some(), "{name} is missing");
        }
        let spec = &schemas["io.k8s.api.apps.v1.DeploymentSpec"];
        assert_eq!(spec["required"], json!(["selector", "template"]));
        let strategy = &spec["properties"]["strategy"];
        assert_eq!(strategy["x-kubernetes-patch-strategy"], "retainKeys");
        assert_eq!(strategy["default"], json!({}));
        assert!(strategy["description"].as_str().unwrap().contains("deployment strategy"));
        assert_eq!(
            schemas["io.k8s.api.apps.v1.Deployment"]["x-kubernetes-group-version-kind"],
            json!([{"group": "apps", "kind": "Deployment", "version": "v1"}])
        );
        assert!(schemas.get("io.k8s.api.core.v1.Service").is_none());
        assert!(
            schemas["io.k8s.api.apps.v1.DeploymentList"]["properties"]["items"]["description"]
                .is_string()
        );
    }

    #[test]
    fn lists_publish_their_merge_keys() {
        let schemas = v3_schemas("", "v1", std::iter::empty());
        let ports = &schemas["io.k8s.api.core.v1.ServiceSpec"]["properties"]["ports"];
        assert_eq!(ports["x-kubernetes-list-map-keys"], json!(["port", "protocol"]));
        assert_eq!(ports["x-kubernetes-patch-merge-key"], "port");
        assert_eq!(ports["x-kubernetes-list-type"], "map");
        let v2 = v2_definitions();
        let ports = &v2["io.k8s.api.core.v1.ServiceSpec"]["properties"]["ports"];
        assert_eq!(ports["items"]["$ref"], "#/definitions/io.k8s.api.core.v1.ServicePort");
        assert!(v2.as_object().unwrap().len() > 570);
    }

    #[test]
    fn paths_include_gvk_and_field_validation() {
        let kind = Gvk::new("apps", "v1", "Deployment");
        let verbs = ["get", "list", "create", "patch", "watch"];
        let served = |path, kind| Resource { path, kind, namespaced: true, verbs: &verbs };
        let scale = Gvk::new("autoscaling", "v1", "Scale");
        let resources = [served("deployments", &kind), served("deployments/scale", &scale)];
        let document = v3_document("apps", "v1", "v1.36.0", &resources);
        let scale = &document["components"]["schemas"]["io.k8s.api.autoscaling.v1.Scale"];
        assert_eq!(scale["x-kubernetes-group-version-kind"][0]["kind"], "Scale");
        assert!(scale["description"].is_string());
        let paths = &document["paths"];
        let patch = &paths["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
        let parameters = patch["parameters"].as_array().unwrap();
        assert!(parameters.iter().any(|item| item["name"] == "fieldValidation"));
        assert!(paths["/apis/apps/v1/deployments"]["get"].is_object());
    }

    #[test]
    fn operations_have_upstreams_descriptions_and_ids() {
        let pod = Gvk::new("", "v1", "Pod");
        let eviction = Gvk::new("policy", "v1", "Eviction");
        let verbs = ["get", "list", "watch", "create", "deletecollection"];
        let served = |path, kind, verbs| Resource { path, kind, namespaced: true, verbs };
        let resources = [
            served("pods", &pod, &verbs[..]),
            served("pods/eviction", &eviction, &["create"][..]),
            served("pods/exec", &pod, &["create"][..]),
        ];
        let all = paths("", &resources);

        let describe = |path: &str, method: &str| {
            let item = path_item_to_v2(all[path].clone());
            assert_eq!(item[method]["tags"], json!(["core_v1"]));
            let text = |name| meta::text(&item[method], &[name]).to_owned();
            format!("{}: {}", text("operationId"), text("description"))
        };
        let found = [
            describe("/pods", "get"),
            describe("/namespaces/{namespace}/pods", "delete"),
            describe("/namespaces/{namespace}/pods/{name}", "get"),
            describe("/namespaces/{namespace}/pods/{name}/eviction", "post"),
            describe("/namespaces/{namespace}/pods/{name}/exec", "post"),
        ];
        let expected = [
            "listCoreV1PodForAllNamespaces: list or watch objects of kind Pod",
            "deleteCoreV1CollectionNamespacedPod: delete collection of Pod",
            "readCoreV1NamespacedPod: read the specified Pod",
            "createCoreV1NamespacedPodEviction: create eviction of a Pod",
            "connectCoreV1PostNamespacedPodExec: connect POST requests to exec of Pod",
        ];
        assert_eq!(found, expected);
    }
}
