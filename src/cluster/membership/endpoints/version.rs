//! The endpoint and the output of `clusterd member version`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use http::Method;
use serde_json::json;

use crate::api::masters::records;
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::member::id_text;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::store::Store;

/// The path of [`VersionEndpoint`].
pub(crate) const PATH: &str = "/clusterd/v1/version";
/// How long to wait for each master to report the newest cluster version that it supports.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster version endpoint. A POST asks every master for the newest cluster version that it
/// supports. With `{"raise": true}` it also raises the cluster version.
pub(crate) struct VersionEndpoint {
    pub(crate) store: Store,
    /// Saves a snapshot before the version is raised, and returns its path.
    pub(crate) save_snapshot: SaveSnapshot,
}

pub(crate) type SaveSnapshot =
    Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<PathBuf>> + Send + Sync>;

impl VersionEndpoint {
    /// Raises the cluster version if all masters support a newer one. Returns the path of the snapshot
    /// that was saved before.
    async fn raise(&self, reports: &BTreeMap<u64, Option<u32>>) -> Result<Option<PathBuf>> {
        let target = self.store.common_version(reports);
        if target <= self.store.cluster_version() {
            return Ok(None);
        }

        let snapshot = (self.save_snapshot)().await.map_err(|error| {
            Status::internal(format!(
                "the cluster version is unchanged, because no snapshot could be saved: {error:#}"
            ))
        })?;
        self.store.raise_cluster_version(target).await.map_err(failure)?;
        Ok(Some(snapshot))
    }
}

#[async_trait]
impl Endpoint for VersionEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }

        let store = &self.store;
        let reports = store.poll_versions(POLL_TIMEOUT).await.map_err(failure)?;
        let records = records::list(store);
        let name = |id: &u64| records.get(id).map_or(id_text(*id), |record| record.name.clone());

        let mut snapshot = Value::Null;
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

            if let Some(path) = self.raise(&reports).await? {
                snapshot =
                    json!({"master": name(&store.member_id()), "path": path.to_string_lossy()});
            }
        }

        let members: Vec<Value> = reports
            .iter()
            .map(|(id, version)| json!({"name": name(id), "id": id_text(*id), "supports": version}))
            .collect();
        Ok(
            json!({"clusterVersion": store.cluster_version(), "members": members, "snapshot": snapshot}),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::Config;

    #[tokio::test]
    async fn the_version_is_raised_only_after_a_snapshot() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let config = Config { ballast_bytes: 0, ..Config::new(dir.path()) };
        let store = Store::open(config, &tasks).await.unwrap();
        let reports = |version| BTreeMap::from([(store.member_id(), Some(version))]);
        store.set_cluster_version(1).await;

        let save_snapshot: SaveSnapshot =
            Box::new(|| Box::pin(async { Err(anyhow::anyhow!("the disk is full")) }));
        let failing = VersionEndpoint { store: store.clone(), save_snapshot };
        assert_eq!(failing.raise(&reports(1)).await.unwrap(), None);
        let error = failing.raise(&reports(2)).await.unwrap_err();
        assert!(error.to_string().contains("the disk is full"), "{error}");
        assert_eq!(store.cluster_version(), 1);

        let saved = store.clone();
        let save_snapshot: SaveSnapshot = Box::new(move || {
            let path = PathBuf::from(format!("version-{}", saved.cluster_version()));
            Box::pin(async { Ok(path) })
        });
        let working = VersionEndpoint { store: store.clone(), save_snapshot };
        assert_eq!(working.raise(&reports(2)).await.unwrap(), Some("version-1".into()));
        assert_eq!(store.cluster_version(), 2);
        tasks.shutdown().await;
    }
}
