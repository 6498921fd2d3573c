//! The node service: checks each request of the leader, and runs it in a task of its own.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::{BodyExt, StreamBody};
use serde::Serialize;

use super::call::Call;
use super::store::Store;
use super::{live, reading, slots};
use crate::client::fan_out::StreamingNodeService;
use crate::client::node::NodeBody;
use crate::model::local_path::is_valid_volume_handle;
use crate::model::volume_copies::{Candidate, Keep, Request, SERVICE_PATH};
use crate::object::Status;
use crate::runtime::{Kubelet, SharedKubelet};
use crate::volume_data::frames::{self, Frame, Frames};
use crate::volume_data::job::Job;

pub(in crate::runtime) struct VolumeService(pub SharedKubelet);

impl StreamingNodeService for VolumeService {
    fn open(&self, path: &str, body: NodeBody) -> Result<NodeBody, Status> {
        if path != SERVICE_PATH {
            return Err(Status::no_such_path());
        }

        let kubelet = self.0.clone();
        let input = frames::decode(body.into_data_stream());
        let (call, response) = Call::new(&kubelet.tasks.stop_token());
        self.0.tasks.spawn_once("volume request", async move {
            let result = serve(&kubelet, &call, input).await;
            call.finish(result).await;
        });

        let chunks = response.map(|frame| frame?.encode().map(hyper::body::Frame::data));
        Ok(StreamBody::new(chunks).boxed_unsync())
    }
}

async fn serve(kubelet: &Kubelet, call: &Call, mut input: Frames) -> Result<Bytes> {
    let Some(Frame::Request(json)) = call.wait(input.next()).await?.transpose()? else {
        bail!("the call does not begin with a request");
    };
    // The parser's message could quote the repository's credentials.
    let Ok(request) = serde_json::from_slice(&json) else {
        bail!("the node does not understand the request: upgrade it to the masters' release");
    };
    validate(&request)?;

    let result = tokio::select! {
        result = dispatch(kubelet, call, request) => result,
        never = call.forward(input) => never,
    };

    // There may be scratch files to erase, and another inventory to publish.
    kubelet.volumes.changed.send_replace(());
    result
}

async fn dispatch(kubelet: &Kubelet, call: &Call, request: Request) -> Result<Bytes> {
    match request {
        Request::Inventory => to_json(kubelet.volumes.copies.with_lock(Store::inventory).await),
        Request::Inspect { volume } => to_json(live::inspect(kubelet, &volume).await),
        Request::Backup { volume, repository, is_manual } => {
            reading::read(kubelet, call, &volume, |source| Job::Backup {
                repository,
                source,
                origin: volume.clone(),
                is_manual,
            })
            .await
        }
        Request::Send { volume, is_final } => {
            if is_final {
                drop(live::lock_when_unused(kubelet, call, &volume.handle).await?);
            }
            reading::read(kubelet, call, &volume, |source| Job::Send { source }).await
        }
        Request::SendKept { id } => slots::send_kept(kubelet, call, &id).await,
        Request::Restore { volume, repository, id } => {
            slots::restore(kubelet, call, &volume, repository, id).await
        }
        Request::Receive { volume, slot } => slots::receive(kubelet, call, &volume, slot).await,
        Request::Promote { volume, from, token, displaced } => {
            to_json(live::promote(kubelet, call, &volume, &from, token, displaced).await)
        }
        Request::Retire(keep) => to_json(live::retire(kubelet, call, keep).await),
        Request::RetireReplica(keep) => to_json(slots::retire_replica(kubelet, call, keep).await),
    }
}

fn to_json(result: Result<impl Serialize>) -> Result<Bytes> {
    Ok(serde_json::to_vec(&result?)?.into())
}

/// Checks the names that become parts of paths or of restic's arguments.
fn validate(request: &Request) -> Result<()> {
    match request {
        Request::SendKept { id }
        | Request::Promote { from: Candidate::Kept(id), .. }
        | Request::Restore { id, .. } => {
            let is_hexadecimal = id.bytes().all(|digit| digit.is_ascii_hexdigit());
            ensure!(is_hexadecimal && (8..=64).contains(&id.len()), "{id:?} is not a backup's ID");
        }
        _ => {}
    }

    let handle = match request {
        Request::Inventory | Request::SendKept { .. } => return Ok(()),
        Request::Inspect { volume }
        | Request::Backup { volume, .. }
        | Request::Restore { volume, .. }
        | Request::Send { volume, .. }
        | Request::Receive { volume, .. }
        | Request::Promote { volume, .. }
        | Request::Retire(Keep { origin: volume, .. })
        | Request::RetireReplica(Keep { origin: volume, .. }) => &volume.handle,
    };
    ensure!(is_valid_volume_handle(handle), "{handle:?} is not a volume handle");
    Ok(())
}
