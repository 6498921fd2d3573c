//! Brings back the pushed images and the data of a revision, through VolumeOperations of its author.
//!
//! The services run until every copy is complete beside the data that it replaces. Then all of them stop, so
//! that no version starts on the data of another. The operations have fixed names, and so a new leader finds
//! them and repeats nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::Preparation;
use crate::client::{DeleteOptions, Propagation};
use crate::compose::record::Record;
use crate::model::stack::claims::is_host_path;
use crate::model::stack::kind::Restore;
use crate::model::volume_operations::{
    OperationKind, OperationSpec, OperationStatus, Phase, VolumeOperation, WAIT,
};
use crate::object::annotations::STACK_LABEL;
use crate::object::meta;
use crate::reconcile::Object;
use crate::stacks::error::{Error, Result};
use crate::stacks::live::Live;
use crate::stacks::plan::stopping;
use crate::stacks::scope::if_found;
use crate::stacks::{data, execute};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Where a workload names the only node on which it runs.
const BOUND_NODE: &str = "/spec/template/spec/affinity/nodeAffinity/\
    requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms/0/matchFields/0/values/0";

/// Binds the services of the former nodes to their successors.
pub(super) fn follow_moves(record: &mut Record, moves: &BTreeMap<String, String>) {
    let follow = |node: &mut String| {
        if let Some(successor) = moves.get(node) {
            node.clone_from(successor);
        }
    };

    record.spec.iter_mut().flat_map(|spec| &mut spec.local_node).for_each(follow);
    for service in record.services.values_mut() {
        service.workload.data_node.iter_mut().for_each(follow);
        for workload in [&mut service.manifest, &mut service.workload.object] {
            if let Some(serde_json::Value::String(node)) = workload.pointer_mut(BOUND_NODE) {
                follow(node);
            }
        }
    }
}

impl Preparation<'_> {
    fn operation(&self, suffix: &str, spec: OperationSpec) -> VolumeOperation {
        let mut operation = VolumeOperation { spec, ..VolumeOperation::default() };
        let metadata = &mut operation.metadata;
        metadata.name =
            Some(format!("stack-{:.8}-{}-{suffix}", self.stack.uid(), self.stack.generation()));
        // With this, it is deleted a day after its end.
        metadata.generate_name = Some("stack-".to_owned());
        metadata.namespace = Some(self.scope().namespace.clone());
        metadata.labels = Some([(STACK_LABEL.to_owned(), self.scope().name.clone())].into());
        metadata.annotations = Some([(WAIT.to_owned(), "true".to_owned())].into());

        let mut owner = self.stack.owner_reference();
        owner.block_owner_deletion = None;
        metadata.owner_references = Some(vec![owner]);
        operation
    }

    /// Waits until an operation has succeeded, or with `until_ready` until it waits.
    async fn follow(
        &self,
        operation: &VolumeOperation,
        until_ready: bool,
    ) -> Result<OperationStatus> {
        loop {
            let found = self
                .scope()
                .get::<VolumeOperation>(operation.namespace(), operation.name())
                .await?;
            let deleted =
                || Error::Refused(format!("the VolumeOperation {} was deleted", operation.name()));
            let status = found.ok_or_else(deleted)?.status;

            match status.phase {
                Phase::Failed => return Err(Error::Refused(status.message)),
                Phase::Succeeded => return Ok(status),
                _ if status.waiting && until_ready => return Ok(status),
                _ if status.waiting || status.message.is_empty() => {}
                _ => (self.report)(status.message),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn restore_images(&self, record: &Record) -> Result<()> {
        let pushed = record.pins().map(|pin| pin.pushed.clone());
        let images = Vec::from_iter(BTreeSet::from_iter(pushed.filter(|id| !id.is_empty())));
        if images.is_empty() {
            return Ok(());
        }

        let spec = OperationSpec {
            kind: OperationKind::RestoreImages,
            images,
            ..OperationSpec::default()
        };
        let operation = self.operation("images", spec);
        self.author.start(&operation).await?;
        let result = self.follow(&operation, false).await;

        // Release 0.4.0 could not read it after a rollback of the cluster.
        if_found(
            self.scope().client().delete(&operation.target(), &DeleteOptions::default()).await,
        )?;
        result.map(drop)
    }

    /// Returns a line about each operation.
    pub(super) async fn restore_data(&self, restore: &Restore) -> Result<Vec<String>> {
        let operations = restore.data.iter().enumerate().map(|(index, data)| {
            let spec = OperationSpec {
                kind: OperationKind::Restore,
                claim: data.backups.keys().next().cloned().unwrap_or_default(),
                backups: data.backups.clone(),
                node: Some(data.node.clone()),
                only_if_missing: data.only_if_missing,
                ..OperationSpec::default()
            };
            self.operation(&index.to_string(), spec)
        });
        let operations = Vec::from_iter(operations);

        let (result, consequence) = match self.fetch_copies(&operations).await {
            Ok(()) => (
                self.replace_data(restore, &operations).await,
                "the services are stopped; restore again, or start them with `ctl stack deploy`",
            ),
            Err(error) => (Err(error), "nothing was changed"),
        };
        match result {
            Err(Error::Refused(reason)) => {
                data::cancel_restore(self.scope()).await?;
                Err(Error::Refused(format!("{reason}\n{consequence}")))
            }
            other => other,
        }
    }

    async fn fetch_copies(&self, operations: &[VolumeOperation]) -> Result<()> {
        // One at a time, so that each finds the space that those before it have left.
        for operation in operations {
            self.author.start(operation).await?;
            self.follow(operation, true).await?;
        }
        Ok(())
    }

    async fn replace_data(
        &self,
        restore: &Restore,
        operations: &[VolumeOperation],
    ) -> Result<Vec<String>> {
        let scope = self.scope();
        let live = self.stop_services().await?;

        let mut notes = Vec::new();
        for operation in operations {
            // From here on, the operation replaces the data. Its copy is complete, the workloads are deleted,
            // and the node retains the data that is replaced.
            tracing::info!(
                namespace = scope.namespace,
                stack = scope.name,
                operation = operation.name(),
                "releasing a restore of a stack's data"
            );
            data::merge(
                scope,
                &operation.target(),
                json!({"metadata": {"annotations": {WAIT: null}}}),
            )
            .await?;
            let status = self.follow(operation, false).await?;
            notes.push(status.message);
            notes.extend(status.warnings);
        }

        // The node gives such a path a new PVC, whose history begins with the files that are there.
        // Deleting the PVC of a bound path leaves those files alone.
        for claim in &live.claims {
            if is_host_path(meta::name(claim)) && restore.accepted_paths.contains(meta::name(claim))
            {
                let reason = "the restore keeps the files at its path";
                self.author.delete(claim, Propagation::Background, reason).await?;
            }
        }
        Ok(notes)
    }

    /// Deletes the workloads, except for the tasks that have finished.
    async fn stop_services(&self) -> Result<Live> {
        let scope = self.scope();
        loop {
            let live = Live::read(scope, &[]).await?;
            let running =
                Vec::from_iter(live.workloads().filter(|workload| {
                    meta::is_deleting(workload) || !live.has_finished(workload)
                }));
            let stopping = stopping::next(&running, &live, scope.context.clock.now());
            for workload in stopping.due {
                execute::delete(&self.author, workload, "the stack's data is being restored")
                    .await?;
            }

            if stopping.is_done {
                return Ok(live);
            }
            (self.report)("stopping the services".to_owned());
            sleep(POLL_INTERVAL).await;
        }
    }
}
