//! Moves the volumes of a drain's plan through VolumeOperations, one at a time.

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;

use super::Context;
use super::run::{POLL_INTERVAL, Run, Step};
use super::survey::list;
use crate::client::{DeleteOptions, ListOptions, Target, WriteOptions};
use crate::model::node_drain::{DrainedVolume, NodeDrain, VolumeState};
use crate::model::storage;
use crate::model::volume_operations::{OperationKind, OperationSpec, Phase, VolumeOperation};
use crate::object::status::{Result, Status};
use crate::reconcile::{Action, Object, get};

/// The label of a VolumeOperation with the uid of the drain that has started it.
const DRAIN_LABEL: &str = "node.clusterd.io/drain";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    BeforeEviction,
    AfterEviction,
}

impl Run<'_> {
    /// Is done once every volume of the stage has left. A failed move does not stop the stage's others.
    pub(super) async fn move_volumes(&mut self, stage: Stage) -> Result<Step> {
        let mut failed = Vec::new();

        for index in 0..self.drain.status.volumes.len() {
            let mut volume = self.drain.status.volumes[index].clone();
            if volume.after_eviction != (stage == Stage::AfterEviction) {
                continue;
            }

            match volume.state {
                VolumeState::Waiting if !self.is_still_wanted().await? => {
                    return Ok(Step::Wait(Action::After(POLL_INTERVAL)));
                }
                VolumeState::Waiting => self.start_move(&mut volume).await?,
                VolumeState::Moving => self.follow_move(&mut volume).await?,
                VolumeState::Moved | VolumeState::Gone | VolumeState::Failed => {}
            }

            let state = volume.state;
            let claim = volume.claim_key();
            self.drain.status.volumes[index] = volume;
            if state == VolumeState::Moving {
                self.drain.status.message = format!("moving PVC {claim}");
                return Ok(Step::Wait(Action::After(POLL_INTERVAL)));
            }
            failed.extend((state == VolumeState::Failed).then(|| claim.to_string()));
        }

        if failed.is_empty() {
            return Ok(Step::Done);
        }
        let error = format!("could not move the volumes of these PVCs: {}", failed.join(", "));
        Ok(Step::Failed(vec![error]))
    }

    async fn start_move(&self, volume: &mut DrainedVolume) -> Result<()> {
        // Another drain, or a leader that could not write the status any more, may have started the move.
        // This is read before the volume, so that a move which ends in between is not repeated.
        let operations: Vec<VolumeOperation> =
            list(&*self.author, &volume.namespace, ListOptions::default()).await?;
        let running = operations.iter().find(|operation| {
            operation.spec.kind == OperationKind::Move
                && operation.spec.claim == volume.claim
                && !operation.status.phase.is_finished()
                && !operation.is_deleting()
        });

        let current = get::<PersistentVolume>(&*self.author, "", &volume.volume).await?;
        if current.as_ref().and_then(storage::data_node) != Some(&self.drain.spec.node) {
            volume.state = VolumeState::Gone;
            return Ok(());
        }

        let operation = match running {
            Some(running) => running.clone(),
            None => self.create_move(volume).await?,
        };
        if self.drain.spec.preview.is_some() {
            volume.state = VolumeState::Moved;
        } else {
            volume.state = VolumeState::Moving;
            operation.name().clone_into(&mut volume.operation);
        }
        Ok(())
    }

    async fn create_move(&self, volume: &DrainedVolume) -> Result<VolumeOperation> {
        // Deleting the drain deletes the operation, which cancels the move.
        let owner = OwnerReference { block_owner_deletion: None, ..self.drain.owner_reference() };
        let claim = volume.claim.clone();
        let body = json!({
            "apiVersion": VolumeOperation::API_VERSION,
            "kind": VolumeOperation::KIND,
            "metadata": {
                "generateName": "move-",
                "labels": {DRAIN_LABEL: self.drain.uid()},
                "ownerReferences": [owner],
            },
            "spec": OperationSpec { kind: OperationKind::Move, claim, ..OperationSpec::default() },
        });

        let target = Target::all(&VolumeOperation::gvr(), &volume.namespace);
        let dry_run = self.drain.spec.preview.is_some();
        let options = WriteOptions { dry_run, ..WriteOptions::default() };
        let created = self.author.create(&target, body, &options).await?;
        VolumeOperation::from_value(created).map_err(Status::internal)
    }

    async fn follow_move(&self, volume: &mut DrainedVolume) -> Result<()> {
        let name = &volume.operation;
        let Some(operation) =
            get::<VolumeOperation>(&*self.author, &volume.namespace, name).await?
        else {
            volume.message = format!("cancelled, because VolumeOperation {name} was deleted");
            volume.state = VolumeState::Failed;
            return Ok(());
        };

        volume.state = match operation.status.phase {
            Phase::Pending | Phase::Running => VolumeState::Moving,
            Phase::Succeeded => VolumeState::Moved,
            Phase::Failed => VolumeState::Failed,
        };
        volume.message = operation.status.message;
        volume.done_bytes = operation.status.done_bytes;
        volume.total_bytes = operation.status.total_bytes;
        Ok(())
    }
}

/// Cancels the move that a drain has started, which would otherwise restart pods after the drain's end.
/// A resumed drain starts the move again.
pub(super) async fn cancel(context: &Context, drain: &mut NodeDrain) -> Result<()> {
    if drain.status.volumes.is_empty() {
        return Ok(());
    }

    let label_selector = format!("{DRAIN_LABEL}={}", drain.uid());
    let options = ListOptions { label_selector, ..ListOptions::default() };
    for operation in list::<VolumeOperation>(&*context.client, "", options).await? {
        if !operation.status.phase.is_finished() {
            context.client.delete(&operation.target(), &DeleteOptions::default()).await?;
        }
    }

    for volume in &mut drain.status.volumes {
        if volume.state == VolumeState::Moving {
            volume.state = VolumeState::Waiting;
            volume.operation.clear();
            volume.message.clear();
        }
    }
    Ok(())
}
