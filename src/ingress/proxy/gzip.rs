//! Compresses a response's body with gzip, without ever holding data back.
//!
//! Whatever the backend has sent so far is compressed by itself, and ends at a byte boundary. Such parts join
//! to one valid stream. So a response needs no compressor while it waits, and each thread has only one.

use std::cell::RefCell;
use std::task::Poll;

use bytes::Bytes;
use flate2::{Compress, Compression, Crc, FlushCompress};
use http::HeaderMap;
use http_body::Frame;

use super::failure::Failure;

/// RFC 1952: deflate, without a name or a time, from an unknown system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty deflate block that is marked as the last one.
const LAST_BLOCK: [u8; 2] = [3, 0];
/// Higher levels take twice the time, and save only a few percent.
const LEVEL: u32 = 3;
/// No further frames are joined to a part of this size, which bounds the work of one poll.
const PART_BYTES: usize = 64 * 1024;
const OUTPUT_BYTES_MIN: usize = 256;

thread_local! {
    static COMPRESSOR: RefCell<Compress> =
        RefCell::new(Compress::new(Compression::new(LEVEL), false));
}

type Polled = Poll<Option<Result<Frame<Bytes>, Failure>>>;

/// What follows the data of a body.
enum End {
    Complete,
    Trailers(HeaderMap),
    Failed(Failure),
}

/// The state of one compressed body.
#[derive(Default)]
pub(super) struct Gzip {
    checksum: Crc,
    has_header: bool,
    end: Option<End>,
}

impl Gzip {
    pub(super) fn is_finished(&self) -> bool {
        matches!(self.end, Some(End::Complete))
    }

    /// Returns the next frame. `next` polls the body that is being compressed.
    pub(super) fn poll_frame(&mut self, mut next: impl FnMut() -> Polled) -> Polled {
        if let Some(end) = &mut self.end {
            return Poll::Ready(match std::mem::replace(end, End::Complete) {
                End::Complete => None,
                End::Trailers(trailers) => Some(Ok(Frame::trailers(trailers))),
                End::Failed(failure) => Some(Err(failure)),
            });
        }

        let mut part = Vec::new();
        while self.end.is_none() && part.len() < PART_BYTES {
            match next() {
                Poll::Pending if part.is_empty() => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(None) => self.end = Some(End::Complete),
                Poll::Ready(Some(Err(failure))) => self.end = Some(End::Failed(failure)),
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => part.extend_from_slice(&data),
                    Err(frame) => {
                        self.end = Some(End::Trailers(frame.into_trailers().unwrap_or_default()));
                    }
                },
            }
        }
        Poll::Ready(Some(self.encode(&part).map(Frame::data)))
    }

    fn encode(&mut self, part: &[u8]) -> Result<Bytes, Failure> {
        let mut output = Vec::with_capacity(part.len() / 2 + OUTPUT_BYTES_MIN);
        if !std::mem::replace(&mut self.has_header, true) {
            output.extend(HEADER);
        }

        self.checksum.update(part);
        COMPRESSOR.with_borrow_mut(|compressor| deflate(compressor, part, &mut output))?;

        // A body that has broken off gets no trailer, so that no client takes it for a whole one.
        if matches!(self.end, Some(End::Complete | End::Trailers(_))) {
            output.extend(LAST_BLOCK);
            output.extend(self.checksum.sum().to_le_bytes());
            output.extend(self.checksum.amount().to_le_bytes());
        }
        Ok(output.into())
    }
}

fn deflate(compressor: &mut Compress, part: &[u8], output: &mut Vec<u8>) -> Result<(), Failure> {
    if part.is_empty() {
        return Ok(());
    }

    // Without this, the output could refer to the data of another response.
    compressor.reset();
    loop {
        let rest = &part[compressor.total_in() as usize..];
        let result = compressor.compress_vec(rest, output, FlushCompress::Sync);
        result.map_err(|_cause| Failure::InvalidResponse)?;

        // The flush is complete only if it has left room in the output.
        if compressor.total_in() as usize == part.len() && output.len() < output.capacity() {
            return Ok(());
        }
        output.reserve(output.len().max(OUTPUT_BYTES_MIN));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::write::GzDecoder;

    use super::*;

    fn data(bytes: &[u8]) -> Polled {
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(bytes)))))
    }

    /// Polls once, and gives the result to the decoder.
    fn pass(gzip: &mut Gzip, frames: Vec<Polled>, decoder: &mut GzDecoder<Vec<u8>>) {
        let mut frames = frames.into_iter();
        let polled = gzip.poll_frame(|| frames.next().unwrap_or(Poll::Pending));
        let Poll::Ready(Some(Ok(frame))) = polled else { panic!("no data") };
        decoder.write_all(frame.data_ref().unwrap()).unwrap();
        decoder.flush().unwrap();
    }

    #[test]
    fn a_client_can_read_all_that_the_backend_has_sent_so_far() {
        let mut gzip = Gzip::default();
        let mut decoder = GzDecoder::new(Vec::new());
        assert!(gzip.poll_frame(|| Poll::Pending).is_pending());

        pass(&mut gzip, vec![data(b"one "), data(b"two ")], &mut decoder);
        assert_eq!(decoder.get_ref(), b"one two ");

        // This does not fit into the first output buffer.
        let noise = Vec::from_iter((0..50_000_u32).map(|n| crc32fast::hash(&n.to_le_bytes())));
        let noise = Vec::from_iter(noise.into_iter().flat_map(u32::to_le_bytes));
        pass(&mut gzip, vec![data(&noise)], &mut decoder);
        pass(&mut gzip, vec![data(b"two "), Poll::Ready(None)], &mut decoder);

        assert!(gzip.is_finished());
        assert_eq!(decoder.finish().unwrap(), [b"one two ", &noise[..], b"two "].concat());
    }

    #[test]
    fn a_broken_body_stays_broken() {
        let mut gzip = Gzip::default();
        let mut decoder = GzDecoder::new(Vec::new());
        let failure = Poll::Ready(Some(Err(Failure::InvalidResponse)));
        pass(&mut gzip, vec![data(b"half"), failure], &mut decoder);

        assert!(!gzip.is_finished() && decoder.finish().is_err());
        assert!(matches!(gzip.poll_frame(|| Poll::Pending), Poll::Ready(Some(Err(_)))));
    }
}
