//! The node service: checks each request of the leader, and runs it in a task of its own.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::{BodyExt, StreamBody};
use serde::Serialize;
use tracing::{Instrument, Span};

use super::call::Call;
use super::pushed_images;
use super::reading::{self, Purpose};
use super::{checkpoints, description, inventory, live, replacement, restore_test, slots, space};
use crate::interfaces::fan_out::StreamingNodeService;
use crate::interfaces::node::NodeBody;
use crate::model::local_path::is_valid_volume_handle;
use crate::model::volume_copies::{Candidate, Keep, Promotion, Request, SERVICE_PATH, Slot};
use crate::object::Status;
use crate::runtime::images::shared;
use crate::runtime::{Kubelet, SharedKubelet};
use crate::volume_worker::frames::{self, Frame, Frames};
use crate::volume_worker::job::Origin;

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

async fn serve(kubelet: &SharedKubelet, call: &Call, mut input: Frames) -> Result<Bytes> {
    let Some(Frame::Request(json)) = call.wait(input.next()).await?.transpose()? else {
        bail!("the call does not begin with a request");
    };
    // The parser's message could quote the repository's credentials.
    let Ok(request) = serde_json::from_slice(&json) else {
        bail!("the node does not understand the request: upgrade it to the masters' release");
    };
    validate(&request)?;
    let is_query = matches!(
        request,
        Request::Inventory | Request::Inspect { .. } | Request::Room | Request::Images
    );

    let span = request_span(&request);
    let result = tokio::select! {
        result = dispatch(kubelet, call, request).instrument(span) => result,
        never = call.forward(input) => never,
    };

    // There may be scratch files to erase, and another inventory to publish.
    if !is_query {
        kubelet.volumes.changed.send_replace(());
    }
    result
}

/// Names only the volumes, because a request may hold a repository's credentials.
fn request_span(request: &Request) -> Span {
    let volumes = named_volumes(request).unwrap_or_default();
    let handles: Vec<&str> = volumes.iter().map(|volume| volume.handle.as_str()).collect();
    tracing::info_span!("volume_request", volumes = handles.join(","))
}

async fn dispatch(kubelet: &SharedKubelet, call: &Call, request: Request) -> Result<Bytes> {
    let store = &kubelet.volumes.copies;
    match request {
        Request::Inventory => to_json(store.with_lock(inventory::report).await),
        Request::Inspect { volume } => to_json(live::inspect(kubelet, &volume).await),
        Request::Room => to_json(space::room(kubelet).await),
        Request::Measure { volume, copy } => to_json(measure(kubelet, call, &volume, copy).await),

        Request::BackupSet { volumes, repository, options } => {
            reading::read(kubelet, call, &volumes, Purpose::Backup { repository, options }).await
        }
        Request::Send { volume, is_final } => send(kubelet, call, &[volume], is_final).await,
        Request::SendSet { volumes, is_final } => send(kubelet, call, &volumes, is_final).await,
        Request::SendKept { id } => slots::send(kubelet, call, store.retained_dir(&id), None).await,
        Request::SendReplica { volume, time } => {
            let dir = store.slot_dir(Slot::Replica, &volume.handle);
            slots::send(kubelet, call, dir, Some(time)).await
        }

        Request::Checkpoint { volumes, token, keep } => {
            to_json(checkpoints::take(kubelet, call, volumes, token, keep).await)
        }
        Request::MakeRoom { volumes, bytes, keep } => {
            to_json(checkpoints::make_room(kubelet, volumes, bytes, keep).await)
        }
        Request::FillClones { volumes, clones } => {
            to_json(checkpoints::fill_clones(kubelet, call, &volumes, clones).await)
        }

        Request::Restore { volume, repository, id, allow_damaged } => {
            slots::restore(kubelet, call, &volume, repository, id, allow_damaged).await
        }
        Request::Receive { volume, slot, comparison } => match slot {
            Slot::Incoming => slots::receive_incoming(kubelet, call, &volume).await,
            Slot::Replica => slots::receive_replicas(kubelet, call, &[volume], comparison).await,
        },
        Request::ReceiveSet { volumes, comparison } => {
            slots::receive_replicas(kubelet, call, &volumes, comparison).await
        }

        Request::Promote { volume, from, token, displaced } => {
            let members = vec![Promotion { volume, from, displaced }];
            to_json(replacement::promote(kubelet, call, members, token).await)
        }
        Request::PromoteSet { members, token } => {
            to_json(replacement::promote(kubelet, call, members, token).await)
        }
        Request::Describe { volume, former, former_sequence } => {
            to_json(describe(kubelet, volume, former, former_sequence).await)
        }
        Request::Preserve { id } => {
            to_json(store.with_lock(move |store| store.preserve(&id)).await)
        }
        Request::Discard { id } => to_json(slots::discard(kubelet, call, &id).await),
        Request::TestRestore(test) => to_json(restore_test::run(kubelet, call, test).await),
        Request::CheckReplaceable { volume, from } => {
            to_json(replacement::check_ahead(kubelet, call, &volume, &from).await)
        }
        Request::Images => to_json(shared::stored_ids(kubelet).await),
        Request::BackUpImage { image, volume, repository } => {
            pushed_images::back_up(kubelet, call, &image, volume, repository).await
        }
        Request::RestoreImage { id, repository } => {
            pushed_images::restore(kubelet, call, id, repository).await
        }
        Request::Retire(keep) => to_json(live::retire(kubelet, call, keep).await),
        Request::RetireReplica(keep) => to_json(slots::retire_replica(kubelet, call, keep).await),
    }
}

async fn measure(
    kubelet: &Kubelet,
    call: &Call,
    volume: &Origin,
    copy: Option<Candidate>,
) -> Result<u64> {
    match copy {
        Some(copy) => slots::measure(kubelet, call, &volume.handle, &copy).await,
        None => reading::measure(kubelet, call, volume).await,
    }
}

async fn describe(
    kubelet: &Kubelet,
    volume: Origin,
    former: Option<String>,
    former_sequence: Option<u64>,
) -> Result<()> {
    let written = kubelet.volumes.copies.with_lock(move |store| {
        description::ensure_sequence(store, &volume, former_sequence)?;
        description::write(store, &volume, former.as_deref())
    });
    written.await
}

async fn send(kubelet: &Kubelet, call: &Call, volumes: &[Origin], is_final: bool) -> Result<Bytes> {
    if is_final {
        drop(live::lock_when_unused(kubelet, call, volumes).await?);
    }
    reading::read(kubelet, call, volumes, Purpose::Send).await
}

fn to_json(result: Result<impl Serialize>) -> Result<Bytes> {
    Ok(serde_json::to_vec(&result?)?.into())
}

/// Checks the names that become parts of paths or of restic's arguments. With a repeated name, a request
/// would wait for its own lock.
fn validate(request: &Request) -> Result<()> {
    let mut ids = BTreeSet::new();
    for id in named_copies(request) {
        let is_hexadecimal = id.bytes().all(|digit| digit.is_ascii_hexdigit());
        ensure!(is_hexadecimal && (8..=64).contains(&id.len()), "{id:?} is not a backup's ID");
        ensure!(ids.insert(id), "the request names the copy {id} twice");
    }

    let Some(volumes) = named_volumes(request) else { return Ok(()) };
    ensure!(!volumes.is_empty(), "the request names no volume");

    let mut handles = BTreeSet::new();
    for Origin { handle, .. } in volumes {
        ensure!(is_valid_volume_handle(handle), "{handle:?} is not a volume handle");
        ensure!(handles.insert(handle), "the request names the volume {handle} twice");
    }
    Ok(())
}

fn named_copies(request: &Request) -> Vec<&String> {
    match request {
        Request::SendKept { id }
        | Request::Preserve { id }
        | Request::Discard { id }
        | Request::Promote { from: Candidate::Kept(id), .. }
        | Request::CheckReplaceable { from: Candidate::Kept(id), .. }
        | Request::Measure { copy: Some(Candidate::Kept(id)), .. }
        | Request::RestoreImage { id, .. }
        | Request::Restore { id, .. } => vec![id],
        Request::TestRestore(test) => test.backups.values().collect(),
        Request::BackupSet { options, .. } => {
            options.previous.iter().map(|backup| &backup.id).collect()
        }
        Request::PromoteSet { members, .. } => {
            let kept = members.iter().filter_map(|member| match &member.from {
                Candidate::Kept(id) => Some(id),
                Candidate::Slot(_) => None,
            });
            kept.collect()
        }
        _ => Vec::new(),
    }
}

/// Returns `None` for a request that needs no volume.
fn named_volumes(request: &Request) -> Option<Vec<&Origin>> {
    match request {
        Request::Inventory
        | Request::Room
        | Request::SendKept { .. }
        | Request::Preserve { .. }
        | Request::TestRestore(_)
        | Request::Images
        | Request::RestoreImage { .. }
        | Request::Discard { .. } => None,
        Request::Inspect { volume }
        | Request::BackUpImage { volume, .. }
        | Request::Restore { volume, .. }
        | Request::Send { volume, .. }
        | Request::SendReplica { volume, .. }
        | Request::Receive { volume, .. }
        | Request::Promote { volume, .. }
        | Request::Describe { volume, .. }
        | Request::CheckReplaceable { volume, .. }
        | Request::Measure { volume, .. }
        | Request::Retire(Keep { origin: volume, .. })
        | Request::RetireReplica(Keep { origin: volume, .. }) => Some(vec![volume]),
        Request::BackupSet { volumes, .. }
        | Request::SendSet { volumes, .. }
        | Request::Checkpoint { volumes, .. }
        | Request::MakeRoom { volumes, .. }
        | Request::ReceiveSet { volumes, .. } => Some(volumes.iter().collect()),
        Request::FillClones { volumes, clones } => Some(volumes.iter().chain(clones).collect()),
        Request::PromoteSet { members, .. } => Some(members.iter().map(|it| &it.volume).collect()),
    }
}
