//! Finds the revision to restore in a Stack's history.

use anyhow::{Context as _, Result};
use jiff::Timestamp;

use crate::compose::record::Record;
use crate::compose::submission::PrivateData;
use crate::model::stack::kind::{Outcome, Revision, Stack as StackObject};
use crate::model::stack::requests::Requests;
use crate::model::volume_operations::{BackupKind, VolumeBackup};
use crate::object::time;

pub(crate) struct Version {
    pub revision: Revision,
    pub record: Record,
    pub data: Option<PrivateData>,
    /// Whether it comes from a snapshot.
    pub is_saved: bool,
}

impl Version {
    pub(super) async fn of_history(stack: Requests<'_>, revision: &Revision) -> Result<Self> {
        let Requests { client, namespace, .. } = stack;
        let record = revision.record.clone().unwrap_or_default().read(client, namespace).await?;
        let data = match &revision.private_data {
            Some(parts) => Some(parts.read(client, namespace).await?),
            None => None,
        };
        Ok(Self { revision: revision.clone(), record, data, is_saved: false })
    }

    /// Returns the revision that ran before the last restore, and when that restore was asked for.
    pub(crate) async fn before_last_restore(
        stack: Requests<'_>,
        object: Option<&StackObject>,
        copies: &[VolumeBackup],
    ) -> Result<(Self, Timestamp)> {
        let history = object.map_or(&[][..], |object| &object.status.history);
        let replaced = copies.iter().filter(|copy| copy.spec.kind == BackupKind::Replaced);
        let last_replacement = replaced.map(|copy| copy.spec.time).max();

        // One that was overtaken or refused may have replaced data, too.
        let position = history.iter().rposition(|revision| {
            let began = time::parse(&revision.time).unwrap_or_default();
            revision.restores_data && (revision.record.is_some() || last_replacement >= Some(began))
        });
        let position = position.context("--undo: the stack's history has no restore")?;
        let attempts = history[..position].iter().rev();
        let attempts = attempts.take_while(|revision| {
            revision.restores_data && revision.outcome != Outcome::Succeeded
        });
        let position = position - attempts.count();

        let before = history[..position]
            .iter()
            .rfind(|revision| revision.outcome == Outcome::Succeeded && revision.record.is_some());
        let before =
            before.context("--undo: the history has no revision from before the restore")?;
        let since = time::parse(&history[position].time).unwrap_or_default();
        Ok((Self::of_history(stack, before).await?, since))
    }
}
