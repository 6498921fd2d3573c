//! Encodes responses in the negotiated format.
//!
//! The functions take stored bytes, so that the common case, a full object as JSON in the storage
//! version, is sent without being decoded.

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderValue, StatusCode, header};
use jiff::Timestamp;
use serde_json::json;

use super::delete::{self, Deleted};
use super::representation::{
    partial_metadata_gvk, protobuf_unsupported_error, response_gvk, table_gvk, to_text,
};
use super::write::Written;
use crate::api::body::{self, Reply};
use crate::api::kind::Kind;
use crate::api::negotiate::{Format, NegotiatedFormat, Shape, not_acceptable};
use crate::api::object_store;
use crate::api::query::Query;
use crate::api::state::Call;
use crate::api::table::{self, Include};
use crate::api::watches::fan_out::{FanOut, Step};
use crate::api::websocket::WebSocketUpgrade;
use crate::client::{Watch, WatchEvent};
use crate::object::schema::encode;
use crate::object::status::Result;
use crate::object::well_known;
use crate::object::{Gvk, Value, meta};
use crate::stdx::clock::SharedClock;

/// The ready events of a watch are joined into one write until it has this size.
const WATCH_CHUNK_BYTES: usize = 32 * 1024;
/// The size of the length that precedes each event of a protobuf watch.
const PROTOBUF_LENGTH_BYTES: usize = 4;

/// Encodes a response with one object of the requested kind.
pub fn object(
    call: &Call,
    query: &Query,
    negotiated: &NegotiatedFormat,
    code: StatusCode,
    bytes: Bytes,
) -> Result<Reply> {
    match &negotiated.shape {
        Shape::Whole if negotiated.format == Format::Json && !negotiated.pretty => {
            Ok(body::reply(code, Format::Json.content_type(), bytes))
        }
        Shape::Whole if negotiated.format == Format::Protobuf && call.attributes.verb != "get" => {
            let encoded = protobuf_of_written(call, &bytes)?;
            Ok(body::reply(code, Format::Protobuf.content_type(), encoded))
        }
        Shape::Whole => {
            encode_response(negotiated, code, &call.kind.gvk, object_store::decode(&bytes)?)
        }
        Shape::Metadata(version) => {
            let partial = table::metadata(object_store::decode(&bytes)?, version);
            encode_response(negotiated, code, &partial_metadata_gvk(version), partial)
        }
        Shape::Table(version) => {
            let include = Include::parse(query.get("includeObject"))?;
            let now = call.api.clock.now();
            let table = table_of_one(&call.kind, &bytes, include, version, now, true)?;
            encode_response(negotiated, code, &table_gvk(version), table)
        }
    }
}

/// Encodes an object that has just been written. The watches of its kind are about to send the same
/// bytes, so the response shares the work with them.
fn protobuf_of_written(call: &Call, json: &Bytes) -> Result<Bytes> {
    let step = Step::Encode { is_protobuf: true, metadata_version: None };
    call.api.watches.fan_outs.of(&call.kind).once(json, step, &|| {
        let encoded = encode::encode_builtin_object(&call.kind.gvk, &object_store::decode(json)?);
        encoded.map(Bytes::from).ok_or_else(protobuf_unsupported_error)
    })
}

/// Builds the Table of one object, which has that object's resourceVersion.
fn table_of_one(
    kind: &Kind,
    bytes: &Bytes,
    include: Include,
    version: &str,
    now: Timestamp,
    with_columns: bool,
) -> Result<Value> {
    let object = object_store::decode(bytes)?;

    let mut table = table::table(kind, &[], include, version, now, with_columns)?;
    table["metadata"] = json!({ "resourceVersion": meta::resource_version(&object) });
    table["rows"] = Value::Array(vec![table::row(kind, object, include, version, now)]);
    Ok(table)
}

/// Encodes the result of an update, patch or apply.
pub fn written(
    call: &Call,
    query: &Query,
    negotiated: &NegotiatedFormat,
    written: Written,
) -> Result<Reply> {
    let code = if written.created { StatusCode::CREATED } else { StatusCode::OK };
    object(call, query, negotiated, code, written.bytes)
}

/// Encodes the result of a delete: the object, or a success Status if it was removed and its
/// kind does not return it.
pub fn deleted(
    call: &Call,
    query: &Query,
    negotiated: &NegotiatedFormat,
    deleted: Deleted,
) -> Result<Reply> {
    match deleted {
        Deleted::Ending(written) => object(call, query, negotiated, StatusCode::OK, written.bytes),
        Deleted::Gone(last) if call.kind.strategy.returns_deleted() => {
            let bytes = body::to_bytes(&last).into();
            object(call, query, negotiated, StatusCode::OK, bytes)
        }
        Deleted::Gone(last) => {
            let status = delete::success_status(call, &last);
            encode_response(negotiated, StatusCode::OK, &status_gvk(), status)
        }
    }
}

/// Encodes a response whose kind differs from the resource's, such as a Scale or a review.
pub fn value(
    query: &Query,
    negotiated: &NegotiatedFormat,
    code: StatusCode,
    gvk: &Gvk,
    it: Value,
) -> Result<Reply> {
    match &negotiated.shape {
        Shape::Whole => encode_response(negotiated, code, gvk, it),
        Shape::Metadata(version) => encode_response(
            negotiated,
            code,
            &partial_metadata_gvk(version),
            table::metadata(it, version),
        ),
        Shape::Table(version) => {
            let include = Include::parse(query.get("includeObject"))?;
            let name = meta::name(&it).to_owned();
            let created = meta::at(&it, &["metadata", "creationTimestamp"]).cloned();
            let mut row = json!({"cells": [name, created]});
            match include {
                Include::Nothing => {}
                Include::Metadata => row["object"] = table::metadata(it, version),
                Include::Object => row["object"] = it,
            }

            let column = |name, kind, format| {
                json!({"name": name, "type": kind, "format": format, "description": "",
                    "priority": 0})
            };
            let table = json!({"kind": "Table", "apiVersion": format!("meta.k8s.io/{version}"),
                "metadata": {}, "rows": [row], "columnDefinitions": [
                    column("Name", "string", "name"), column("Created At", "date", "")]});
            encode_response(negotiated, code, &table_gvk(version), table)
        }
    }
}

fn status_gvk() -> Gvk {
    Gvk::new("", "v1", "Status")
}

pub(super) fn encode_response(
    negotiated: &NegotiatedFormat,
    code: StatusCode,
    gvk: &Gvk,
    value: Value,
) -> Result<Reply> {
    if negotiated.format != Format::Protobuf {
        return Ok(body::reply(
            code,
            negotiated.format.content_type(),
            to_text(negotiated, &value)?,
        ));
    }
    let bytes =
        encode::encode_builtin_object(gvk, &value).ok_or_else(protobuf_unsupported_error)?;
    Ok(body::reply(code, Format::Protobuf.content_type(), bytes))
}

/// Encodes a watch stream as one JSON document per line, or as protobuf frames.
pub fn watch(
    call: &Call,
    query: &Query,
    negotiated: &NegotiatedFormat,
    events: Watch,
) -> Result<Reply> {
    let mut encoder = WatchEncoder::new(call, query, negotiated)?;
    let content_type = match negotiated.format {
        Format::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
        _ => "application/json",
    };

    let mut events = events.fuse();
    let chunks = futures::stream::poll_fn(move |context| {
        let mut chunk = Vec::new();
        while chunk.len() < WATCH_CHUNK_BYTES {
            let event = match events.poll_next_unpin(context) {
                Poll::Ready(Some(event)) => event,
                Poll::Ready(None) if chunk.is_empty() => return Poll::Ready(None),
                Poll::Pending if chunk.is_empty() => return Poll::Pending,
                _ => break,
            };
            if let Err(status) = encoder.append(event, &mut chunk) {
                return Poll::Ready(Some(Err(std::io::Error::other(status.message))));
            }
        }
        Poll::Ready(Some(Ok(Bytes::from(chunk))))
    });
    let mut reply = Reply::new(body::stream(chunks));
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(reply)
}

/// Encodes a watch stream for a WebSocket, with one chunk for each event.
pub(super) fn watch_messages(
    call: &Call,
    query: &Query,
    negotiated: &NegotiatedFormat,
    events: Watch,
    upgrade: WebSocketUpgrade,
) -> Result<Reply> {
    let mut encoder = WatchEncoder::new(call, query, negotiated)?;
    // A message has its own length.
    let prefix = if negotiated.format == Format::Protobuf { PROTOBUF_LENGTH_BYTES } else { 0 };

    let messages = events.map(move |event| {
        let mut message = Vec::new();
        match encoder.append(event, &mut message) {
            Ok(()) => Ok(Bytes::from(message).slice(prefix..)),
            Err(status) => Err(std::io::Error::other(status.message)),
        }
    });

    let mut reply = Reply::new(body::stream(messages));
    reply.extensions_mut().insert(upgrade);
    Ok(reply)
}

struct WatchEncoder {
    fan_out: Arc<FanOut>,
    clock: SharedClock,
    shape: Shape,
    include: Include,
    format: Format,
    /// The kind of the objects that the client receives.
    gvk: Gvk,
    /// Only the first event of a Table has the column definitions.
    is_first: bool,
}

impl WatchEncoder {
    fn new(call: &Call, query: &Query, negotiated: &NegotiatedFormat) -> Result<Self> {
        let gvk = response_gvk(&call.kind.gvk, &negotiated.shape);
        match negotiated.format {
            Format::Json => {}
            Format::Protobuf if encode::encode_builtin_object(&gvk, &Value::Null).is_some() => {}
            _ => return Err(not_acceptable(&[Format::Json])),
        }

        Ok(Self {
            fan_out: call.api.watches.fan_outs.of(&call.kind),
            clock: call.api.clock.clone(),
            shape: negotiated.shape.clone(),
            include: Include::parse(query.get("includeObject"))?,
            format: negotiated.format,
            gvk,
            is_first: true,
        })
    }

    /// Appends one line or frame to `out`. A failure is encoded as an ERROR event.
    fn append(&mut self, event: Result<WatchEvent>, out: &mut Vec<u8>) -> Result<()> {
        let encoded = event.and_then(|event| match event {
            WatchEvent::Added(object) => Ok(("ADDED", self.object(object)?)),
            WatchEvent::Modified(object) => Ok(("MODIFIED", self.object(object)?)),
            WatchEvent::Deleted(object) => Ok(("DELETED", self.object(object)?)),
            WatchEvent::Bookmark { resource_version, initial_events_end } => {
                let gvk = &self.fan_out.kind.gvk;
                let mark = bookmark_object(gvk, &self.shape, resource_version, initial_events_end);
                Ok(("BOOKMARK", self.value(&self.gvk, &mark)?))
            }
        });
        self.is_first = false;

        let (name, object) = match encoded {
            Ok(encoded) => encoded,
            Err(status) => ("ERROR", self.value(&status_gvk(), &status.to_value())?),
        };

        if self.format == Format::Protobuf {
            encode::append_watch_frame(name, &object, out);
            return Ok(());
        }

        out.reserve(object.len() + 40);
        out.extend_from_slice(b"{\"type\":\"");
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\",\"object\":");
        out.extend_from_slice(&object);
        out.extend_from_slice(b"}\n");
        Ok(())
    }

    fn object(&self, json: Bytes) -> Result<Bytes> {
        let is_protobuf = self.format == Format::Protobuf;
        let metadata_version = match &self.shape {
            Shape::Whole if !is_protobuf => return Ok(json),
            Shape::Whole => None,
            Shape::Metadata(version) => Some(version),
            // A table depends on the time, so it is not shared.
            Shape::Table(version) => {
                let now = self.clock.now();
                let table = table_of_one(
                    &self.fan_out.kind,
                    &json,
                    self.include,
                    version,
                    now,
                    self.is_first,
                )?;
                return self.value(&self.gvk, &table);
            }
        };

        let step = Step::Encode { is_protobuf, metadata_version: metadata_version.cloned() };
        self.fan_out.once(&json, step, &|| {
            let object = object_store::decode(&json)?;
            match metadata_version {
                Some(version) => self.value(&self.gvk, &table::metadata(object, version)),
                None => self.value(&self.gvk, &object),
            }
        })
    }

    fn value(&self, gvk: &Gvk, value: &Value) -> Result<Bytes> {
        if self.format != Format::Protobuf {
            return Ok(body::to_bytes(value).into());
        }
        let encoded = encode::encode_builtin_object(gvk, value);
        encoded.map(Bytes::from).ok_or_else(protobuf_unsupported_error)
    }
}

fn bookmark_object(gvk: &Gvk, shape: &Shape, revision: u64, initial_events_end: bool) -> Value {
    let mut metadata = json!({ "resourceVersion": revision.to_string() });
    if initial_events_end {
        metadata["annotations"] = json!({ well_known::annotation::INITIAL_EVENTS_END: "true" });
    }

    match shape {
        Shape::Whole => {
            json!({"kind": gvk.kind, "apiVersion": gvk.api_version(), "metadata": metadata})
        }
        Shape::Metadata(version) => json!({"kind": "PartialObjectMetadata",
            "apiVersion": format!("meta.k8s.io/{version}"), "metadata": metadata}),
        Shape::Table(version) => {
            let object = json!({"kind": "PartialObjectMetadata",
                "apiVersion": format!("meta.k8s.io/{version}"), "metadata": metadata});
            let revision = revision.to_string();
            json!({"kind": "Table", "apiVersion": format!("meta.k8s.io/{version}"),
                "metadata": {"resourceVersion": revision}, "columnDefinitions": null,
                "rows": [{"cells": [], "object": object}]})
        }
    }
}
