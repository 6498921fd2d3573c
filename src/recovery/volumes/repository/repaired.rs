//! Recognizes the backups from which `restic repair snapshots --forget` has cut lost data.
//!
//! restic gives such a snapshot no tag. The only sign is that it was derived from a backup that a volume
//! expects. That sign ends when the loss of the original is acknowledged, so the result is remembered. A
//! cluster that has not seen the original still notices the missing data during a restore.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::volume_copies::EXPECTED_BACKUPS;
use crate::reconcile::Object;
use crate::recovery::volumes::planner::copy::short_id;
use crate::recovery::volumes::planner::expected::has_entry;
use crate::recovery::volumes::state::State;
use crate::volume_worker::job::{Backup, Origin};

/// The short IDs of the repaired backups in the repository.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct Repaired(BTreeSet<String>);

impl Repaired {
    /// Marks the repaired ones among all backups as damaged, and forgets those that are gone. Returns the
    /// volumes of those that were not known.
    pub(super) fn mark(
        &mut self,
        backups: &mut [Backup],
        is_expected: impl Fn(&Origin, &str) -> bool,
    ) -> Vec<Origin> {
        let known = std::mem::take(&mut self.0);
        let mut news = Vec::new();

        for backup in backups {
            let id = short_id(&backup.id);
            let original = backup.original.as_deref().map(short_id);
            if known.contains(&id)
                || original.is_some_and(|original| {
                    is_expected(&backup.origin, &original) || known.contains(&original)
                })
            {
                backup.is_damaged = true;
                if !known.contains(&id) {
                    news.push(backup.origin.clone());
                }
                self.0.insert(id);
            }
        }
        news
    }
}

/// Whether a volume expects the backup with this short ID.
pub(super) fn is_expected(state: &State, volume: &Origin, id: &str) -> bool {
    let Some(volume) = state.volume_with_handle(&volume.handle) else { return false };
    volume.annotation(EXPECTED_BACKUPS).is_some_and(|stored| has_entry(stored, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_replaces_an_expected_one_stays_marked_after_the_acknowledgement() {
        let mut repaired = Repaired::default();
        for expected in ["sound/1", ""] {
            let mut backups = [["cut", "sound"], ["new", "step"]].map(|[id, original]| Backup {
                id: id.to_owned(),
                original: Some(original.to_owned()),
                ..Backup::default()
            });

            let news = repaired.mark(&mut backups, |_, id| has_entry(expected, id));
            assert_eq!(news.is_empty(), expected.is_empty());
            assert_eq!(backups.map(|backup| backup.is_damaged), [true, false]);
        }
    }
}
