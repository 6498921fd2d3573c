//! Finds the directories of the host that hold a container's files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::InspectContainerOptions;
use prost::Message;

use super::convert::to_engine_error;
use super::features::has_containerd_store;
use crate::runtime::engine::{EngineError, HostMount, Result};
use crate::runtime::grpc;

const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Message)]
struct MountsRequest {
    #[prost(string, tag = "1")]
    snapshotter: String,
    #[prost(string, tag = "2")]
    key: String,
}

#[derive(Clone, PartialEq, Message)]
struct MountsResponse {
    #[prost(message, repeated, tag = "1")]
    mounts: Vec<SnapshotMount>,
}

#[derive(Clone, PartialEq, Message)]
struct SnapshotMount {
    #[prost(string, repeated, tag = "4")]
    options: Vec<String>,
}

async fn inspect(client: &Docker, id: &str) -> Result<Option<ContainerInspectResponse>> {
    match client
        .inspect_container(id, None::<InspectContainerOptions>)
        .await
        .map_err(to_engine_error)
    {
        Err(EngineError::NotFound(_)) => Ok(None),
        found => found.map(Some),
    }
}

pub(super) async fn host_mounts(client: &Docker, id: &str) -> Result<Vec<HostMount>> {
    let mounts = inspect(client, id).await?.and_then(|container| container.mounts);
    let mounts = mounts.into_iter().flatten().filter_map(|mount| {
        let is_volume = mount.name.is_some();
        Some(HostMount { source: mount.source?.into(), target: mount.destination?, is_volume })
    });
    Ok(mounts.collect())
}

/// Returns the upper directory of a container's overlay file system. Other storage drivers have none.
pub(super) async fn writable_layer(client: &Docker, id: &str) -> Result<Option<PathBuf>> {
    let Some(container) = inspect(client, id).await? else { return Ok(None) };
    if let Some(upper) = container.graph_driver.and_then(|mut it| it.data.remove("UpperDir")) {
        return Ok(Some(upper.into()));
    }

    // With the containerd image store, only containerd knows. Docker names its socket from version 27.
    let info = client.info().await.map_err(to_engine_error)?;
    let containerd = info.containerd.as_ref().filter(|_| has_containerd_store(&info));
    let Some(containerd) = containerd else { return Ok(None) };
    let socket = Path::new(containerd.address.as_deref().unwrap_or_default());
    let namespace = containerd.namespaces.as_ref().and_then(|all| all.containers.as_deref());

    let head = grpc::request_head("localhost", "containerd.services.snapshots.v1.Snapshots/Mounts")
        .header("containerd-namespace", namespace.unwrap_or("moby"));
    let request =
        MountsRequest { snapshotter: info.driver.clone().unwrap_or_default(), key: id.to_owned() };
    let response: MountsResponse = grpc::call_with(socket, head, &request, CONTAINERD_TIMEOUT)
        .await
        .map_err(|error| EngineError::Failed(format!("containerd: {error:#}")))?;

    let mut options = response.mounts.iter().flat_map(|mount| &mount.options);
    Ok(options.find_map(|option| option.strip_prefix("upperdir=")).map(PathBuf::from))
}
