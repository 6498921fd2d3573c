//! Turns the problems of an object into warning events, without repeating them at each check.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;

use super::problems::Problem;
use crate::reconcile::change::Pass;
use crate::reconcile::{EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// How long the Services and Secrets of a new object may be missing: a manifest can list them later.
const CREATION_GRACE: SignedDuration = SignedDuration::from_secs(3);
/// The interval at which a lasting problem is reported again. Events expire after an hour.
const REPEAT_AFTER: Duration = Duration::from_secs(40 * 60);
/// Maximum number of warning events that one check of an object records.
const EVENTS_MAX: usize = 20;

pub(super) struct Reports {
    clock: SharedClock,
    hasher: RandomState,
    /// For each object with problems: their hashes, and when each was last reported.
    reported: Mutex<HashMap<ObjectKey, HashMap<u64, Duration>>>,
}

impl Reports {
    pub(super) fn new(clock: SharedClock) -> Self {
        Self { clock, hasher: RandomState::new(), reported: Mutex::default() }
    }

    /// Returns how much is left of an object's [`CREATION_GRACE`].
    pub(super) fn remaining_grace(&self, metadata: &ObjectMeta) -> Option<Duration> {
        let age = self.clock.now().duration_since(metadata.creation_timestamp.as_ref()?.0);
        Duration::try_from(CREATION_GRACE - age).ok().filter(|left| !left.is_zero())
    }

    /// Records an event for each problem that was not reported recently.
    pub(super) fn report(&self, object: &impl Object, problems: BTreeSet<Problem>, pass: &Pass) {
        let now = self.clock.monotonic();
        let mut reported = self.reported.lock();
        let old = reported.remove(&object.key()).unwrap_or_default();

        let mut new = HashMap::new();
        for problem in problems.into_iter().take(EVENTS_MAX) {
            let hash = self.hasher.hash_one((object.uid(), &problem));
            let recent = old.get(&hash).filter(|at| now.saturating_sub(**at) < REPEAT_AFTER);
            if recent.is_none() {
                pass.event(object, EventType::Warning, problem.reason, problem.message);
            }
            new.insert(hash, recent.copied().unwrap_or(now));
        }

        if !new.is_empty() {
            reported.insert(object.key(), new);
        }
    }

    pub(super) fn forget(&self, key: &ObjectKey) {
        self.reported.lock().remove(key);
    }
}
