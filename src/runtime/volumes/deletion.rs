//! Carries out the provisioner's requests to delete `local-path` volumes.

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1 as core;
use serde_json::json;

use super::copies::{live, upkeep};
use super::record::csi_unique_volume_name;
use super::state::write_options;
use crate::client::PatchKind;
use crate::model::local_path::{DELETE_DONE, DELETE_FAILED, DELETE_PREFIX, DRIVER};
use crate::model::volume_copies::KEEP_PREFIX;
use crate::model::volume_names::VolumeHandle;
use crate::reconcile::Object;
use crate::runtime::Kubelet;

/// Deletes the `local-path` volumes whose deletion is requested by a Node annotation, and writes each
/// result back to that annotation.
pub(super) async fn delete_requested_volumes(kubelet: &Kubelet) -> Result<()> {
    let Some(node) = kubelet.nodes.get("", &kubelet.config.name) else { return Ok(()) };

    let mut result = Ok(());
    for (key, old) in node.metadata.annotations.iter().flatten() {
        let Some(handle) = key.strip_prefix(DELETE_PREFIX).filter(|_| old != DELETE_DONE) else {
            continue;
        };

        let deleted = delete_volume(kubelet, &node, handle).await;
        let new = match &deleted {
            Ok(()) => DELETE_DONE.to_owned(),
            Err(error) => format!("{DELETE_FAILED}{error:#}"),
        };
        result = result.and(deleted);

        if new != *old {
            // An undelete right after the deletion must know that there is a new copy.
            result = result.and(upkeep::publish_digest(kubelet).await);

            // The JSON patch `test` operation prevents a stale cached Node from re-adding a removed
            // annotation.
            let path = format!("/metadata/annotations/{}", key.replace('/', "~1"));
            let patch = json!([{"op": "test", "path": path, "value": old},
                {"op": "replace", "path": path, "value": new}]);
            kubelet.client.patch(&node.target(), PatchKind::Json, patch, &write_options()).await?;
        }
    }
    result
}

async fn delete_volume(kubelet: &Kubelet, node: &core::Node, handle: &str) -> Result<()> {
    let volume = VolumeHandle::parse(handle)?;

    let key = format!("{KEEP_PREFIX}{handle}");
    let keep = node.annotation(&key).map(serde_json::from_str).transpose();
    let keep = keep.with_context(|| format!("the Node's annotation {key} is invalid"))?;

    let id = csi_unique_volume_name(DRIVER, handle);
    let _lock = kubelet.volumes.acquire_named_lock(&id).await;
    let users = kubelet.volumes.records.filter(|record| record.id() == id);
    ensure!(users.is_empty(), live::IN_USE);

    // The volume was released with the reclaim policy `Delete`. Without `keep`, its data is erased at once.
    live::remove(kubelet, volume, keep).await
}
