//! Makes sure that a volume is attached to this node, and stays so, before it is mounted.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::storage::v1::VolumeAttachment;

use super::record::MountRecord;
use super::resolve::get_api_object;
use crate::model::attachment::VolumeId;
use crate::object::Status;
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::csi::node_status;

/// The gRPC status code that an attacher records when a node is full.
const RESOURCE_EXHAUSTED: i32 = 8;

/// The error for a volume whose VolumeAttachment is not attached yet.
#[derive(Debug, thiserror::Error)]
#[error(
    "VolumeAttachment {0} is not attached yet: check the pod's events and the driver's attacher"
)]
pub(crate) struct NotAttachedError(String);

/// The attacher has reported that the node has no room for another volume.
#[derive(Debug, thiserror::Error)]
#[error("VolumeAttachment {name} failed: {message}")]
pub(crate) struct NodeIsFullError {
    name: String,
    message: String,
    pub(super) driver: String,
}

/// Lists an attached volume in the Node's `volumesInUse`. Returns the attachment's metadata.
pub(in crate::runtime) async fn take(
    kubelet: &Kubelet,
    record: &mut MountRecord,
    id: &VolumeId,
) -> Result<BTreeMap<String, String>> {
    read(kubelet, id).await?;

    record.state.in_use = true;
    kubelet.volumes.records.put(&kubelet.config, record).await?;
    node_status::report_in_use(kubelet).await?;

    // The volume may have been detached before `volumesInUse` was set.
    read(kubelet, id).await
}

/// Returns the metadata of the volume's attachment to this node. Fails unless it is attached.
pub(in crate::runtime) async fn read(
    kubelet: &Kubelet,
    id: &VolumeId,
) -> Result<BTreeMap<String, String>> {
    let name = id.attachment_name(&kubelet.config.name);

    // The Node authorizer responds with 403 while the VolumeAttachment does not exist.
    let is_missing = |status: &Status| [403, 404].contains(&status.code);
    let found: VolumeAttachment = match get_api_object(kubelet, "", &name).await {
        Err(error) if error.downcast_ref().is_some_and(is_missing) => {
            bail!(NotAttachedError(name))
        }
        found => found.with_context(|| format!("cannot read VolumeAttachment {name}"))?,
    };

    let status = found.status.clone().filter(|_| !found.is_deleting()).unwrap_or_default();
    if status.attached {
        return Ok(status.attachment_metadata.unwrap_or_default());
    }

    let error = status.attach_error.unwrap_or_default();
    match error.message {
        message if error.error_code == Some(RESOURCE_EXHAUSTED) => {
            let message = message.unwrap_or_default();
            bail!(NodeIsFullError { name, message, driver: found.spec.attacher })
        }
        Some(message) => bail!("VolumeAttachment {name} failed: {message}"),
        None => bail!(NotAttachedError(name)),
    }
}
