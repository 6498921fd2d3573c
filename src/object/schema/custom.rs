//! Converts a CRD's OpenAPI schema to the schema types that server-side apply uses for merging.

use std::collections::BTreeMap;

use super::{Field, List, ListKind, MapOf, Root, Schemas, Struct, Type, builtin};
use crate::object::well_known::PRESERVE_UNKNOWN;
use crate::object::{Gvk, Value, meta};

/// The OpenAPI definition name of ObjectMeta.
pub(crate) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

impl Root<'_> {
    /// Whether this schema type describes a custom resource.
    pub(crate) fn is_custom(&self) -> bool {
        self.get().name.is_empty()
    }
}

/// Builds the server-side apply schema of one CRD version. Non-structural parts accept any value.
pub(crate) fn build_crd_merge_schemas(gvk: &Gvk, open_api: &Value, preserve: bool) -> Schemas {
    let mut builder = CrdSchemaBuilder { structs: Vec::new(), metadata: Type::Any };
    if let Some(root) = builtin().root_by_name(OBJECT_META) {
        let mut metadata = Type::Struct(root.id);
        builder.import_builtin_structs(&mut metadata);
        builder.metadata = metadata;
    }

    let root =
        builder.struct_from_schema(open_api, preserve || open_api[PRESERVE_UNKNOWN] == true, true);
    builder.add_struct(Struct { kinds: vec![gvk.clone()], ..root });
    builder.structs.shrink_to_fit();
    Schemas::new(builder.structs)
}

struct CrdSchemaBuilder {
    structs: Vec<Struct>,
    metadata: Type,
}

impl CrdSchemaBuilder {
    fn add_struct(&mut self, one: Struct) -> Type {
        self.structs.push(one);
        Type::Struct(self.structs.len() as u32 - 1)
    }

    /// Copies the built-in struct types that `ty` refers to into the CRD's schema, and renumbers the
    /// references.
    fn import_builtin_structs(&mut self, ty: &mut Type) {
        match ty {
            Type::Struct(id) => {
                let mut copy = builtin().get(*id).clone();
                copy.fields.iter_mut().for_each(|field| self.import_builtin_structs(&mut field.ty));
                *ty = self.add_struct(copy);
            }
            Type::List(list) => self.import_builtin_structs(&mut list.item),
            Type::Map(map) => self.import_builtin_structs(&mut map.item),
            _ => {}
        }
    }

    fn type_from_schema(&mut self, schema: &Value, preserve: bool) -> Type {
        let preserve = preserve || schema[PRESERVE_UNKNOWN] == true;
        let embedded = schema["x-kubernetes-embedded-resource"] == true;

        match meta::text(schema, &["type"]) {
            _ if schema["x-kubernetes-int-or-string"] == true => Type::IntOrString,
            "boolean" => Type::Bool,
            "integer" => Type::Int64,
            "number" => Type::Double,
            "string" => Type::String(""),
            "array" => {
                let item = self.type_from_schema(&schema["items"], preserve);
                Type::List(Box::new(List { item, kind: list_kind(schema) }))
            }
            "object" if schema["additionalProperties"].is_object() && !embedded => {
                let item = self.type_from_schema(&schema["additionalProperties"], preserve);
                Type::Map(Box::new(MapOf { item, atomic: is_atomic(schema) }))
            }
            "object" => {
                let object = self.struct_from_schema(schema, preserve, embedded);
                self.add_struct(object)
            }
            _ => Type::Any,
        }
    }

    fn struct_from_schema(&mut self, schema: &Value, preserve: bool, embedded: bool) -> Struct {
        let mut fields = BTreeMap::new();
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let mut one = new_struct_field(name, self.type_from_schema(property, preserve));
            // Server-side apply needs defaults only for list map keys, which are scalars.
            let default = property.get("default").filter(|it| !it.is_object() && !it.is_array());
            one.default = default.cloned().map(Box::new);
            one.nullable = property["nullable"] == true;
            fields.insert(name.as_str(), one);
        }

        if embedded {
            fields.extend(
                ["apiVersion", "kind"].map(|name| (name, new_struct_field(name, Type::String("")))),
            );
            fields.insert("metadata", new_struct_field("metadata", self.metadata.clone()));
        }

        Struct {
            preserve: preserve || fields.is_empty() || schema["additionalProperties"] == true,
            fields: fields.into_values().collect(),
            atomic: is_atomic(schema),
            ..Struct::default()
        }
    }
}

fn is_atomic(schema: &Value) -> bool {
    schema["x-kubernetes-map-type"] == "atomic"
}

fn list_kind(schema: &Value) -> ListKind {
    let keys = schema["x-kubernetes-list-map-keys"].as_array();
    let has_scalars = !matches!(meta::text(schema, &["items", "type"]), "object" | "array");
    match (meta::text(schema, &["x-kubernetes-list-type"]), keys) {
        ("set", _) if has_scalars => ListKind::Set,
        ("map", Some(keys)) => {
            let names = keys.iter().filter_map(Value::as_str);
            ListKind::Map(names.map(|name| name.to_owned().into()).collect())
        }
        _ => ListKind::Atomic,
    }
}

fn new_struct_field(name: &str, ty: Type) -> Field {
    Field {
        name: name.to_owned().into(),
        ty,
        required: false,
        pointer: true,
        nullable: false,
        atomic: None,
        default: None,
        strategy: None,
        numbers: [0; 3],
        holder: "",
    }
}
