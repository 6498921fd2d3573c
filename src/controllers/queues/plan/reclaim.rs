//! Selects the Jobs to preempt for a waiting Job.
//!
//! A Job that its queue's guarantee covers is never a victim, and may preempt any Job that borrows. Any
//! other Job preempts only if the victim's queue has a larger share than the Job's queue will have, and
//! keeps at least as much. The victim therefore cannot preempt it in turn.

use std::collections::BinaryHeap;

use super::room::{When, add};
use super::{Gang, Planner};

/// Trying so many victims is as much work as one admission.
const VICTIMS_PER_STEP: usize = 256;
/// After trying so many victims without success, a pass no longer tries [`Candidates::Each`].
const TRIED_IN_VAIN_MAX: usize = 65_536;

/// A queue, and an index of its admitted Jobs.
type Victim = (usize, usize);

/// Which Jobs may be tried as victims, given the share that their queue must keep.
#[derive(Clone, Copy)]
enum Candidates {
    All,
    /// The queue keeps the share if it loses all that are tried.
    Together(f64),
    /// The queue keeps the share if it loses any one. For a large pod, most of those tried are on other
    /// nodes and are spared.
    Each(f64),
}

impl Planner {
    /// Preempts Jobs if that makes room for `gang`. Returns whether it fits once stopping pods are gone.
    pub(super) fn reclaim(&mut self, queue: usize, gang: Gang, is_guaranteed: bool) -> bool {
        let slots = self.rooms.count(gang, When::Soon);
        if slots == gang.pods {
            return true;
        }
        if is_guaranteed {
            return self.preempt_among(Candidates::All, queue, gang, slots);
        }

        let mut usage = self.demand(gang);
        add(&mut usage, &self.progress[queue].usage, 1);
        let floor = self.share(queue, &usage);
        self.preempt_among(Candidates::Together(floor), queue, gang, slots)
            || (self.tried_in_vain < TRIED_IN_VAIN_MAX
                && self.preempt_among(Candidates::Each(floor), queue, gang, slots))
    }

    /// Preempts Jobs so that `gang` fits, or else none. `slots` of its pods fit already.
    fn preempt_among(
        &mut self,
        candidates: Candidates,
        queue: usize,
        gang: Gang,
        mut slots: i64,
    ) -> bool {
        let floor = match candidates {
            Candidates::All => f64::NEG_INFINITY,
            Candidates::Together(floor) | Candidates::Each(floor) => floor,
        };

        // The queue with the largest share is first, with the number of its Jobs that are not tried yet.
        let mut lenders = BinaryHeap::new();
        for (lender, progress) in self.progress.iter().enumerate() {
            let share = self.share(lender, &progress.usage);
            if lender != queue && share > floor {
                let untried = progress.borrowers.len();
                lenders.push((share.to_bits(), lender, untried, progress.usage.clone()));
            }
        }

        let mut tried = Vec::new();
        let mut work = 0;
        while slots < gang.pods
            && let Some((_, lender, untried, whole)) = lenders.pop()
        {
            let Some(untried) = untried.checked_sub(1) else { continue };
            let index = self.progress[lender].borrowers[untried];
            let admitted = &self.queues[lender].admitted[index];

            let mut left = match candidates {
                Candidates::Each(_) => whole.clone(),
                _ => self.progress[lender].usage.clone(),
            };
            add(&mut left, &self.rooms.shapes[admitted.gang.shape].requests, -admitted.gang.pods);
            if self.share(lender, &left) >= floor
                && admitted
                    .placed
                    .iter()
                    .any(|(node, _)| self.rooms.shapes[gang.shape].allows(*node))
            {
                slots += self.release((lender, index), 1, gang);
                tried.push((lender, index));
            }

            let share = self.share(lender, &self.progress[lender].usage);
            if share > floor || matches!(candidates, Candidates::Each(_)) {
                lenders.push((share.to_bits(), lender, untried, whole));
            }
            work += 1;
        }

        // Spare the Jobs whose room is not needed, the oldest first.
        let fits = slots >= gang.pods;
        let mut victims = Vec::new();
        for victim in tried.into_iter().rev() {
            slots += self.release(victim, -1, gang);
            if fits && slots < gang.pods {
                slots += self.release(victim, 1, gang);
                victims.push(victim);
            }
        }

        let keeps_floor =
            |(lender, _): &Victim| self.share(*lender, &self.progress[*lender].usage) >= floor;
        if !fits || !victims.iter().all(keeps_floor) {
            for victim in victims {
                self.release(victim, -1, gang);
            }
            self.tried_in_vain += work;
            return false;
        }

        victims.into_iter().for_each(|victim| self.preempt(victim, gang));
        self.steps += 1 + work / VICTIMS_PER_STEP;
        true
    }

    /// Takes a victim out of its queue's usage and off its nodes, or undoes that if `sign` is -1. Returns
    /// how many more pods of `gang` then fit.
    fn release(&mut self, (queue, index): Victim, sign: i64, gang: Gang) -> i64 {
        let victim = &self.queues[queue].admitted[index];
        let requests = &self.rooms.shapes[victim.gang.shape].requests;
        add(&mut self.progress[queue].usage, requests, -sign * victim.gang.pods);
        self.rooms.release(victim, sign, gang)
    }

    fn preempt(&mut self, (queue, index): Victim, gang: Gang) {
        let victim = &mut self.queues[queue].admitted[index];
        let progress = &mut self.progress[queue];
        victim.gang.pods = 0;
        victim.unplaced = 0;
        self.plan.preempt.push((victim.gang.job, gang.job));

        if let Ok(at) = progress.borrowers.binary_search(&index) {
            progress.borrowers.remove(at);
        }
        progress.was_preempted = true;
    }
}
