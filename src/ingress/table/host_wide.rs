//! Applies the access control that an Ingress has for a whole host to the host's other routes.
//!
//! In ingress-nginx, `server-snippet` and `auth-tls-*` protect every Ingress of a host. Here they reach only
//! the routes of their own namespace, so that no namespace can close the site of another.

use std::sync::Arc;

use super::RouteMatch;
use super::ownership::CHALLENGE_PATH;
use super::route::Route;

/// Returns the match with its host's access control. `controls` are the host-wide routes of the hosts that
/// were searched.
pub(super) fn apply<'a>(
    found: RouteMatch<'a>,
    controls: &[&'a Arc<Route>],
    is_challenge: bool,
) -> RouteMatch<'a> {
    let source = &found.route.source;
    // A closed host must still get its certificate.
    if is_challenge && found.route.path.as_str().starts_with(CHALLENGE_PATH) {
        return found;
    }

    // As in ingress-nginx, the oldest snippet of a host counts.
    let own = controls.iter().copied().filter(|route| route.source.namespace == source.namespace);
    match own.min_by_key(|&route| (!route.filters.is_closed(), route.tie_break())) {
        Some(control) if control.source == *source => found,
        Some(control) if control.filters.is_closed() => RouteMatch::of(control),
        host_wide => RouteMatch { host_wide, ..found },
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};
    use k8s_openapi::api::networking::v1::Ingress;
    use serde_json::{Value, json};

    use crate::ingress::node::translate_with_middlewares;
    use crate::ingress::table::budget::object_charge;
    use crate::ingress::table::{Listener, Origin, RouteRequest, Router, Source};
    use crate::ingress::traefik::Lookups;

    fn put(router: &Router, name: &str, host: &str, annotations: Value) {
        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        let paths = json!([{"path": format!("/{name}"), "pathType": "Prefix", "backend": backend}]);
        let ingress: Ingress = serde_json::from_value(json!({
            "metadata": {"namespace": "shop", "name": name, "annotations": annotations},
            "spec": {"rules": [{"host": host, "http": {"paths": paths}}]}}))
        .unwrap();

        let charge = &mut object_charge();
        let translated =
            translate_with_middlewares(&ingress, &Lookups::default(), router.references(), charge);
        let source = Source::new("Ingress", "shop", name);
        router.update(vec![(source, Some(translated.unwrap().routes))]);
    }

    /// Returns whether a request is refused, and whether it must pass a host's snippet.
    fn find(router: &Router, host: &str, path: &str) -> [bool; 2] {
        let request = RouteRequest {
            listener: Listener::HTTP,
            host,
            path,
            query: None,
            method: &Method::GET,
            headers: &HeaderMap::new(),
            origin: Origin::default(),
        };
        let table = router.table();
        let found = table.find(&request).unwrap();
        [found.route.filters.is_closed(), found.host_wide.is_some()]
    }

    #[test]
    fn the_access_control_of_a_host_reaches_its_other_ingresses() {
        let router = Router::default();
        put(&router, "api", "shop.test", json!({}));
        put(&router, "blog", "blog.test", json!({}));

        for (name, value, expected) in [
            ("auth-tls-secret", "shop/ca", [true, false]),
            ("server-snippet", "if ($http_x) { return 403; }", [true, false]),
            ("server-snippet", "allow 192.0.2.0/24; deny all;", [false, true]),
            ("configuration-snippet", "if ($http_x) { return 403; }", [false, false]),
        ] {
            let key = format!("nginx.ingress.kubernetes.io/{name}");
            put(&router, "web", "shop.test", json!({key: value}));

            assert_eq!(find(&router, "shop.test", "/api"), expected, "{name}: {value}");
            assert_eq!(find(&router, "blog.test", "/blog"), [false, false]);
        }
    }
}
