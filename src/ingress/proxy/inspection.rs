//! Answers a master's diagnosis from the proxy's own table and counters.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::{Proxy, path};
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::request_path::{RouteQuery, TABLE_PATH, TRAFFIC_PATH, Table, Traffic};
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};
use crate::object::status::{Result, Status};
use crate::stdx::tasks::blocking::spawn_blocking;

#[async_trait]
impl NodeService for Proxy {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        let query: RouteQuery = serde_json::from_slice(&body).map_err(Status::internal)?;
        if !self.state.router.is_complete() {
            return Err(Status::unavailable("it is still loading its routes"));
        }

        let proxy = self.clone();
        let json = match path {
            TRAFFIC_PATH => {
                spawn_blocking(move || serde_json::to_vec(&proxy.traffic(&query))).await
            }
            TABLE_PATH => {
                let query = self.normalize(query)?;
                spawn_blocking(move || serde_json::to_vec(&proxy.describe(&query))).await
            }
            _ => return Err(Status::no_such_path()),
        };
        Ok(full_body(json.map_err(Status::internal)?.map_err(Status::internal)?))
    }
}

impl Proxy {
    fn traffic(&self, query: &RouteQuery) -> Traffic {
        let bindings = self.state.bindings.borrow().clone();
        let unbound = bindings
            .into_iter()
            .filter_map(|it| Some((it.listener.port, it.result.err()?.to_string())));

        Traffic {
            objects: self.state.router.sources().len(),
            unbound: unbound.collect(),
            failing: self.state.metrics.failing_rules(&query.namespaces),
            looping: self.state.metrics.looping_rules(&query.namespaces),
            not_found: self.state.metrics.not_found_rules(&query.namespaces),
        }
    }

    fn describe(&self, query: &RouteQuery) -> Table {
        let router = &self.state.router;
        Arc::clone(&router.table()).describe(query, &router.warnings())
    }

    /// Gives the URL the path and the listener's port with which a request would be looked up.
    fn normalize(&self, mut query: RouteQuery) -> Result<RouteQuery> {
        let Some(url) = &mut query.url else { return Ok(query) };

        let normalized = path::normalize(&url.path).map_err(|error| {
            Status::bad_request(format!("the ingress refuses this URL: {error}"))
        })?;
        if let Some(path) = normalized {
            url.path = path;
        }

        if url.port == self.state.options.ingress_http_port {
            url.port = HTTP_PORT;
        } else if url.port == self.state.options.ingress_https_port {
            url.port = HTTPS_PORT;
        }
        Ok(query)
    }
}
