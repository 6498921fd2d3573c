//! A request's body, with its size limit, and with enough of it kept to send it to another endpoint.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;

use super::client_body::{ClientBody, INCOMPLETE};
use super::failure::Failure;

/// A body of a known length up to this is read first, and sent to the backend together with the head.
const SMALL_BODY_BYTES_MAX: u64 = 16 * 1024;
const SMALL_BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// A streamed body can be sent again until more than this has been read.
const REPLAY_BYTES_MAX: u64 = 64 * 1024;
const REPLAY_FRAMES_MAX: usize = 16;

#[derive(Clone)]
pub(super) enum RequestBody {
    Complete(Bytes),
    Streaming(Arc<Mutex<BodyStream>>),
}

pub(super) struct BodyStream {
    incoming: ClientBody,
    length: Option<u64>,
    bytes_max: u64,
    received: u64,
    /// All frames so far, or `None` once they are too many.
    replay: Option<Vec<Bytes>>,
    /// The number of the only reader that may still read.
    current_reader: u32,
    /// Set at the end of the body.
    result: Option<Result<(), Failure>>,
}

impl RequestBody {
    pub(super) async fn new(incoming: ClientBody, bytes_max: Option<u64>) -> Result<Self, Failure> {
        if incoming.is_end_stream() {
            return Ok(Self::Complete(Bytes::new()));
        }

        let length = incoming.length();
        let bytes_max = bytes_max.unwrap_or(u64::MAX);
        match length {
            Some(length) if length > bytes_max => Err(Failure::BodyTooLarge),
            Some(length) if length <= SMALL_BODY_BYTES_MAX => {
                let read = Box::pin(tokio::time::timeout(SMALL_BODY_TIMEOUT, incoming.collect()));
                let collected = read.await.map_err(|_| Failure::ClientTimeout)?;
                let bytes = collected?.to_bytes();
                if bytes.len() as u64 == length {
                    Ok(Self::Complete(bytes))
                } else {
                    Err(INCOMPLETE)
                }
            }
            _ => Ok(Self::Streaming(Arc::new(Mutex::new(BodyStream {
                incoming,
                length,
                bytes_max,
                received: 0,
                replay: Some(Vec::new()),
                current_reader: 0,
                result: None,
            })))),
        }
    }

    /// Returns a reader from the start of the body, if that is still possible. Earlier readers then fail.
    pub(super) fn reader(&self) -> Option<BodyReader> {
        let (number, length) = match self {
            Self::Complete(bytes) => (0, Some(bytes.len() as u64)),
            Self::Streaming(stream) => {
                let mut stream = stream.lock();
                stream.replay.as_ref()?;
                stream.current_reader += 1;
                (stream.current_reader, stream.length)
            }
        };
        Some(BodyReader { body: self.clone(), number, frames_read: 0, length })
    }

    /// The number of bytes streamed from the client so far.
    pub(super) fn bytes_streamed(&self) -> u64 {
        match self {
            Self::Complete(_) => 0,
            Self::Streaming(stream) => stream.lock().received,
        }
    }

    /// Why reading the body failed, if it did.
    pub(super) fn failure(&self) -> Option<Failure> {
        match self {
            Self::Complete(_) => None,
            Self::Streaming(stream) => stream.lock().result?.err(),
        }
    }
}

impl BodyStream {
    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        loop {
            if let Some(result) = self.result {
                return Poll::Ready(result.err().map(Err));
            }
            match ready!(Pin::new(&mut self.incoming).poll_frame(context)) {
                Some(Ok(frame)) => {
                    self.record(frame.data_ref());
                    if self.received <= self.bytes_max {
                        return Poll::Ready(Some(Ok(frame)));
                    }
                    self.result = Some(Err(Failure::BodyTooLarge));
                }
                None if self.length.is_none_or(|length| length == self.received) => {
                    self.result = Some(Ok(()))
                }
                None | Some(Err(_)) => self.result = Some(Err(INCOMPLETE)),
            }
        }
    }

    /// `data` is `None` for trailers.
    fn record(&mut self, data: Option<&Bytes>) {
        self.received += data.map_or(0, |data| data.len() as u64);
        let fits = self.received <= REPLAY_BYTES_MAX.min(self.bytes_max);
        match (&mut self.replay, data) {
            (Some(frames), Some(data)) if fits && frames.len() < REPLAY_FRAMES_MAX => {
                frames.push(data.clone())
            }
            _ => self.replay = None,
        }
    }
}

/// The body as one attempt sends it.
pub(super) struct BodyReader {
    body: RequestBody,
    number: u32,
    frames_read: usize,
    /// The length of the whole body.
    pub length: Option<u64>,
}

impl BodyReader {
    /// Takes the whole body, if it is not streamed.
    pub(super) fn take_complete(&mut self) -> Option<Bytes> {
        match &mut self.body {
            RequestBody::Complete(bytes) => Some(std::mem::take(bytes)),
            RequestBody::Streaming(_) => None,
        }
    }
}

impl Body for BodyReader {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let this = self.get_mut();
        let RequestBody::Streaming(stream) = &this.body else {
            let bytes = this.take_complete().filter(|bytes| !bytes.is_empty());
            return Poll::Ready(bytes.map(|bytes| Ok(Frame::data(bytes))));
        };

        let mut stream = stream.lock();
        if stream.current_reader != this.number {
            return Poll::Ready(Some(Err(Failure::NotAccepted)));
        }

        let replayed =
            stream.replay.as_ref().and_then(|frames| frames.get(this.frames_read)).cloned();
        let frame = match replayed {
            Some(data) => Some(Ok(Frame::data(data))),
            None => ready!(stream.poll_frame(context)),
        };
        this.frames_read += 1;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.body, RequestBody::Complete(bytes) if bytes.is_empty())
    }

    /// hyper asks only before the first frame.
    fn size_hint(&self) -> SizeHint {
        self.length.map(SizeHint::with_exact).unwrap_or_default()
    }
}
