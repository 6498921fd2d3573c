//! The request target as the client wrote it, which is what the backend gets.
//!
//! Routing and filters see the normalized target. A backend may read the original differently, so it gets the
//! normalized one too if that could lead around a route.

use bytes::Bytes;
use http::uri::PathAndQuery;

use crate::ingress::table::{Effort, Route, RouteRequest, RouteTable};

/// A target that differs from its normalized form.
pub(super) struct WrittenTarget {
    pub(super) original: Bytes,
    /// The original as far as a `Uri` can hold it.
    pub(super) parsed: PathAndQuery,
    pub(super) normalized: PathAndQuery,
}

impl WrittenTarget {
    pub(super) fn ends_in_dot_segment(&self) -> bool {
        let last = self.parsed.path().rsplit('/').next().unwrap_or_default();
        DotSegments::of(last) != DotSegments::None
    }

    /// Whether the backend of `route`, which `request` selected by its normalized path, may get the original.
    pub(super) fn is_safe_for(
        &self,
        route: &Route,
        table: &RouteTable,
        request: &RouteRequest<'_>,
        effort: Effort,
    ) -> bool {
        let path = self.parsed.path();

        // Traefik sends the cleaned path.
        if route.traefik.is_some()
            && path != request.path
            && (path.contains("//")
                || path.contains('%')
                || DotSegments::of(path) != DotSegments::None)
        {
            return false;
        }
        if path == request.path || table.takes_all_paths(request.host, route) {
            return true;
        }

        // A backend that does not normalize serves what the path says as it is written.
        let written = RouteRequest { path, ..*request };
        let Ok(literal) = table.search_undecoded(&written, effort) else { return false };
        if literal.is_some_and(|found| found.displaced.is_some()) {
            return false;
        }

        let literal = literal.map(|found| &**found.route);
        match DotSegments::of(path) {
            DotSegments::None => {
                literal.is_none_or(|other| std::ptr::eq(other, route) || !other.restricts_access())
            }
            DotSegments::Plain => {
                let decoded = table.search(&written, effort).ok().flatten();
                let decoded =
                    decoded.filter(|found| found.displaced.or(found.of_decoded_path).is_none());
                let decoded = decoded.map(|found| &**found.route);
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
