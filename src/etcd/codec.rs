//! gRPC message framing: a tonic codec for streams, and direct encoding for unary calls.
//!
//! tonic's own codec needs a newer prost than the Raft crate uses, and we link only one version. Unary
//! calls bypass tonic's stream buffers, so keys and values are not copied out of the request body.

use std::future::ready;
use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::stdx::limits::OBJECT_BYTES_MAX;

/// Maximum gRPC message size: etcd's request size limit plus 512 KiB. A request that exceeds only the
/// request size limit gets etcd's "request is too large" error.
pub(super) const MESSAGE_BYTES_MAX: usize = OBJECT_BYTES_MAX + 512 * 1024;
/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
/// Initial size of the encode and decode buffers. Each stream allocates both, and most messages are
/// small.
const BUFFER_BYTES: usize = 512;
/// A gRPC stream's send buffer is flushed at this size, even if more messages are ready.
const FLUSH_BYTES: usize = 64 * 1024;

/// A tonic codec that encodes `E` and decodes `D` with prost.
#[derive(Debug)]
pub struct Prost<E, D>(PhantomData<fn(E) -> D>);

impl<E, D> Default for Prost<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E, D> Codec for Prost<E, D>
where
    E: Message + 'static,
    D: Message + Default + 'static,
{
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E: Message, D> Encoder for Prost<E, D> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, item: E, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.reserve(item.encoded_len());
        item.encode(into).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, FLUSH_BYTES)
    }
}

impl<E, D: Message + Default> Decoder for Prost<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        D::decode(from).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, FLUSH_BYTES)
    }
}

/// Reads and decodes the request of a unary call.
pub(super) async fn decode_unary<D: Message + Default>(body: Incoming) -> Result<D, Status> {
    let body = Limited::new(body, MESSAGE_BYTES_MAX + PREFIX_BYTES).collect().await;
    let mut bytes = body
        .map_err(|error| match error.downcast_ref::<LengthLimitError>() {
            Some(_) => Status::resource_exhausted(format!(
                "grpc: received message larger than max ({MESSAGE_BYTES_MAX})"
            )),
            None => Status::cancelled(error.to_string()),
        })?
        .to_bytes();

    if bytes.len() < PREFIX_BYTES {
        return Err(Status::internal("grpc: request has no message"));
    }
    if bytes.get_u8() != 0 {
        return Err(Status::unimplemented("grpc: compressed messages are not supported"));
    }
    if bytes.get_u32() as usize != bytes.len() {
        return Err(Status::internal("grpc: message length does not match its prefix"));
    }
    D::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Encodes the response of a unary call, with its OK trailer.
pub(super) fn encode_unary(message: &impl Message) -> Response<Body> {
    let length = message.encoded_len();
    let Ok(prefix) = u32::try_from(length) else {
        return Status::resource_exhausted("grpc: response exceeds 4 GiB").into_http();
    };

    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(prefix);
    if let Err(error) = message.encode(&mut bytes) {
        return Status::internal(error.to_string()).into_http();
    }

    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let body = Full::new(Bytes::from(bytes)).with_trailers(ready(Some(Ok(trailers))));
    let mut response = Response::new(Body::new(body));
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}
