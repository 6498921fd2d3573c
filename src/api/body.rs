//! HTTP request and response bodies.
//!
//! A single boxed body type serves buffered responses, chunked lists, watches and proxied streams. The
//! node's streaming server uses the same type.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};

use super::negotiate::{self, Format};
use crate::interfaces::node::NodeBody;
use crate::object::schema::encode;
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value};
use crate::stdx::encoding::gzip;

/// The body of every request and response.
pub type Body = NodeBody;
/// An HTTP response.
pub type Reply = Response<Body>;

/// Creates a body from a buffer.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Creates a streaming HTTP body from a stream of chunks.
pub fn stream(stream: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Body {
    StreamBody::new(stream.map(|part| part.map(Frame::data))).boxed_unsync()
}

/// Reads a body of at most `limit` bytes. Before a longer one is rejected, up to `limit` more bytes are
/// discarded, because some clients (curl on HTTP/2) lose a response that arrives while they are sending.
pub async fn read(mut body: Body, limit: usize) -> Result<Bytes> {
    match Limited::new(&mut body, limit).collect().await {
        Ok(all) => {
            let bytes = all.to_bytes();
            super::offload::offload_if_large(bytes.len()).await;
            Ok(bytes)
        }
        Err(error) if error.is::<http_body_util::LengthLimitError>() => {
            let mut excess = Limited::new(body, limit);
            while let Some(Ok(_)) = excess.frame().await {}
            Err(Status::too_large(format!("Request entity too large: limit is {limit}")))
        }
        Err(error) => Err(Status::bad_request(format!("error reading the body: {error}"))),
    }
}

/// Creates a response from a buffer.
pub fn reply(code: StatusCode, content_type: &'static str, bytes: impl Into<Bytes>) -> Reply {
    let mut reply = Response::new(full(bytes));
    *reply.status_mut() = code;
    let headers = reply.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

/// Compresses a streamed response if the request's `headers` allow it.
pub(crate) fn gzip_if_accepted(mut reply: Reply, headers: &HeaderMap) -> Reply {
    reply.headers_mut().append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    let accepted = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    if !accepted.is_some_and(gzip::is_accepted) {
        return reply;
    }

    reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    reply.map(|body| stream(gzip::encode(Box::pin(body.into_data_stream()))))
}

/// Creates a JSON response.
pub fn json(code: StatusCode, value: &Value) -> Reply {
    reply(code, "application/json", to_bytes(value))
}

/// Serializes a value as JSON. Writing to memory cannot fail.
pub fn to_bytes(value: &Value) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Creates an error response from a Status, with `Retry-After` if it has a delay.
pub fn failure(status: &Status) -> Reply {
    let mut reply = json(status.http(), &status.to_value());
    let wait = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    if wait > 0 {
        reply.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(wait));
    }
    reply.extensions_mut().insert(FailureStatusExtension(status.clone()));
    reply
}

/// A response extension that holds the Status of a response built by [`failure`].
#[derive(Clone)]
struct FailureStatusExtension(Status);

/// Returns the Status of an error response built by [`failure`].
pub(crate) fn failure_status(reply: &Reply) -> Option<&Status> {
    reply.extensions().get::<FailureStatusExtension>().map(|extension| &extension.0)
}

/// Returns the format in which a request with these headers gets its errors.
pub(crate) fn failure_format(headers: &HeaderMap) -> Format {
    if negotiate::needs_protobuf(headers) {
        return Format::Protobuf;
    }
    let negotiated = negotiate::accepted(headers, false, &[Format::Json, Format::Yaml]);
    negotiated.map_or(Format::Json, |negotiated| negotiated.format)
}

/// Re-encodes an error response built by [`failure`] in `format`. Other responses are unchanged.
pub(crate) fn encode_failure(reply: &mut Reply, format: Format) {
    let Some(status) = failure_status(reply) else { return };
    let bytes = match format {
        Format::Json => None,
        Format::Yaml => Some(encode::yaml(&status.to_value()).into_bytes()),
        Format::Protobuf => {
            encode::encode_builtin_object(&Gvk::new("", "v1", "Status"), &status.to_value())
        }
    };

    if let Some(bytes) = bytes {
        *reply.body_mut() = full(bytes);
        let content_type = HeaderValue::from_static(format.content_type());
        reply.headers_mut().insert(header::CONTENT_TYPE, content_type);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_over_the_limit_is_refused() {
        assert_eq!(read(full("1234"), 4).await.unwrap(), "1234");
        assert_eq!(read(full("12345"), 4).await.unwrap_err().code, 413);
    }
}
