//! The structural schema of a custom resource, compiled for pruning, defaulting and validation.
//!
//! A compiled schema drops descriptions, and compiles patterns and CEL rules when an object first
//! needs them: large operators define thousands of fields that no object sets. Compiling never
//! fails, because stored definitions may be invalid. An invalid pattern or rule instead fails the
//! objects that it applies to.

mod constraints;
pub(crate) mod formats;
mod normalize;
pub(crate) mod path;
mod rules;
#[cfg(test)]
mod tests;
mod validate;

use self::constraints::Constraints;
use self::path::{Path, ROOT_FIELD};
use self::rules::Rule;
use super::status::FieldError;
use super::{Value, cel, meta, numbers};

/// The fields that every resource has, whatever its schema declares.
pub(crate) const RESOURCE_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// A compiled node of a CRD's structural schema, including its child nodes.
#[derive(Default)]
pub(crate) struct Schema {
    /// The OpenAPI type; "integer,string" for int-or-string, and "" for any.
    type_name: &'static str,
    nullable: bool,
    preserves_unknown: bool,
    is_root: bool,
    is_embedded: bool,
    /// Whether any descendant of this schema node has a default.
    has_defaults: bool,
    /// Whether this schema node or a descendant has a CEL validation rule.
    has_rules: bool,
    default: Option<Box<Value>>,
    /// The schemas of the object's declared fields, sorted by field name.
    properties: Box<[(Box<str>, Schema)]>,
    additional: Option<Box<Schema>>,
    items: Option<Box<Schema>>,
    list_type: ListType,
    constraints: Option<Box<Constraints>>,
    rules: Box<[Rule]>,
}

/// `x-kubernetes-list-type`.
#[derive(Default)]
enum ListType {
    #[default]
    Atomic,
    Set,
    /// A `map` list, with the field names from `x-kubernetes-list-map-keys`.
    Map(Box<[Box<str>]>),
}

impl Schema {
    /// Compiles the `openAPIV3Schema` of one CRD version.
    pub(crate) fn compile(source: &Value) -> Self {
        Self::compile_node(source, true, None)
    }

    /// Compiles one schema node. `cel_type` is the node's CEL type if an ancestor node has already built
    /// it.
    fn compile_node(source: &Value, is_root: bool, cel_type: Option<cel::Type>) -> Self {
        let rules = keyword_array(source, "x-kubernetes-validations");
        let cel_type = match cel_type {
            None if !rules.is_empty() => cel::Type::from_schema(source, is_root),
            inherited => inherited,
        };

        let element = |name: &str| {
            let source = source.get(name).filter(|source| !source.is_null())?;
            let cel_type = cel_type.as_ref().and_then(cel::Type::element_type);
            Some(Box::new(Self::compile_node(source, false, cel_type)))
        };
        let property = |(name, source): (&String, &Value)| {
            let cel_type = cel_type.as_ref().and_then(|parent| parent.property_type(name));
            (name.as_str().into(), Self::compile_node(source, false, cel_type))
        };
        let properties: Box<[(Box<str>, Self)]> =
            source["properties"].as_object().into_iter().flatten().map(property).collect();
        let additional = element("additionalProperties");
        let items = element("items");

        let children = || {
            let named = properties.iter().map(|(_, schema)| schema);
            named.chain(additional.as_deref()).chain(items.as_deref())
        };
        let has_defaults = children().any(|child| child.has_defaults || child.default.is_some());
        let has_rules = !rules.is_empty() || children().any(|child| child.has_rules);

        Self {
            type_name: type_name(source),
            nullable: source["nullable"] == true || source.is_boolean(),
            preserves_unknown: source["x-kubernetes-preserve-unknown-fields"] == true,
            is_root,
            is_embedded: !is_root && source["x-kubernetes-embedded-resource"] == true,
            has_defaults,
            has_rules,
            default: source
                .get("default")
                .filter(|one| !one.is_null())
                .map(numbers::canonical)
                .map(Box::new),
            list_type: match meta::text(source, &["x-kubernetes-list-type"]) {
                "set" => ListType::Set,
                "map" => ListType::Map(keyword_strings(source, "x-kubernetes-list-map-keys")),
                _ => ListType::Atomic,
            },
            constraints: Constraints::compile(source),
            rules: rules.iter().map(|rule| Rule::new(rule, source, cel_type.clone())).collect(),
            properties,
            additional,
            items,
        }
    }

    /// The schema of an object's field or of a map's value.
    pub(crate) fn property_schema(&self, name: &str) -> Option<&Self> {
        match self.properties.binary_search_by(|(known, _)| (**known).cmp(name)) {
            Ok(index) => Some(&self.properties[index].1),
            Err(_) => self.additional.as_deref(),
        }
    }

    /// The schema of a list's items.
    pub(crate) fn item_schema(&self) -> Option<&Self> {
        self.items.as_deref()
    }

    /// Whether the schema declares any default, so that defaulting can change an object.
    pub(crate) fn has_defaults(&self) -> bool {
        self.has_defaults
    }

    /// Removes undeclared fields and returns their paths. Also removes nulls that are not allowed, and
    /// turns whole floats into integers. The root's `apiVersion`, `kind` and `metadata` are left to the
    /// caller.
    pub(crate) fn prune(&self, object: &mut Value) -> Vec<String> {
        numbers::canonicalize(object);

        let mut unknown = Vec::new();
        normalize::prune(self, object, false, &Path::Root, &mut unknown);
        unknown
    }

    /// Sets missing fields to their defaults; returns whether it set any.
    pub(crate) fn apply_defaults(&self, object: &mut Value) -> bool {
        normalize::apply_defaults(self, object)
    }

    /// Validates an object. In an update, errors in unchanged values are ignored (ratcheting).
    pub(crate) fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        validate::validate_value(self, new, old, &Path::Root, &mut errors);
        if self.has_rules {
            rules::validate(self, new, old, &mut { cel::COST_BUDGET }, &mut errors);
        }
        errors
    }

    /// Validates a write to the `status` subresource. As upstream, the status is checked as a document of
    /// its own, so that a message says `done in body` about the field `status.done`.
    pub(crate) fn validate_status(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        if let Some((schema, status)) = self.property_schema("status").zip(new.get("status")) {
            validate::validate_value(schema, status, old.get("status"), &Path::Root, &mut errors);
        }

        for error in &mut errors {
            error.field = match error.field.as_str() {
                ROOT_FIELD => "status".to_owned(),
                field => format!("status.{field}"),
            };
        }

        if self.has_rules {
            rules::validate(self, new, Some(old), &mut { cel::COST_BUDGET }, &mut errors);
        }
        errors
    }

    /// Validates a `default` value against this schema node. All defaults of a CRD share one CEL cost
    /// `budget`.
    pub(crate) fn validate_default(&self, default: &Value, budget: &mut u64) -> Vec<FieldError> {
        let mut errors = Vec::new();
        validate::validate_value(self, default, None, &Path::Root, &mut errors);
        if self.has_rules && errors.is_empty() {
            rules::validate(self, default, None, budget, &mut errors);
        }
        errors
    }
}

fn type_name(source: &Value) -> &'static str {
    if source["x-kubernetes-int-or-string"] == true {
        return "integer,string";
    }
    TYPES.into_iter().find(|name| source["type"] == *name).unwrap_or("")
}

/// The valid values of the OpenAPI `type` keyword.
pub(crate) const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

fn keyword_array<'a>(source: &'a Value, keyword: &str) -> &'a [Value] {
    source[keyword].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn keyword_strings(source: &Value, keyword: &str) -> Box<[Box<str>]> {
    keyword_array(source, keyword).iter().filter_map(Value::as_str).map(Box::from).collect()
}
