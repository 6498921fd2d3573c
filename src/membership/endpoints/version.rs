//! The endpoint and the output of `clusterd member version`.

use std::time::Duration;

use async_trait::async_trait;
use http::Method;
use serde_json::json;

use crate::api::masters::records;
use crate::api::object_store::failure;
use crate::api::pki::member::id_text;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::store::Store;

/// The path of [`VersionEndpoint`].
pub(crate) const PATH: &str = "/clusterd/v1/version";
/// How long to wait for each master to report the newest cluster version that it supports.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster version endpoint. A POST asks every master for the newest cluster version that it
/// supports. With `{"raise": true}` it also raises the cluster version.
pub(crate) struct VersionEndpoint(pub(crate) Store);

#[async_trait]
impl Endpoint for VersionEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }
        let store = &self.0;
        let reports = store.poll_versions(POLL_TIMEOUT).await.map_err(failure)?;
        let records = records::list(store);
        let name = |id: &u64| records.get(id).map_or(id_text(*id), |record| record.name.clone());
        if request.body["raise"] == true {
            let missing = reports.iter().filter(|(_, version)| version.is_none());
            let missing: Vec<String> = missing.map(|(id, _)| name(id)).collect();
            if !missing.is_empty() {
                let message = format!(
                    "the cluster version is unchanged: no report from {}. Start, upgrade or \
                     remove these masters",
                    missing.join(", ")
                );
                return Err(Status::failure(409, "Conflict", message));
            }
            store.raise_cluster_version(&reports).await.map_err(failure)?;
        }
        let members: Vec<Value> = reports
            .iter()
            .map(|(id, version)| json!({"name": name(id), "id": id_text(*id), "supports": version}))
            .collect();
        Ok(json!({"clusterVersion": store.cluster_version(), "members": members}))
    }
}
