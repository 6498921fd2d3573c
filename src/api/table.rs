//! Server-side printing: converts objects to the Table that `kubectl get` shows.
//!
//! This lets every client print the same columns, even for kinds that it does not know.

use bytes::Bytes;
use jiff::Timestamp;
use serde_json::json;

use super::kind::Kind;
use super::object_store;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

/// The part of each object that is included in its row (`?includeObject=`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Include {
    /// Table rows do not include the object.
    Nothing,
    /// Table rows include the object's metadata, as a PartialObjectMetadata.
    Metadata,
    /// Table rows include the full object.
    Object,
}

impl Include {
    /// Parses the `includeObject` parameter, which defaults to `Metadata`.
    pub fn parse(text: &str) -> Result<Self> {
        match text {
            "" | "Metadata" => Ok(Self::Metadata),
            "None" => Ok(Self::Nothing),
            "Object" => Ok(Self::Object),
            other => {
                Err(Status::bad_request(format!("unrecognized includeObject value: {other:?}")))
            }
        }
    }
}

const NAME_DESCRIPTION: &str = "Name must be unique within a namespace. Is required when creating \
    resources, although some resources may allow a client to request the generation of an \
    appropriate name automatically. Name is primarily intended for creation idempotence and \
    configuration definition. Cannot be updated. More info: \
    https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names";

fn has_own_name(kind: &Kind) -> bool {
    kind.strategy.columns().iter().any(|column| column.name == "Name")
}

/// Returns the `columnDefinitions` of a kind.
pub fn columns(kind: &Kind) -> Value {
    let name = json!({"name": "Name", "type": "string", "format": "name", "description": NAME_DESCRIPTION,
        "priority": 0});
    if let Some(version) = kind.crd_version() {
        return std::iter::once(name).chain(version.columns.definitions()).collect();
    }
    let name = (!has_own_name(kind)).then_some(name);
    let rest = kind.strategy.columns().iter().map(|column| {
        json!({"name": column.name, "type": column.kind, "format": column.format,
            "description": "", "priority": column.priority})
    });
    name.into_iter().chain(rest).collect()
}

/// Builds the Table row for one object.
pub fn row(kind: &Kind, object: Value, include: Include, version: &str, now: Timestamp) -> Value {
    let mut cells = kind.strategy.cells(&object, now);
    if !has_own_name(kind) {
        cells.insert(0, meta::name(&object).into());
    }
    let included = match include {
        Include::Nothing => Value::Null,
        Include::Metadata => metadata(object, version),
        Include::Object => object,
    };
    let mut row = Value::from_iter([("cells", cells)]);
    if !included.is_null() {
        row["object"] = included;
    }
    row
}

/// Converts an object to a `PartialObjectMetadata`.
pub fn metadata(mut object: Value, version: &str) -> Value {
    // `json!` would copy the metadata.
    Value::from_iter([
        ("kind", Value::from("PartialObjectMetadata")),
        ("apiVersion", format!("meta.k8s.io/{version}").into()),
        ("metadata", meta::remove(&mut object, &["metadata"]).unwrap_or_default()),
    ])
}

/// Builds a Table of `objects`. `with_columns` includes the column definitions, which a watch sends only
/// in its first event.
pub fn table(
    kind: &Kind,
    objects: &[Bytes],
    include: Include,
    version: &str,
    now: Timestamp,
    with_columns: bool,
) -> Result<Value> {
    let rows = objects.iter().map(|bytes| {
        let object = object_store::decode(bytes)?;
        Ok(row(kind, object, include, version, now))
    });
    let rows: Vec<Value> = rows.collect::<Result<_>>()?;

    Ok(json!({
        "kind": "Table",
        "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": {},
        "columnDefinitions": if with_columns { columns(kind) } else { Value::Null },
        "rows": rows,
    }))
}
