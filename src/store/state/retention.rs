//! The history retention policy: the leader compacts history that exceeds an age or a size.
//!
//! The state machine reads no clock, so the leader decides and compactions go through the log. Age is
//! measured by sampling revisions on the monotonic clock, so a wall clock jump cannot compact history
//! early. After a restart, history is retained a little longer than configured.

use std::collections::VecDeque;
use std::time::Duration;

use super::machine::{KeyspaceState, State};
use crate::store::txn::Keyspace;

/// How many times per retention period the current revisions are sampled. This sets the granularity of
/// compaction by age.
const SAMPLES: u32 = 30;
/// For this many sampling steps, a compaction by age waits to share the log entry and the fsync of a write.
/// By default that is longer than the time between two heartbeats of a node.
const WAITING_STEPS: u32 = 2;
/// The maximum number of bytes by which a size-based compaction goes below the history limit. It is small
/// because writes wait while the memory is freed.
const STEP_BYTES_MAX: usize = 512 * 1024;
/// The number of events that one compaction by age removes, for the same reason. The next write or Raft
/// tick continues it.
const STEP_EVENTS_MAX: usize = 1000;
/// Above this many keys, the history limit of the Kubernetes keyspace grows in proportion to them. A larger
/// cluster writes more, and its clients must still be able to resume their watches after a restart.
const GROWTH_KEYS: usize = 32 * 1024;
/// The largest multiple of the configured history limit.
const GROWTH_MAX: usize = 4;

/// Decides how far to compact each keyspace.
pub(crate) struct Retention {
    age_max: Duration,
    bytes_max: usize,
    /// Samples of each keyspace's revision, with the monotonic time at which they were taken.
    samples: VecDeque<(Duration, [u64; 3])>,
    /// The revisions for which a compaction has already been proposed.
    proposed: [u64; 3],
    /// Per keyspace, the newest revision that is older than `age_max`.
    aged: [u64; 3],
    /// The same for revisions that have also waited for [`WAITING_STEPS`].
    overdue: [u64; 3],
}

impl Retention {
    pub(crate) fn new(age_max: Duration, bytes_max: usize) -> Self {
        let proposed = [0; 3];
        let aged = [0; 3];
        Self { age_max, bytes_max, samples: VecDeque::new(), proposed, aged, overdue: aged }
    }

    /// Records the current revisions at the monotonic time `now`.
    pub(crate) fn record_revision_sample(&mut self, now: Duration, state: &State) {
        let step = self.age_max / SAMPLES;
        if self.samples.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= step) {
            self.samples.push_back((now, state.spaces.each_ref().map(|space| space.revision)));
        }

        let aged =
            self.samples.iter().take_while(|(at, _)| now.saturating_sub(*at) >= self.age_max);
        if let Some((_, revisions)) = aged.last() {
            self.aged = *revisions;
        }

        while let Some((at, revisions)) = self.samples.front()
            && now.saturating_sub(*at) >= self.age_max.saturating_add(WAITING_STEPS * step)
        {
            self.overdue = *revisions;
            self.samples.pop_front();
        }
    }

    /// Returns whether a compaction must be proposed even if there is no write to carry it.
    pub(crate) fn is_compaction_overdue(&self, state: &State) -> bool {
        let mut keyspaces = Keyspace::ALL.into_iter();
        keyspaces.any(|keyspace| self.compaction_target(state, keyspace, self.overdue).is_some())
    }

    /// Forgets the proposed compactions, which may have been lost with leadership.
    pub(crate) fn clear_proposed_compactions(&mut self) {
        self.proposed = [0; 3];
    }

    /// Returns the compactions to propose now. Each is returned only once.
    pub(crate) fn take_due_compactions(&mut self, state: &State) -> Vec<(Keyspace, u64)> {
        let mut due = Vec::new();
        for keyspace in Keyspace::ALL {
            if let Some(revision) = self.compaction_target(state, keyspace, self.aged) {
                self.proposed[keyspace.index()] = revision;
                due.push((keyspace, revision));
            }
        }
        due
    }

    /// Returns the maximum bytes of history for a keyspace with this many keys.
    fn limit(&self, keyspace: Keyspace, keys: usize) -> usize {
        if keyspace != Keyspace::Kubernetes || keys <= GROWTH_KEYS {
            return self.bytes_max;
        }
        self.bytes_max.saturating_mul(keys.min(GROWTH_MAX * GROWTH_KEYS)) / GROWTH_KEYS
    }

    fn compaction_target(&self, state: &State, keyspace: Keyspace, aged: [u64; 3]) -> Option<u64> {
        let space = state.keyspace_state(keyspace);
        let compacted_to = space.compacted.max(self.proposed[keyspace.index()]);

        // etcd clients read at the last revision they saw and then watch from it. In the etcd keyspace,
        // compaction therefore stops one revision short, and always keeps the latest event.
        let retained = u64::from(keyspace == Keyspace::Etcd);
        let last = space.revision.saturating_sub(retained);
        let mut revision = aged[keyspace.index()].saturating_sub(retained);
        if revision > compacted_to
            && let Some(((step_end, _), _)) =
                space.history.range((compacted_to + 1, 0)..).nth(STEP_EVENTS_MAX - 1)
        {
            revision = revision.min(*step_end);
        }

        // Compact by size only if no proposed compaction is in flight, because `history_bytes` still
        // includes what that one will free.
        let limit = self.limit(keyspace, space.map.len());
        if space.history_bytes > limit && compacted_to == space.compacted && compacted_to < last {
            let bytes = limit - (limit / 4).min(STEP_BYTES_MAX);
            revision = revision.max(compaction_for_size(space, bytes).min(last));
        }

        (revision > compacted_to).then_some(revision)
    }
}

/// Returns the revision to compact to so that the event history uses at most `bytes` of memory.
fn compaction_for_size(space: &KeyspaceState, bytes: usize) -> u64 {
    let mut excess = space.history_bytes.saturating_sub(bytes);
    let mut until = space.compacted;
    for ((revision, _), event) in space.history.iter() {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(event.estimated_size());
        until = *revision;
    }
    until
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::encoding::command::Command;
    use crate::store::state::machine::{AppliedEffects, apply};
    use crate::store::txn::{Op, Txn};

    const AGE: Duration = Duration::from_secs(300);

    /// Applies the compactions, then `writes` puts to each keyspace.
    fn run(state: &mut State, compact: Vec<(Keyspace, u64)>, writes: usize) {
        let write = |keyspace| Txn::new(keyspace).then(Op::put("k", "v"));
        let txns = Keyspace::ALL.repeat(writes).into_iter().map(write).collect();
        let position = (state.index + 1, 1);
        apply(state, position, Some(Command { compact, txns }), &mut AppliedEffects::default());
    }

    #[test]
    fn history_limit_grows_with_a_large_cluster_only() {
        let retention = Retention::new(AGE, 32 << 20);
        let mib = |keyspace, keys| retention.limit(keyspace, keys) >> 20;
        let limits = [0, 30_000, 100_000, 5_000_000].map(|keys| mib(Keyspace::Kubernetes, keys));
        assert_eq!(limits, [32, 32, 97, 128]);
        assert_eq!(mib(Keyspace::Etcd, 5_000_000), 32);
    }

    #[test]
    fn heartbeats_carry_all_compactions_of_a_cluster_at_rest() {
        let mut retention = Retention::new(AGE, usize::MAX);
        let mut state = State::default();
        for second in 0..3600 {
            retention.record_revision_sample(Duration::from_secs(second), &state);
            assert!(!retention.is_compaction_overdue(&state), "an extra commit at {second} s");

            if second % 10 == 9 {
                let due = retention.take_due_compactions(&state);
                run(&mut state, due, 1);
            }
        }
        assert_eq!(state.keyspace_state(Keyspace::Kubernetes).history.len(), 31);

        // Without heartbeats, history still expires.
        retention.record_revision_sample(Duration::from_secs(3620), &state);
        assert!(retention.is_compaction_overdue(&state));
    }

    #[test]
    fn a_burst_of_old_events_is_compacted_in_steps() {
        let (mut retention, mut state) = (Retention::new(AGE, usize::MAX), State::default());
        run(&mut state, Vec::new(), 2500);
        retention.record_revision_sample(Duration::ZERO, &state);
        retention.record_revision_sample(AGE, &state);
        let steps = std::iter::from_fn(|| retention.take_due_compactions(&state).first().copied());
        assert_eq!(steps.map(|(_, revision)| revision).collect::<Vec<_>>(), [1001, 2001, 2501]);
    }

    #[test]
    fn compaction_retains_only_the_latest_etcd_event() {
        let mut aged = Retention::new(AGE, usize::MAX);
        let mut by_size = Retention::new(AGE, 0);
        let mut state = State::default();
        run(&mut state, Vec::new(), 3);
        aged.record_revision_sample(Duration::ZERO, &state);
        aged.record_revision_sample(AGE, &state);
        let due = [(Keyspace::Kubernetes, 4), (Keyspace::Etcd, 3), (Keyspace::Internal, 4)];
        assert_eq!(aged.take_due_compactions(&state), due);
        assert_eq!(by_size.take_due_compactions(&state), due);
        run(&mut state, due.to_vec(), 0);
        assert!(
            aged.take_due_compactions(&state).is_empty()
                && by_size.take_due_compactions(&state).is_empty(),
            "a compaction is proposed only once"
        );
        run(&mut state, Vec::new(), 1);
        assert!(
            aged.take_due_compactions(&state).is_empty(),
            "the previous latest event is retained for the full period"
        );
        assert_eq!(
            by_size.take_due_compactions(&state)[1],
            (Keyspace::Etcd, 4),
            "the size limit applies immediately"
        );
    }
}
