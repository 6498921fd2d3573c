//! Tracks which volumes have a sound backup while the repository is damaged.
//!
//! A new backup refers to the data that the repository already has, and so inherits its damage. Once a
//! verification has found damage, no volume counts as backed up until a new backup of it has been read back.
//! A new leader begins without any such proof.
//!
//! Damage that a restore meets affects only that volume, and brings the next verifications forward.
//! The repository's maintenance saves these [`Reports`] for the next leader.

use std::collections::{BTreeSet, HashSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::volume_worker::job::Origin;

/// Counts how often damage has been found. A backup that began in an earlier epoch proves nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Epoch(u64);

#[derive(Default)]
pub(super) struct Damage {
    known: Mutex<Known>,
    on_report: Notify,
}

#[derive(Default)]
struct Known {
    repository: Condition,
    epoch: Epoch,
    reports: Reports,
}

/// What the verifications have found.
#[derive(Default)]
enum Condition {
    #[default]
    Sound,
    /// `read_back` has the handles of the volumes whose backups have been read back since.
    Damaged { read_back: HashSet<String> },
}

/// The damage that restores and repairs have met outside a verification.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Reports {
    /// The handles of the volumes that have a damaged backup.
    volumes: BTreeSet<String>,
    /// How many verifications are still to look for that damage.
    early_checks: u32,
}

impl Damage {
    /// Notes that a verification has found damage, so that every volume's next backup is read back.
    pub fn mark_repository_damaged(&self) {
        let mut known = self.known.lock();
        known.repository = Condition::Damaged { read_back: HashSet::new() };
        known.epoch.0 += 1;
        known.reports.early_checks = 0;
    }

    /// Notes that a verification has passed. It has read only a part of the data, so the reports stay.
    pub fn mark_repository_sound(&self) {
        self.known.lock().repository = Condition::Sound;
    }

    /// Reports damage in a backup of one volume, and asks for `checks` early verifications.
    pub fn report(&self, volume: &Origin, checks: u32) {
        let mut known = self.known.lock();
        known.epoch.0 += 1;
        known.reports.volumes.insert(volume.handle.clone());
        known.reports.early_checks = checks;
        self.on_report.notify_one();
    }

    /// Waits for a report. One that came while nobody was waiting counts too.
    pub async fn next_report(&self) {
        self.on_report.notified().await;
    }

    pub fn reports(&self) -> Reports {
        self.known.lock().reports.clone()
    }

    /// Adds the reports that an earlier leader has saved.
    pub fn add_saved_reports(&self, saved: Reports) {
        let mut known = self.known.lock();
        known.reports.volumes.extend(saved.volumes);
        known.reports.early_checks = known.reports.early_checks.max(saved.early_checks);
    }

    /// Whether a verification should run before its time. Each `true` uses one of the requested checks up.
    pub fn take_early_check(&self) -> bool {
        let mut known = self.known.lock();
        let is_wanted = known.reports.early_checks > 0;
        known.reports.early_checks -= u32::from(is_wanted);
        is_wanted
    }

    /// Whether damage has been reported for which the verifications have not finished looking.
    pub fn awaits_check(&self) -> bool {
        self.known.lock().reports.early_checks > 0
    }

    /// Returns the current epoch if the volume's next backup must be read back.
    pub fn needs_read_back(&self, volume: &Origin) -> Option<Epoch> {
        let known = self.known.lock();
        let is_needed = match &known.repository {
            _ if known.reports.volumes.contains(&volume.handle) => true,
            Condition::Damaged { read_back } => !read_back.contains(&volume.handle),
            Condition::Sound => false,
        };

        is_needed.then_some(known.epoch)
    }

    /// Notes that backups of these volumes, which began in `epoch`, have been read back.
    pub fn mark_read_back(&self, volumes: &[Origin], epoch: Epoch) {
        let mut known = self.known.lock();
        if known.epoch != epoch {
            return;
        }

        for volume in volumes {
            known.reports.volumes.remove(&volume.handle);
            if let Condition::Damaged { read_back } = &mut known.repository {
                read_back.insert(volume.handle.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_of_the_current_epoch_is_a_proof() {
        let damage = Damage::default();
        let volumes = [Origin::default()];
        assert!(damage.needs_read_back(&volumes[0]).is_none());

        damage.mark_repository_damaged();
        let earlier = damage.needs_read_back(&volumes[0]).unwrap();
        damage.mark_repository_damaged();
        damage.mark_read_back(&volumes, earlier);

        damage.mark_read_back(
            &volumes,
            damage.needs_read_back(&volumes[0]).expect("an outdated proof counts"),
        );
        assert!(damage.needs_read_back(&volumes[0]).is_none());
    }

    #[test]
    fn a_verification_of_other_data_does_not_clear_what_a_restore_has_met() {
        let damage = Damage::default();
        let volumes = [Origin::default()];
        damage.report(&volumes[0], 1);
        assert!(damage.take_early_check());
        assert!(!damage.take_early_check());

        damage.mark_repository_sound();
        damage.mark_read_back(
            &volumes,
            damage.needs_read_back(&volumes[0]).expect("the report is gone"),
        );
        assert!(damage.needs_read_back(&volumes[0]).is_none());
    }

    #[tokio::test]
    async fn a_report_wakes_the_maintenance_and_reaches_the_next_leader() {
        let damage = Damage::default();
        let volume = Origin::default();
        damage.report(&volume, 1);
        damage.next_report().await;

        let saved = serde_json::to_string(&damage.reports()).unwrap();
        let next = Damage::default();
        next.add_saved_reports(serde_json::from_str(&saved).unwrap());
        assert!(next.needs_read_back(&volume).is_some());
        assert!(next.take_early_check());
        assert!(!next.take_early_check());
    }
}
