//! Decodes JSON, YAML and protobuf request bodies into objects.
//!
//! All encodings share one schema table, so they accept the same fields, return upstream's errors and
//! produce the same canonical scalars.

mod conform;
mod protobuf;
mod scalars;
mod scan;
mod weight;
mod yaml;
mod yaml11;
pub(crate) mod yaml_guard;

use std::borrow::Cow;

pub use self::protobuf::protobuf;
pub(crate) use self::weight::decoded_size;

use self::conform::{FieldPath, TypedDecoder};
use self::scan::Node;
use self::weight::Weight;
use super::{Root, Schemas, Type};
use crate::object::{GroupVersion, Gvk, Status, Value};
use crate::stdx::encoding::text::key_hint;
use crate::stdx::limits::BODY_DEPTH_MAX;

/// Maximum nesting depth when reading a stored object.
const STORED_DEPTH_MAX: usize = 2 * BODY_DEPTH_MAX;

/// Maximum number of duplicate keys reported for a body without a schema.
const DUPLICATES_MAX: usize = 100;

/// The reason that a body is not an object of the expected type. The texts are those of upstream.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Json(#[from] scan::Error),
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    #[error(transparent)]
    Scalar(#[from] scalars::Error),
    #[error(transparent)]
    Conform(#[from] conform::Error),
    /// The unknown and duplicate fields, under [`Validation::Strict`].
    #[error("strict decoding error: {}", .0.join(", "))]
    Strict(Vec<String>),
    #[error("json: cannot unmarshal {found} into Go value of type map[string]interface {{}}")]
    NotACollection { found: &'static str },
    #[error(
        "couldn't get version/kind; json parse error: json: cannot unmarshal {found} into Go value \
         of type struct {{ APIVersion string \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \
         \"json:\\\"kind,omitempty\\\"\" }}"
    )]
    NoTypeMeta { found: &'static str },
    #[error(
        "couldn't get version/kind; json parse error: json: cannot unmarshal {found} into Go \
         struct field .{key} of type string"
    )]
    TypeMetaNotAString { key: &'static str, found: &'static str },
    #[error("unexpected GroupVersion string: {0}")]
    GroupVersion(String),
    #[error("the key {key:?} is not indented{hint}")]
    Pasted { key: String, hint: &'static str },
}

/// The `apiVersion` and `kind` of a body, each "" if absent.
struct TypeMeta<'n> {
    api_version: &'n str,
    kind: &'n str,
}

/// How to handle unknown and duplicate fields (`?fieldValidation=`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validation {
    /// Drop unknown and duplicate fields silently.
    Ignore,
    /// Drop unknown and duplicate fields, and return a warning.
    Warn,
    /// Reject a request with unknown or duplicate fields.
    Strict,
}

/// A decoded object with its field validation warnings.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded {
    /// The object with unknown fields pruned, canonical scalars, and `null` fields dropped as in Go.
    pub value: Value,
    /// Messages for `Warning` headers.
    pub warnings: Vec<String>,
}

/// Decodes a JSON body. Without a schema (`root`), any object or array is accepted, as for custom
/// resources and patches.
pub fn json(body: &[u8], root: Option<Root>, validation: Validation) -> Result<Decoded, Status> {
    let node = scan::parse_json(body).map_err(|error| {
        let text = format!("couldn't get version/kind; json parse error: {error}");
        unrecognized_kind_error(root, &text, body)
    })?;
    decode_object(node, root, validation, body)
}

/// Decodes the first document of a YAML stream. Scalars follow YAML 1.1, as in kubectl.
pub fn yaml(body: &[u8], root: Option<Root>, validation: Validation) -> Result<Decoded, Status> {
    let node = yaml::parse(body)
        .map_err(|error| unrecognized_kind_error(root, &format!("yaml: {error}"), body))?;
    decode_object(node, root, validation, body)
}

/// Refuses a patch, in JSON or YAML, that has more fields and items than an object of its kind may have.
/// Patches are decoded without a schema, which alone would allow them more.
pub(crate) fn check_patch_weight(body: &[u8], is_built_in: bool) -> Result<(), Status> {
    // A body of this size is always light enough, and need not be parsed twice.
    const LIGHT_BYTES_MAX: usize = 64 * 1024;
    if body.len() <= LIGHT_BYTES_MAX {
        return Ok(());
    }

    let node = yaml::parse(body)
        .map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
    check_weight(&node, is_built_in)
}

fn check_weight(node: &Node, is_built_in: bool) -> Result<(), Status> {
    Weight::new(is_built_in).add_tree(node).map_err(|error| Status::too_large(error.to_string()))
}

/// Decodes all non-empty documents of a YAML stream, such as a manifest file, without a schema.
pub fn yaml_documents(body: &[u8]) -> Result<Vec<Value>, String> {
    decode_yaml_documents(body).map_err(|error| error.to_string())
}

/// Like [`yaml_documents`], but refuses a line that is indented with non-breaking spaces, as in a manifest
/// from a web page.
pub(crate) fn yaml_manifests(body: &[u8]) -> Result<Vec<Value>, impl std::fmt::Display + use<>> {
    let documents = decode_yaml_documents(body)?;

    check_indentation(&documents).map(|()| documents)
}

/// Like [`yaml_manifests`], for a text that a person sends in a request. Each scalar gets the type that
/// kubectl gives it. Duplicate keys and unknown tags are refused, because they lose some of the text.
pub(crate) fn typed_in_yaml(text: &str) -> Result<Vec<Value>, Status> {
    let refuse = |error: Error| Status::bad_request(error.to_string());
    let nodes = yaml::parse_as_kubectl(text).map_err(|error| refuse(error.into()))?;

    let mut weight = Weight::new(false);
    let mut documents = Vec::new();
    for node in nodes.into_iter().filter(|node| *node != Node::Null) {
        weight.add_tree(&node).map_err(|error| Status::too_large(error.to_string()))?;
        documents.push(match node {
            Node::Object(_) => decode_untyped(node, Validation::Strict).map_err(refuse)?.value,
            other => to_untyped_value(other).map_err(refuse)?,
        });
    }

    check_indentation(&documents).map_err(refuse)?;
    Ok(documents)
}

fn check_indentation(documents: &[Value]) -> Result<(), Error> {
    for key in documents.iter().filter_map(Value::as_object).flat_map(|fields| fields.keys()) {
        if let Some(hint) = key_hint(key) {
            return Err(Error::Pasted { key: key.trim_start().to_owned(), hint });
        }
    }
    Ok(())
}

/// Like [`yaml_documents`], but refuses duplicate keys.
pub(crate) fn strict_yaml_documents(body: &[u8]) -> Result<Vec<Value>, Status> {
    let nodes = yaml::parse_all(body).map_err(|error| Status::bad_request(error.to_string()))?;

    let mut documents = Vec::new();
    for node in nodes.into_iter().filter(|node| *node != Node::Null) {
        documents.push(decode_object(node, None, Validation::Strict, body)?.value);
    }
    Ok(documents)
}

fn decode_yaml_documents(body: &[u8]) -> Result<Vec<Value>, Error> {
    let documents = yaml::parse_all(body)?.into_iter().filter(|node| *node != Node::Null);
    documents.map(to_untyped_value).collect()
}

/// Converts a parsed node without a schema. Of duplicate keys, the last one counts.
fn to_untyped_value(node: Node) -> Result<Value, Error> {
    Ok(conform::decode_without_schema(node, &mut |_, _| {})?)
}

/// Decodes a file with one document and at most `tokens_max` tokens, without a schema.
pub(crate) fn small_yaml_document(body: &[u8], tokens_max: usize) -> Result<Value, String> {
    let node = yaml::parse_single(body, tokens_max).map_err(Error::from);
    node.and_then(to_untyped_value).map_err(|error| error.to_string())
}

/// Checks the types and fields of an in-memory object, such as a patch result, and canonicalizes its
/// scalars. The caller must add context to the error message.
pub fn value(mut value: Value, root: Root, validation: Validation) -> Result<Decoded, String> {
    let mut decoder = TypedDecoder::new(root.schemas, validation != Validation::Ignore);
    let is_present = decoder.conform(&mut value, &Type::Struct(root.id), None);
    finish_typed(decoder, is_present.then_some(value), validation)
        .map_err(|error| error.to_string())
}

/// Parses a stored object that exceeds the request body depth limit. Other parsers reject such an object,
/// but users must still be able to repair or delete it.
pub(crate) fn deep_json(text: &[u8]) -> Result<Value, String> {
    let node = scan::json_with_max_depth(text, STORED_DEPTH_MAX).map_err(Error::from);
    node.and_then(to_untyped_value).map_err(|error| error.to_string())
}

/// Returns the nesting depth of lists and maps in `value`; 0 for a scalar.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Object(map) => 1 + map.values().map(depth).max().unwrap_or(0),
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Returns Go's name for the JSON type of `value`, as used in unmarshal errors.
pub(crate) fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn to_node(value: Value) -> Node<'static> {
    match value {
        Value::Null => Node::Null,
        Value::Bool(value) => Node::Bool(value),
        Value::Number(number) => Node::Number(Cow::Owned(number.to_string())),
        Value::String(text) => Node::String(Cow::Owned(text)),
        Value::Array(items) => Node::Array(items.into_iter().map(to_node).collect()),
        Value::Object(map) => Node::Object(
            map.into_iter().map(|(name, value)| (Cow::Owned(name), to_node(value))).collect(),
        ),
    }
}

fn decode_object(
    node: Node,
    root: Option<Root>,
    validation: Validation,
    body: &[u8],
) -> Result<Decoded, Status> {
    check_weight(&node, root.is_some())?;

    let Some(root) = root else {
        return decode_untyped(node, validation)
            .map_err(|error| Status::bad_request(error.to_string()));
    };

    let named = type_meta(&node)
        .map_err(|error| unrecognized_kind_error(Some(root), &error.to_string(), body))?;
    let actual = actual_kind(named, root);
    let cannot_handle = |error: &str| {
        Status::bad_request(match &actual {
            Some(actual) => format!(
                "{} in version {:?} cannot be handled as a {}: {error}",
                actual.kind,
                actual.version,
                root.kind_name()
            ),
            None => error.to_owned(),
        })
    };

    if let Some(actual) = &actual
        && let Some(expected) = root.kind
    {
        check_kind(root.schemas, actual, expected).map_err(|error| match error {
            GvkMismatch::Kind(text) => cannot_handle(&text),
            GvkMismatch::Version(text) => Status::bad_request(text),
        })?;
    }

    let mut decoded =
        decode_typed(node, root, validation).map_err(|error| cannot_handle(&error.to_string()))?;
    if let Some(expected) = root.kind
        && let Value::Object(map) = &mut decoded.value
    {
        map.insert("apiVersion".to_owned(), expected.api_version().into());
        map.insert("kind".to_owned(), expected.kind.clone().into());
    }
    Ok(decoded)
}

fn decode_typed(node: Node, root: Root, validation: Validation) -> Result<Decoded, Error> {
    let mut decoder = TypedDecoder::new(root.schemas, validation != Validation::Ignore);
    let value = decoder.decode_value(node, &Type::Struct(root.id), None);
    finish_typed(decoder, value, validation)
}

fn finish_typed(
    decoder: TypedDecoder,
    value: Option<Value>,
    validation: Validation,
) -> Result<Decoded, Error> {
    let errors = decoder.errors;
    if let Some(error) = errors.error {
        return Err(error.into());
    }

    enforce_field_validation(
        value.unwrap_or_else(|| Value::Object(Default::default())),
        errors.strict,
        validation,
    )
}

fn enforce_field_validation(
    value: Value,
    strict: Vec<String>,
    validation: Validation,
) -> Result<Decoded, Error> {
    if validation == Validation::Strict && !strict.is_empty() {
        return Err(Error::Strict(strict));
    }
    Ok(Decoded { value, warnings: strict })
}

fn decode_untyped(node: Node, validation: Validation) -> Result<Decoded, Error> {
    if !matches!(node, Node::Object(_) | Node::Array(_)) {
        return Err(Error::NotACollection { found: conform::type_name(&node) });
    }

    let mut strict = Vec::new();
    let value = conform::decode_without_schema(node, &mut |path, name| {
        if strict.len() >= DUPLICATES_MAX {
            return;
        }
        let text = format!("duplicate field {:?}", FieldPath::of_child(path, name));
        if validation != Validation::Ignore && !strict.contains(&text) {
            strict.push(text);
        }
    })?;
    enforce_field_validation(value, strict, validation)
}

fn type_meta<'n>(node: &'n Node) -> Result<TypeMeta<'n>, Error> {
    let fields = match node {
        Node::Object(fields) => fields.as_slice(),
        Node::Null => &[],
        other => return Err(Error::NoTypeMeta { found: conform::type_name(other) }),
    };

    let mut found = ["", ""];
    for (slot, key) in found.iter_mut().zip(["apiVersion", "kind"]) {
        for (_, node) in fields.iter().filter(|(name, _)| name == key) {
            match node {
                Node::String(text) | Node::Plain(text) => *slot = text,
                Node::Null => {}
                other => {
                    return Err(Error::TypeMetaNotAString {
                        key,
                        found: conform::type_name(other),
                    });
                }
            }
        }
    }

    let [api_version, kind] = found;
    if !api_version.is_empty() && GroupVersion::parse(api_version).is_none() {
        return Err(Error::GroupVersion(api_version.to_owned()));
    }
    Ok(TypeMeta { api_version, kind })
}

/// Returns the body's GVK, taking missing parts from the requested resource.
fn actual_kind(TypeMeta { api_version, kind }: TypeMeta, root: Root) -> Option<Gvk> {
    let expected = root.kind;
    let kind = if kind.is_empty() { expected?.kind.as_str() } else { kind };
    let version = match GroupVersion::parse(api_version) {
        Some(version) => version,
        None => expected?.group_version(),
    };
    Some(Gvk::new(version.group, version.version, kind))
}

enum GvkMismatch {
    Kind(String),
    Version(String),
}

/// Returns whether a body of the kind `actual` is accepted for `expected`. Upstream still takes the beta
/// version of an Eviction, which has the same fields.
pub(crate) fn is_read_as(actual: &Gvk, expected: &Gvk) -> bool {
    actual == expected
        || (*actual == Gvk::new("policy", "v1beta1", "Eviction")
            && *expected == Gvk::new("policy", "v1", "Eviction"))
}

/// Checks that the body has the kind and version of the requested resource.
fn check_kind(schemas: &Schemas, actual: &Gvk, expected: &Gvk) -> Result<(), GvkMismatch> {
    if is_read_as(actual, expected) {
        return Ok(());
    }

    if schemas.root(actual).is_none() {
        return Err(GvkMismatch::Kind(format!(
            "no kind {:?} is registered for version {:?} in scheme \
             \"pkg/api/legacyscheme/scheme.go:30\"",
            actual.kind,
            actual.api_version()
        )));
    }
    if actual.kind == expected.kind {
        return Err(GvkMismatch::Version(format!(
            "the API version in the data ({}) does not match the expected API version ({})",
            actual.api_version(),
            expected.api_version()
        )));
    }

    let group = if expected.group.is_empty() { "core" } else { expected.group.as_str() };
    Err(GvkMismatch::Kind(format!(
        "converting ({}.{}) to ({}.{}): unknown conversion",
        actual.version,
        actual.kind,
        group.split('.').next().unwrap_or(group),
        expected.kind
    )))
}

/// Builds upstream's error for a body whose kind cannot be determined. The error quotes the start of the
/// body.
fn unrecognized_kind_error(root: Option<Root>, error: &str, body: &[u8]) -> Status {
    const EXCERPT_BYTES: usize = 30;
    let Some(root) = root else { return Status::bad_request(error) };

    let excerpt = &body[..body.len().min(EXCERPT_BYTES)];
    let ellipsis = if body.len() > EXCERPT_BYTES { " ..." } else { "" };
    let summary = match excerpt.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => format!("{}{ellipsis}", String::from_utf8_lossy(excerpt)),
        Some(_) => {
            let hex: String = excerpt.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{hex}{ellipsis}")
        }
    };

    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {}): {error} ({summary})",
        root.kind_name()
    ))
}

#[cfg(test)]
mod tests;
