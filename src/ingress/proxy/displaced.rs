//! Applies a route's access control and redirects to a request that matches the route, but that Traefik's
//! priorities have given to another route. Applies the access control of a whole host in the same way.
//!
//! A request that the displaced route would refuse or redirect reaches no backend. Neither does a client's
//! header that its access control would replace. Nothing else of that route takes effect.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http::header::HOST;
use http::request::Parts;
use http::uri::PathAndQuery;

use super::forwarded::Forwarded;
use crate::ingress::filters::{self, FilterState, Filters, RequestInfo};
use crate::ingress::table::{RouteMatch, RouteTable};

pub(super) struct Displaced {
    guards: Vec<Arc<Filters>>,
    redirects_to_https: bool,
    /// The request before any filter has changed it.
    original: Parts,
}

impl Displaced {
    pub(super) fn of(
        found: &RouteMatch<'_>,
        table: &RouteTable,
        request: &Parts,
        info: &RequestInfo<'_>,
    ) -> Option<Box<Self>> {
        found.displaced.or(found.of_decoded_path).or(found.host_wide)?;

        let mut guards = Vec::from_iter(found.host_wide.map(|route| route.filters.clone()));
        let mut redirects_to_https = false;
        for route in found.displaced.into_iter().chain(found.of_decoded_path) {
            redirects_to_https |= !info.https && table.redirects_to_https(info.host, route);
            guards.push(route.filters.clone());

            // Users block a path by sending it to a Service that does not exist.
            let backend = route.choose_backend().and_then(|it| it.backend.as_ref());
            if backend.is_none_or(|backend| !backend.endpoints().service_exists) {
                guards.push(Filters::denying());
            }
        }

        guards.extend(found.of_decoded_path.and_then(|it| it.choose_backend()?.filters.clone()));
        guards.retain(|filters| filters.refuses_or_redirects());
        Some(Box::new(Self { guards, redirects_to_https, original: request.clone() }))
    }

    pub(super) async fn check(
        &self,
        state: &FilterState,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        forwarded: &Forwarded<'_>,
    ) -> Result<(), Response<Bytes>> {
        if self.redirects_to_https {
            let target = self.original.uri.path_and_query().map_or("/", PathAndQuery::as_str);
            return Err(filters::redirect_to_https(target, info));
        }

        for guard in &self.guards {
            let mut copy = self.original.clone();
            forwarded.insert_into(&mut copy.headers);

            // A limit notes in the extensions that it has counted the request.
            copy.extensions = request.extensions.clone();
            guard.on_request(state, &mut copy, info).await?;
            request.extensions = copy.extensions;

            // The backend may trust such a header to name the user.
            for name in self.original.headers.keys().filter(|name| **name != HOST) {
                let sent = self.original.headers.get_all(name);
                if copy.headers.get_all(name) != sent && request.headers.get_all(name) == sent {
                    request.headers.remove(name);
                }
            }
        }
        Ok(())
    }
}
