//! Tracks which volumes have a sound backup while the repository is damaged.
//!
//! A new backup refers to the data that the repository already has, and so inherits its damage. Once a
//! verification has found damage, no volume counts as backed up until a new backup of it has been read back.
//! A new leader begins without any such proof.

use std::collections::HashSet;

use parking_lot::Mutex;

use crate::volume_worker::job::Origin;

/// Identifies one verification that found damage. A backup that began before it proves nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Discovery(u64);

#[derive(Default)]
pub(super) struct Damage(Mutex<Known>);

#[derive(Default)]
struct Known {
    is_damaged: bool,
    latest: Discovery,
    /// The handles of the volumes whose backups have been read back since the latest discovery.
    proven: HashSet<String>,
}

impl Damage {
    pub fn discover(&self) {
        let mut known = self.0.lock();
        *known = Known {
            is_damaged: true,
            latest: Discovery(known.latest.0 + 1),
            proven: HashSet::new(),
        };
    }

    pub fn clear(&self) {
        self.0.lock().is_damaged = false;
    }

    /// Returns the discovery that puts a volume's backups in doubt, if there is one.
    pub fn doubt_about(&self, volume: &Origin) -> Option<Discovery> {
        let known = self.0.lock();
        (known.is_damaged && !known.proven.contains(&volume.handle)).then_some(known.latest)
    }

    /// Notes that backups of these volumes, which began after `discovery`, have been read back.
    pub fn prove(&self, volumes: &[Origin], discovery: Discovery) {
        let mut known = self.0.lock();
        if known.latest == discovery {
            known.proven.extend(volumes.iter().map(|volume| volume.handle.clone()));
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
}
