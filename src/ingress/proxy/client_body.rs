//! A request's body as the client sends it, in either version of HTTP.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame};
use hyper::body::Incoming;

use super::failure::Failure;
use super::framing::parse_length;

pub(super) const INCOMPLETE: Failure =
    Failure::BadRequest("the request body is invalid or incomplete");

pub(super) enum ClientBody {
    Empty,
    Http1(Incoming),
    Http2 { stream: RecvStream, length: Option<u64> },
}

impl ClientBody {
    pub(super) fn http2(stream: RecvStream, headers: &HeaderMap) -> Self {
        if stream.is_end_stream() {
            return Self::Empty;
        }

        // h2 resets a stream whose lengths are invalid, or differ from each other or from its data.
        let length = headers.get(CONTENT_LENGTH).and_then(|value| parse_length(value.as_bytes()));
        Self::Http2 { stream, length }
    }

    /// The length that the client has announced. Call it before reading.
    pub(super) fn length(&self) -> Option<u64> {
        match self {
            Self::Empty => Some(0),
            Self::Http1(body) => body.size_hint().exact(),
            Self::Http2 { length, .. } => *length,
        }
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        match self.get_mut() {
            Self::Empty => Poll::Ready(None),
            Self::Http1(body) => Pin::new(body).poll_frame(context).map_err(|_| INCOMPLETE),
            Self::Http2 { stream, .. } => poll_http2(stream, context).map_err(|_| INCOMPLETE),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2 { stream, .. } => stream.is_end_stream(),
        }
    }
}

fn poll_http2(
    stream: &mut RecvStream,
    context: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
    if let Some(data) = ready!(stream.poll_data(context)?) {
        stream.flow_control().release_capacity(data.len())?;
        return Poll::Ready(Some(Ok(Frame::data(data))));
    }

    let trailers = ready!(stream.poll_trailers(context))?;
    Poll::Ready(trailers.map(Frame::trailers).map(Ok))
}
