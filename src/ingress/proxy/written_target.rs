//! The request target as the client wrote it, which is what the backend gets.
//!
//! Routing and filters see the normalized target. A backend may read the original differently, so it gets the
//! normalized one too if that could lead around a route.

use bytes::Bytes;
use http::uri::PathAndQuery;

use crate::ingress::table::{Route, RouteRequest, RouteTable};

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
