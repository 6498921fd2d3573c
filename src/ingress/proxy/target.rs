//! Gets request targets past hyper's parser, which refuses some bytes that clients send.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

const REFUSED_BY_URI_PARSER: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');
/// What stands in for a refused byte while hyper parses a request.
pub(super) const MASK: u8 = b'_';

/// Whether hyper may refuse a request for this byte in its target. nginx accepts it, and clients send it.
pub(super) fn needs_mask(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)
}

/// Returns a target that a `Uri` can hold: `target` itself if possible, and otherwise with escapes.
pub(super) fn to_path_and_query(target: &[u8]) -> Option<PathAndQuery> {
    PathAndQuery::try_from(target).ok().or_else(|| {
        let escaped: Cow<'_, str> = percent_encode(target, REFUSED_BY_URI_PARSER).into();
        escaped.parse().ok()
    })
}

/// An HTTP/1 target that was masked for hyper.
#[derive(Debug, PartialEq)]
pub(super) struct MaskedTarget {
    /// How many requests preceded it on the connection.
    pub(super) request: u64,
    pub(super) original: Bytes,
}

/// Carries masked targets from a connection's stream to its requests. hyper's read buffer bounds them.
#[derive(Default)]
pub(super) struct MaskedTargets {
    handled_requests: AtomicU64,
    is_used: AtomicBool,
    queue: Mutex<VecDeque<MaskedTarget>>,
}

impl MaskedTargets {
    pub(super) fn extend(&self, targets: impl Iterator<Item = MaskedTarget>) {
        self.queue.lock().extend(targets);
        self.is_used.store(true, Ordering::Relaxed);
    }

    /// Returns the original target of the next request, if it was masked. Call it once for each request.
    pub(super) fn take_next(&self) -> Option<Bytes> {
        let request = self.handled_requests.fetch_add(1, Ordering::Relaxed);
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }

        let mut queue = self.queue.lock();
        if queue.front()?.request != request {
            return None;
        }
        queue.pop_front().map(|target| target.original)
    }
}
