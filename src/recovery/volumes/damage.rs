//! Tracks which volumes have a sound backup while the repository is damaged.
//!
//! A new backup refers to the data that the repository already has, and so inherits its damage. Once a
//! verification has found damage, no volume counts as backed up until a new backup of it has been read back.
//! A new leader begins without any such proof.
//!
//! Damage that a restore meets puts only that volume in doubt, and brings the next verifications forward.
//! The repository's maintenance saves these [`Suspicions`] for the next leader.

use std::collections::{BTreeSet, HashSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::volume_worker::job::Origin;

/// Identifies one verification or restore that found damage. A backup that began before it proves nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Discovery(u64);

#[derive(Default)]
pub(super) struct Damage {
    known: Mutex<Known>,
    on_suspicion: Notify,
}

#[derive(Default)]
struct Known {
    is_damaged: bool,
    latest: Discovery,
    /// The handles of the volumes whose backups have been read back since the latest discovery.
    proven: HashSet<String>,
    suspicions: Suspicions,
}

/// The damage that has been met outside a verification.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Suspicions {
    /// The handles of the volumes of which a restore has met damage.
    volumes: BTreeSet<String>,
    /// How many verifications are still to look for that damage.
    early_checks: u32,
}

impl Damage {
    pub fn discover(&self) {
        let mut known = self.known.lock();
        known.is_damaged = true;
        known.latest.0 += 1;
        known.proven.clear();
        known.suspicions.early_checks = 0;
    }

    /// Puts one volume in doubt, and asks for `checks` early verifications.
    pub fn suspect(&self, volume: &Origin, checks: u32) {
        let mut known = self.known.lock();
        known.latest.0 += 1;
        known.suspicions.volumes.insert(volume.handle.clone());
        known.suspicions.early_checks = checks;
        self.on_suspicion.notify_one();
    }

    /// Waits for a suspicion. One that came while nobody was waiting counts too.
    pub async fn next_suspicion(&self) {
        self.on_suspicion.notified().await;
    }

    pub fn suspicions(&self) -> Suspicions {
        self.known.lock().suspicions.clone()
    }

    /// Adds the suspicions that an earlier leader has saved.
    pub fn recall(&self, saved: Suspicions) {
        let mut known = self.known.lock();
        known.suspicions.volumes.extend(saved.volumes);
        known.suspicions.early_checks = known.suspicions.early_checks.max(saved.early_checks);
    }

    /// Whether a verification should run before its time. Each `true` uses one of the requested checks up.
    pub fn take_early_check(&self) -> bool {
        let mut known = self.known.lock();
        let is_wanted = known.suspicions.early_checks > 0;
        known.suspicions.early_checks -= u32::from(is_wanted);
        is_wanted
    }

    /// Whether damage has been reported for which the verifications have not finished looking.
    pub fn awaits_check(&self) -> bool {
        self.known.lock().suspicions.early_checks > 0
    }

    pub fn clear(&self) {
        self.known.lock().is_damaged = false;
    }

    /// Returns the discovery that puts a volume's backups in doubt, if there is one.
    pub fn doubt_about(&self, volume: &Origin) -> Option<Discovery> {
        let known = self.known.lock();
        let is_unproven = known.is_damaged && !known.proven.contains(&volume.handle);
        (is_unproven || known.suspicions.volumes.contains(&volume.handle)).then_some(known.latest)
    }

    /// Notes that backups of these volumes, which began after `discovery`, have been read back.
    pub fn prove(&self, volumes: &[Origin], discovery: Discovery) {
        let mut known = self.known.lock();
        if known.latest == discovery {
            for volume in volumes {
                known.suspicions.volumes.remove(&volume.handle);
                known.proven.insert(volume.handle.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_since_the_latest_discovery_is_a_proof() {
        let damage = Damage::default();
        let volumes = [Origin::default()];
        assert!(damage.doubt_about(&volumes[0]).is_none());

        damage.discover();
        let earlier = damage.doubt_about(&volumes[0]).unwrap();
        damage.discover();
        damage.prove(&volumes, earlier);

        damage.prove(&volumes, damage.doubt_about(&volumes[0]).expect("an outdated proof counts"));
        assert!(damage.doubt_about(&volumes[0]).is_none());
    }

    #[test]
    fn a_verification_of_other_data_does_not_clear_what_a_restore_has_met() {
        let damage = Damage::default();
        let volumes = [Origin::default()];
        damage.suspect(&volumes[0], 1);
        assert!(damage.take_early_check());
        assert!(!damage.take_early_check());

        damage.clear();
        damage.prove(&volumes, damage.doubt_about(&volumes[0]).expect("the doubt has ended"));
        assert!(damage.doubt_about(&volumes[0]).is_none());
    }

    #[tokio::test]
    async fn a_suspicion_wakes_the_maintenance_and_reaches_the_next_leader() {
        let damage = Damage::default();
        let volume = Origin::default();
        damage.suspect(&volume, 1);
        damage.next_suspicion().await;

        let saved = serde_json::to_string(&damage.suspicions()).unwrap();
        let next = Damage::default();
        next.recall(serde_json::from_str(&saved).unwrap());
        assert!(next.doubt_about(&volume).is_some());
        assert!(next.take_early_check());
        assert!(!next.take_early_check());
    }
}
