//! What the responses with one object, a list or a watch have in common: their kinds and text formats.

use crate::api::body;
use crate::api::negotiate::{Format, NegotiatedFormat, Shape, not_acceptable};
use crate::object::schema::encode;
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value};

/// The kind of the objects that the client receives.
pub(super) fn response_gvk(gvk: &Gvk, shape: &Shape) -> Gvk {
    match shape {
        Shape::Whole => gvk.clone(),
        Shape::Metadata(version) => partial_metadata_gvk(version),
        Shape::Table(version) => table_gvk(version),
    }
}

pub(super) fn protobuf_unsupported_error() -> Status {
    not_acceptable(&[Format::Json, Format::Yaml])
}

pub(super) fn table_gvk(version: &str) -> Gvk {
    Gvk::new("meta.k8s.io", version, "Table")
}

pub(super) fn partial_metadata_gvk(version: &str) -> Gvk {
    Gvk::new("meta.k8s.io", version, "PartialObjectMetadata")
}

/// Encodes a document as JSON or YAML.
pub(super) fn to_text(negotiated: &NegotiatedFormat, value: &Value) -> Result<Vec<u8>> {
    Ok(match negotiated.format {
        Format::Yaml => encode::yaml(value).into_bytes(),
        _ if negotiated.pretty => {
            let mut bytes = serde_json::to_vec_pretty(value).map_err(Status::internal)?;
            bytes.push(b'\n');
            bytes
        }
        _ => body::to_bytes(value),
    })
}
