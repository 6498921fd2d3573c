//! Sends a list in any format while it is encoded, one batch of objects at a time.
//!
//! Flow control charges the time for each batch to the client, and lets other tasks run in between. A failure
//! after the first batch aborts the response, so a client never takes a part of a list for the whole.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use http::StatusCode;
use tracing::Span;

use super::list::LazyPage;
use super::list_encoder::ListEncoder;
use super::selection::{AHEAD_BYTES_MAX, Selection};
use crate::api::body::{self, Body, Reply};
use crate::api::negotiate::{Format, NegotiatedFormat};
use crate::api::offload;
use crate::api::query::Query;
use crate::api::state::Call;
use crate::object::status::Result;

/// The batches that are measured before the request can be cancelled, or another gets its thread.
const MEASURED_BATCHES_PER_TURN: usize = 16;

/// The unsent parts of a response, in this order: `ready`, `objects`, `tail`.
struct Chunks {
    ready: VecDeque<Vec<u8>>,
    objects: Selection,
    tail: Option<Vec<u8>>,
    encoder: ListEncoder,
    request: Span,
}

pub(super) async fn stream(
    call: &Call,
    query: &Query,
    negotiated: &NegotiatedFormat,
    page: LazyPage,
) -> Result<Reply> {
    let LazyPage { head, mut objects } = page;
    let content_type = negotiated.format.content_type();

    let mut encoder = ListEncoder::new(call, query, negotiated)?;
    let first = encoder.encode_items(&objects.next_batch().await?)?;
    let mut items_bytes = first.len();
    if objects.is_empty() {
        let whole = encoder.envelope(&head, items_bytes)?.wrap(&first);
        return Ok(body::reply(StatusCode::OK, content_type, whole));
    }

    let mut chunks =
        Chunks { ready: [first].into(), objects, tail: None, encoder, request: Span::current() };
    if negotiated.format == Format::Protobuf {
        items_bytes += chunks.measure_objects().await?;
    }
    let envelope = chunks.encoder.envelope(&head, items_bytes)?;
    chunks.ready.push_front(envelope.head);
    chunks.tail = Some(envelope.tail).filter(|tail| !tail.is_empty());

    Ok(body::reply(StatusCode::OK, content_type, Bytes::new()).map(|_| chunks.into_body()))
}

impl Chunks {
    /// Returns the encoded size of `objects`, which protobuf sends before them. The first chunks are kept,
    /// and the others are encoded again when they are sent.
    async fn measure_objects(&mut self) -> Result<usize> {
        offload::offload_if_large(usize::MAX).await;

        // Becomes a second cursor once enough chunks are kept.
        let mut further: Option<Selection> = None;
        let mut bytes = 0;
        let mut kept_bytes = 0;
        let mut batches = 0_usize;
        loop {
            let batch = further.as_mut().unwrap_or(&mut self.objects).next_batch().await?;
            if batch.is_empty() {
                return Ok(bytes);
            }

            let chunk = self.encoder.encode_items(&batch)?;
            bytes += chunk.len();
            if further.is_none() {
                kept_bytes += chunk.capacity();
                self.ready.push_back(chunk);
                further = (kept_bytes >= AHEAD_BYTES_MAX).then(|| self.objects.clone());
            }

            batches += 1;
            if batches.is_multiple_of(MEASURED_BATCHES_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<u8>>> {
        if let Some(chunk) = self.ready.pop_front() {
            return Ok(Some(chunk));
        }
        if self.objects.is_empty() {
            return Ok(self.tail.take());
        }

        let batch = self.objects.next_batch().await?;
        self.encoder.encode_items(&batch).map(Some)
    }

    fn into_body(self) -> Body {
        body::stream(futures::stream::try_unfold(self, |mut chunks| async move {
            match chunks.next().await {
                Ok(chunk) => Ok(chunk.map(|chunk| (Bytes::from(chunk), chunks))),
                Err(error) => {
                    tracing::warn!(parent: &chunks.request, %error, "aborted a list");
                    Err(io::Error::other(error.message))
                }
            }
        }))
    }
}
