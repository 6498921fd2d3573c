//! What history the leader lets go of: older than an age, or more than so many bytes.
//!
//! Why the leader decides and the log carries it: apply reads no clock. Why monotonic samples
//! instead of a time in each event: a wall clock that jumps an hour must not drop an hour of
//! history. After a restart history is kept a little longer than asked for.

use std::collections::VecDeque;
use std::time::Duration;

use super::machine::{Space, State};
use crate::store::txn::Keyspace;

/// Samples over the whole age: history is let go in steps of a thirtieth of it.
const SAMPLES: u32 = 30;
/// How far below its bound a heavy history is cut at most: writes wait while that much is freed.
const STEP_BYTES_MAX: usize = 512 * 1024;

/// Decides what to drop.
pub(crate) struct Retention {
    age_max: Duration,
    bytes_max: usize,
    /// When (monotonic time), and each keyspace's revision then.
    samples: VecDeque<(Duration, [u64; 3])>,
    /// What has been proposed already.
    proposed: [u64; 3],
    /// What is old enough.
    aged: [u64; 3],
}

impl Retention {
    pub(crate) fn new(age_max: Duration, bytes_max: usize) -> Self {
        let (proposed, aged) = ([0; 3], [0; 3]);
        Self { age_max, bytes_max, samples: VecDeque::new(), proposed, aged }
    }

    /// Notes where the revisions stand `now`, a monotonic time.
    pub(crate) fn sample(&mut self, now: Duration, state: &State) {
        let step = self.age_max / SAMPLES;
        if self.samples.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= step) {
            self.samples.push_back((now, state.spaces.each_ref().map(|space| space.revision)));
        }
        while let Some((at, revisions)) = self.samples.front()
            && now.saturating_sub(*at) >= self.age_max
        {
            self.aged = *revisions;
            self.samples.pop_front();
        }
    }

    /// Whether [`Self::due`] would say anything.
    pub(crate) fn is_due(&self, state: &State) -> bool {
        Keyspace::ALL.into_iter().any(|keyspace| self.drop_to(state, keyspace).is_some())
    }

    /// Leadership is gone, and perhaps what was proposed with it.
    pub(crate) fn forget_proposed(&mut self) {
        self.proposed = [0; 3];
    }

    /// What to drop now; each only once.
    pub(crate) fn due(&mut self, state: &State) -> Vec<(Keyspace, u64)> {
        let mut due = Vec::new();
        for keyspace in Keyspace::ALL {
            if let Some(revision) = self.drop_to(state, keyspace) {
                self.proposed[keyspace.index()] = revision;
                due.push((keyspace, revision));
            }
        }
        due
    }

    fn drop_to(&self, state: &State, keyspace: Keyspace) -> Option<u64> {
        let space = state.space(keyspace);
        let gone = space.compacted.max(self.proposed[keyspace.index()]);
        // etcd's clients read at the revision that they saw last, and watch from it on: its change stays
        // until a later revision is as old, and that of the newest one for good.
        let kept = u64::from(keyspace == Keyspace::Etcd);
        let last = space.revision.saturating_sub(kept);
        let mut revision = self.aged[keyspace.index()].saturating_sub(kept);
        // A proposal under way will free bytes that are still counted here.
        if space.history_bytes > self.bytes_max && gone == space.compacted && gone < last {
            let bytes = self.bytes_max - (self.bytes_max / 4).min(STEP_BYTES_MAX);
            revision = revision.max(heavy_until(space, bytes).min(last));
        }
        (revision > gone).then_some(revision)
    }
}

/// The revision up to which history must go to weigh no more than `bytes`.
fn heavy_until(space: &Space, bytes: usize) -> u64 {
    let mut excess = space.history_bytes.saturating_sub(bytes);
    let mut until = space.compacted;
    for ((revision, _), event) in &space.history {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(event.weight());
        until = *revision;
    }
    until
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::encoding::command::Command;
    use crate::store::state::machine::{Applied, apply};
    use crate::store::txn::{Op, Txn};

    const AGE: Duration = Duration::from_secs(300);

    /// Lets history go, then writes so many times to each keyspace.
    fn run(state: &mut State, compact: Vec<(Keyspace, u64)>, writes: usize) {
        let write = |keyspace| Txn::new(keyspace).then(Op::put("k", "v"));
        let txns = Keyspace::ALL.repeat(writes).into_iter().map(write).collect();
        let position = (state.index + 1, 1);
        apply(state, position, Some(Command { compact, txns }), &mut Applied::default());
    }

    #[test]
    fn all_history_goes_but_the_last_that_etcds_clients_know() {
        let mut aged = Retention::new(AGE, usize::MAX);
        let mut heavy = Retention::new(AGE, 0);
        let mut state = State::default();
        run(&mut state, Vec::new(), 3);
        aged.sample(Duration::ZERO, &state);
        aged.sample(AGE, &state);
        let due = [(Keyspace::Kubernetes, 4), (Keyspace::Etcd, 3), (Keyspace::Internal, 4)];
        assert_eq!(aged.due(&state), due);
        assert_eq!(heavy.due(&state), due);
        run(&mut state, due.to_vec(), 0);
        assert!(!aged.is_due(&state) && !heavy.is_due(&state), "each only once");
        run(&mut state, Vec::new(), 1);
        assert!(!aged.is_due(&state), "what was the newest until now stays for its time");
        assert_eq!(heavy.due(&state)[1], (Keyspace::Etcd, 4), "a bound of bytes waits for nobody");
    }
}
