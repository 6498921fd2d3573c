//! The routes of the services that every authenticated user can call.
//!
//! A path that is not listed here does not reach its service. `GET /` shows the list, and the coverage check
//! of the `tenants` suite fails for a route without a large input. So a new route cannot go untested.

/// The paths below each service's prefix. `*` stands for one segment. `/**` stands for all paths whose
/// first segment no other route of the service has.
const ROUTES: &[(&str, &[&str])] = &[
    ("/clusterd/v1/changes", &[""]),
    ("/clusterd/v1/diagnosis", &["/status", "/why", "/ports", "/revisions", "/images"]),
    ("/clusterd/v1/grants", &[""]),
    ("/clusterd/v1/images", &["", "/uploads", "/commit", "/platforms", "/archive", "/pulled"]),
    ("/clusterd/v1/logs", &["/search", "/histogram", "/values", "/context", "/follow"]),
    (
        "/clusterd/v1/prometheus",
        &[
            "/api/v1/query",
            "/api/v1/query_range",
            "/api/v1/query_exemplars",
            "/api/v1/series",
            "/api/v1/labels",
            "/api/v1/label/*/values",
            "/api/v1/metadata",
            "/api/v1/targets",
            "/api/v1/rules",
            "/api/v1/alerts",
            "/api/v1/alerts/prepare-silence",
            "/api/v1/alerts/receivers",
            "/api/v1/alerts/test",
            "/api/v1/alertmanagers",
            "/api/v1/status/buildinfo",
        ],
    ),
    (
        "/clusterd/v1/stacks",
        &["/source", "/preview", "/submit", "/webhook", "/restore/plan", "/restore/submit"],
    ),
    (
        "/ui",
        &[
            "/auth/links",
            "/auth/redeem",
            "/auth/session",
            "/editor/show",
            "/editor/read",
            "/editor/merge",
            ANY_OTHER,
        ],
    ),
];
const ANY_OTHER: &str = "/**";

/// Returns the routes of the service at `prefix`, without that prefix. A service that [`ROUTES`] does not
/// list has one route for all its paths, for which the `tenants` suite has no input.
fn below(prefix: &str) -> &'static [&'static str] {
    ROUTES.iter().find(|(own, _)| *own == prefix).map_or(&[ANY_OTHER], |(_, routes)| routes)
}

/// Returns the routes of the service at `prefix`, each with that prefix.
pub(in crate::api) fn of(prefix: &str) -> impl Iterator<Item = String> {
    below(prefix).iter().map(move |route| format!("{prefix}{route}"))
}

/// Whether `path`, which follows `prefix`, is one of the service's routes.
pub(in crate::api) fn is_listed(prefix: &str, path: &str) -> bool {
    let routes = below(prefix);
    let path = path.trim_end_matches('/');
    if routes.iter().any(|route| matches(route, path)) {
        return true;
    }

    let first_segment = path.split('/').nth(1);
    routes.contains(&ANY_OTHER) && routes.iter().all(|it| it.split('/').nth(1) != first_segment)
}

fn matches(route: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    route.split('/').all(|wanted| segments.next().is_some_and(|it| wanted == "*" || wanted == it))
        && segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_paths_reach_a_service() {
        for (prefix, path, expected) in [
            ("/clusterd/v1/changes", "", true),
            ("/clusterd/v1/changes", "/new", false),
            ("/clusterd/v1/prometheus", "/api/v1/label/job/values/", true),
            ("/clusterd/v1/prometheus", "/api/v1/label/job", false),
            ("/clusterd/v1/prometheus", "/api/v1/query/new", false),
            ("/ui", "", true),
            ("/ui", "/assets/a.js", true),
            ("/ui", "/auth/links", true),
            ("/ui", "/auth/new", false),
        ] {
            assert_eq!(is_listed(prefix, path), expected, "{prefix}{path}");
        }
        assert_eq!(Vec::from_iter(of("/new")), ["/new/**"]);
    }
}
