//! Selects the Jobs to preempt for a waiting Job.
//!
//! A Job that its queue's guarantee covers is never a victim, and may preempt any Job that borrows. Any
//! other Job preempts only if the victim's queue has a larger share than the Job's queue will have, and
//! keeps at least as much. The victim therefore cannot preempt it in turn.

use super::room::{self, Vector, When, add};
use super::{Gang, Planner};

/// A queue, and an index of its admitted Jobs.
type Victim = (usize, usize);

impl Planner {
    /// Preempts Jobs if that makes room for `gang`. Returns whether it fits once stopping pods are gone.
    pub(super) fn reclaim(&mut self, queue: usize, gang: Gang, is_guaranteed: bool) -> bool {
        let shape = &self.snapshot.shapes[gang.shape];
        let mut slots = room::count_slots(&self.snapshot.nodes, shape, When::Soon, gang.pods);
        if slots >= gang.pods {
            return true;
        }
        let mut usage: Vector = self.demand(gang);
        add(&mut usage, &self.progress[queue].usage, 1);
        let floor = (!is_guaranteed).then(|| self.share(queue, &usage));
        let mut untried: Vec<usize> = self.progress.iter().map(|it| it.borrowers.len()).collect();
        untried[queue] = 0;
        let mut victims = Vec::new();
        while slots < gang.pods
            && let Some(victim) = self.next_victim(&mut untried, floor, gang)
        {
            slots += self.release(victim, 1, gang);
            victims.push(victim);
        }
        let fits = slots >= gang.pods;
        // Spare the Jobs whose room is not needed, the oldest first.
        for victim in victims.into_iter().rev() {
            slots += self.release(victim, -1, gang);
            if fits && slots < gang.pods {
                slots += self.release(victim, 1, gang);
                self.preempt(victim, gang);
            }
        }
        fits
    }

    /// Returns the most recently admitted Job that may be preempted, of the queue with the largest share.
    fn next_victim(&self, untried: &mut [usize], floor: Option<f64>, gang: Gang) -> Option<Victim> {
        let nodes = &self.snapshot.shapes[gang.shape].nodes;
        loop {
            let queues = (0..untried.len()).filter(|queue| untried[*queue] > 0);
            let shares =
                queues.map(|queue| (queue, self.share(queue, &self.progress[queue].usage)));
            let (queue, share) = shares.max_by(|a, b| a.1.total_cmp(&b.1))?;
            if floor.is_some_and(|floor| share <= floor) {
                return None;
            }
            while untried[queue] > 0 {
                untried[queue] -= 1;
                let index = self.progress[queue].borrowers[untried[queue]];
                let admitted = &self.snapshot.queues[queue].admitted[index];
                let mut left = self.progress[queue].usage.clone();
                add(&mut left, &self.demand(admitted.gang), -1);
                if floor.is_none_or(|floor| self.share(queue, &left) >= floor)
                    && admitted.placed.iter().any(|(node, _)| nodes.binary_search(node).is_ok())
                {
                    return Some((queue, index));
                }
            }
        }
    }

    /// Counts a victim's pods as stopping, or undoes that if `sign` is -1. Returns how many more pods of
    /// `gang` then fit.
    fn release(&mut self, (queue, index): Victim, sign: i64, gang: Gang) -> i64 {
        let admitted = &self.snapshot.queues[queue].admitted[index];
        let requests = &self.snapshot.shapes[admitted.gang.shape].requests;
        let shape = &self.snapshot.shapes[gang.shape];
        add(&mut self.progress[queue].usage, requests, -sign * admitted.gang.pods);
        let mut gained = 0;
        for (node, pods) in &admitted.placed {
            let room = &mut self.snapshot.nodes[*node];
            let before = room.slots(When::Soon, &shape.requests);
            add(&mut room.releasing, requests, sign * pods);
            if shape.nodes.binary_search(node).is_ok() {
                gained += room.slots(When::Soon, &shape.requests) - before;
            }
        }
        gained
    }

    fn preempt(&mut self, (queue, index): Victim, gang: Gang) {
        let victim = &mut self.snapshot.queues[queue].admitted[index].gang;
        victim.pods = 0;
        self.plan.preempt.push((victim.job, gang.job));
        self.progress[queue].borrowers.retain(|other| *other != index);
        self.progress[queue].was_preempted = true;
    }
}
