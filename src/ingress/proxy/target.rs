//! The request target as the client wrote it, which is what the backend gets.
//!
//! Routing and filters see the normalized target. A backend may read the original differently, so it gets the
//! normalized one too if that could lead around a route.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::ingress::table::{Route, RouteRequest, RouteTable};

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

/// A target that differs from its normalized form.
pub(super) struct WrittenTarget {
    pub(super) original: Bytes,
    /// The original as far as a `Uri` can hold it.
    pub(super) parsed: PathAndQuery,
    pub(super) normalized: PathAndQuery,
}

impl WrittenTarget {
    /// Whether the backend of `route`, which `request` selected by its normalized path, may get the original.
    pub(super) fn is_safe_for(
        &self,
        route: &Route,
        table: &RouteTable,
        request: &RouteRequest<'_>,
    ) -> bool {
        let path = self.parsed.path();
        if path == request.path || table.takes_all_paths(request.host, route) {
            return true;
        }

        // A backend that does not normalize serves what the path says as it is written.
        let written = RouteRequest { path, ..*request };
        let literal = table.find_undecoded(&written).map(|found| &**found.route);
        match DotSegments::of(path) {
            DotSegments::None => literal.is_none_or(|other| {
                std::ptr::eq(other, route) || !other.filters.restricts_access()
            }),
            DotSegments::Plain => {
                let decoded = table.find(&written).map(|found| &**found.route);
                [literal, decoded]
                    .iter()
                    .all(|other| other.is_some_and(|it| std::ptr::eq(it, route)))
            }
            DotSegments::Ambiguous => false,
        }
    }
}

/// How much room the dot segments of a path leave for interpretation.
#[derive(Debug, PartialEq)]
enum DotSegments {
    None,
    /// Every server either resolves them as the proxy does, or not at all.
    Plain,
    /// Servers differ in what `..` removes: an escaped dot, an empty segment or an escaped slash is near.
    Ambiguous,
}

impl DotSegments {
    fn of(path: &str) -> Self {
        let lower = path.to_ascii_lowercase();
        if !lower.replace("%2e", ".").split('/').any(|segment| matches!(segment, "." | "..")) {
            return Self::None;
        }

        let unclear = ["//", "%2e", "%2f", "%5c", "\\", ";"];
        if unclear.iter().any(|text| lower.contains(text)) { Self::Ambiguous } else { Self::Plain }
    }
}
