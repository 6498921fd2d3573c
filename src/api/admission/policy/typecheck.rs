//! Checks a policy's expressions against the schemas of the kinds that it matches.
//!
//! The result is advice in `status.typeChecking`; admission treats objects as `dyn`.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::json;

use super::compile::{Compiler, ExpressionPurpose};
use crate::api::admission::list_at_path;
use crate::api::kind::Kind;
use crate::api::registry::Registry;
use crate::object::cel::Type;
use crate::object::schema::{self, Schemas};
use crate::object::{Gvk, Value, meta};

const KINDS_MAX: usize = 10;
/// The size limit of type-checking warnings, which keeps the policy well below the maximum object size.
const WARNING_BYTES_MAX: usize = 256 * 1024;

/// Computes the policy's `expressionWarnings`.
pub(super) fn expression_warnings(registry: &Registry, spec: &Value) -> Vec<Value> {
    let params =
        meta::gvk(&spec["paramKind"]).and_then(|gvk| cel_type_of_kind(registry.kind(&gvk)?));
    let params = params.unwrap_or(Type::DYN);
    let compilers: Vec<(&Gvk, Compiler)> = (explicitly_named_kinds(registry, spec).into_iter())
        .filter_map(|kind| {
            Some((&kind.gvk, Compiler::for_policy(spec, cel_type_of_kind(kind)?, params.clone())))
        })
        .collect();

    let mut warnings = Vec::new();
    let mut bytes = 0;
    for (index, validation) in list_at_path(spec, &["validations"]).iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = meta::text(validation, &[field]);
            if source.is_empty() || bytes > WARNING_BYTES_MAX {
                continue;
            }
            let issues = compilers.iter().filter_map(|(Gvk { group, version, kind }, compiler)| {
                let issues =
                    compiler.parse_and_type_check(source, ExpressionPurpose::Variable).err()?;
                Some(format!("{group}/{version}, Kind={kind}: {issues:.8000}\n"))
            });

            let warning = issues.collect::<Vec<_>>().join("\n");
            if !warning.is_empty() {
                bytes += warning.len();
                let field = format!("spec.validations[{index}].{field}");
                warnings.push(json!({"fieldRef": field, "warning": warning}));
            }
        }
    }
    warnings
}

/// Returns the kinds that a rule names without wildcards.
fn explicitly_named_kinds<'a>(registry: &'a Registry, spec: &Value) -> Vec<&'a Arc<Kind>> {
    let is_named = |kind: &&Arc<Kind>| {
        let parts = [
            ("apiGroups", &kind.gvk.group),
            ("apiVersions", &kind.gvk.version),
            ("resources", &kind.resource),
        ];
        list_at_path(spec, &["matchConstraints", "resourceRules"]).iter().any(|rule| {
            parts
                .iter()
                .all(|(field, name)| list_at_path(rule, &[field]).iter().any(|it| it == *name))
        })
    };

    let mut kinds: Vec<_> = registry.all().filter(is_named).collect();
    kinds.sort_by_key(|kind| &kind.gvk);
    kinds.truncate(KINDS_MAX);
    kinds
}

fn cel_type_of_kind(kind: &Kind) -> Option<Type> {
    let root = kind.merge_schema()?;
    Some(schema_to_cel_type(root.schemas, &schema::Type::Struct(root.id), &mut HashMap::new()))
}

fn schema_to_cel_type(
    schemas: &Schemas,
    ty: &schema::Type,
    structs: &mut HashMap<u32, Type>,
) -> Type {
    use schema::Type as Declared;
    match ty {
        Declared::Bool => Type::Bool,
        Declared::Int32 | Declared::Int64 => Type::Int,
        Declared::Double => Type::Double,
        Declared::String(_) => Type::STRING,
        Declared::List(list) => schema_to_cel_type(schemas, &list.item, structs).list(),
        Declared::Map(map) => {
            Type::map(Type::STRING, schema_to_cel_type(schemas, &map.item, structs))
        }
        Declared::Struct(id) if !schemas.get(*id).preserve => {
            if let Some(known) = structs.get(id) {
                return known.clone();
            }

            // A `dyn` placeholder stops the recursion if this struct's schema refers to itself.
            structs.insert(*id, Type::DYN);
            let fields = schemas.get(*id).fields.iter();
            let fields =
                fields.map(|field| (&*field.name, schema_to_cel_type(schemas, &field.ty, structs)));
            let object = Type::object("object", fields.collect());
            structs.insert(*id, object.clone());
            object
        }
        _ => Type::DYN,
    }
}
