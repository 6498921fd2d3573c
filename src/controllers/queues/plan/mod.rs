//! Decides which Jobs to admit and which to preempt, by dominant resource fairness (Ghodsi et al., 2011).
//!
//! A queue's share is its largest fraction of any resource, divided by its weight. The next Job is the
//! oldest of the queue with the lowest share, except that Jobs within their queue's guarantee go first. A
//! Job gets room on nodes for all of its pods or for none. If it does not fit, it reserves room, which
//! Jobs after it cannot take, so it does not starve.

mod reclaim;
pub(super) mod room;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use room::{NodeRoom, Placement, Rooms, Shape, Vector, When, add};

use crate::stdx::sort::StableSort;

/// The most Jobs that one pass admits or preempts for.
pub(super) const ADMISSIONS_MAX: usize = 1024;

/// The pods of a Job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gang {
    /// Identifies the Job. An older Job has a lower number.
    pub(super) job: usize,
    /// An index of [`Snapshot::shapes`].
    pub(super) shape: usize,
    pub(super) pods: i64,
}

/// The place of a queue's next Job in the order of admission. The lowest turn goes first, and the fields are
/// compared in the order in which they are declared.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    /// Whether the Job would exceed its queue's guarantee.
    borrows: bool,
    /// False for a Job for which other Jobs were already preempted, so that it gets the freed room.
    was_not_reclaiming: bool,
    /// The bits of the queue's share. A share is never negative, so its bits sort like the share.
    share_bits: u64,
    /// The Job's number, which is lower for an older Job.
    job: usize,
    queue: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Admitted {
    pub(super) gang: Gang,
    pub(super) placed: Placement,
    /// The number of pods that have no node yet.
    pub(super) unplaced: i64,
    /// Whether it was admitted so recently that the scheduler is probably about to bind its pods.
    pub(super) is_recent: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) gang: Gang,
    /// Whether pods of an earlier admission still exist.
    pub(super) is_stopping: bool,
    /// Whether it last waited for [`Wait::Reclaiming`].
    pub(super) was_reclaiming: bool,
}

/// Amounts of some of the resources.
pub(super) type Bounds = Vec<(usize, i64)>;

#[derive(Clone, Debug, Default)]
pub(super) struct QueueState {
    pub(super) weight: u32,
    pub(super) guarantee: Bounds,
    pub(super) limit: Bounds,
    /// In the order of admission.
    pub(super) admitted: Vec<Admitted>,
    /// Oldest first.
    pub(super) waiting: Vec<Waiting>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot {
    /// The whole of which shares are fractions. A resource with zero counts for no share.
    pub(super) capacity: Vector,
    pub(super) nodes: Vec<NodeRoom>,
    pub(super) shapes: Vec<Shape>,
    pub(super) queues: Vec<QueueState>,
}

/// Why a Job waits. A number is that of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    Capacity,
    /// It fits once pods that are stopping are gone.
    Reclaiming,
    AtLimit(usize),
    Stopping,
    // Later Jobs of the queue pass a Job that waits for one of the following reasons.
    ExceedsLimit(usize),
    DoesNotFit,
    GuaranteedToOthers(usize),
}

/// What a queue has once the plan is applied.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    pub(super) total: Vector,
    /// The part of the Jobs that the guarantee does not cover.
    pub(super) borrowed: Vector,
    /// The dominant resource and the unweighted share of it.
    pub(super) dominant: Option<(usize, f64)>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Each Job, with the nodes that its pods must avoid because room is reserved on them.
    pub(super) admit: Vec<(usize, Vec<usize>)>,
    /// Each victim, with the Job for which it is preempted.
    pub(super) preempt: Vec<(usize, usize)>,
    /// The waiting Jobs that were considered. The others are behind one of them.
    pub(super) waits: Vec<(usize, Wait)>,
    /// Admitted Jobs whose pods without a node do not fit.
    pub(super) unplaceable: Vec<usize>,
    pub(super) usage: Vec<Usage>,
    /// Whether the pass ended at [`ADMISSIONS_MAX`].
    pub(super) is_truncated: bool,
    /// Whether the pass ended because the pods of recent admissions must get their nodes first.
    pub(super) is_paused: bool,
}

#[derive(Default)]
struct Progress {
    /// Includes the Jobs that wait only for stopping pods.
    usage: Vector,
    /// The index of the next waiting Job.
    next: usize,
    /// Indexes of the admitted Jobs that may be preempted, oldest first.
    borrowers: Vec<usize>,
    /// The part of the guarantee that the queue uses or has Jobs for.
    claim: Vector,
    /// Whether an earlier Job waits for stopping pods, so that later ones must not start.
    is_reclaiming: bool,
    /// Whether it has lost a Job in this pass, which is now its first.
    was_preempted: bool,
}

struct Planner {
    capacity: Vector,
    queues: Vec<QueueState>,
    rooms: Rooms,
    progress: Vec<Progress>,
    /// The sums over all queues of `claim`, and over all nodes of `available`.
    claims: Vector,
    available: Vector,
    /// The work that counts towards [`ADMISSIONS_MAX`].
    steps: usize,
    /// How many Jobs were tried as victims in searches that failed.
    tried_in_vain: usize,
    plan: Plan,
}

pub(super) fn plan(snapshot: Snapshot) -> Plan {
    let Snapshot { capacity, nodes, shapes, mut queues } = snapshot;
    // A Job that has preempted keeps its turn. Otherwise its victim could take the room back.
    for queue in &mut queues {
        queue.waiting.sort_stable_by_key(|waiting| !waiting.was_reclaiming);
    }

    let mut available = vec![0; capacity.len()];
    for node in &nodes {
        for (sum, amount) in available.iter_mut().zip(&node.available) {
            *sum = i64::saturating_add(*sum, (*amount).max(0));
        }
    }

    let mut planner = Planner {
        rooms: Rooms::new(nodes, shapes, capacity.len()),
        progress: Vec::new(),
        claims: vec![0; capacity.len()],
        capacity,
        queues,
        available,
        steps: 0,
        tried_in_vain: 0,
        plan: Plan::default(),
    };
    planner.count_usage();
    planner.place_admitted();

    let queues = 0..planner.queues.len();
    let mut turns: BinaryHeap<_> = queues.clone().filter_map(|at| planner.turn_of(at)).collect();
    while !planner.plan.is_paused
        && let Some(Reverse(Turn { queue, .. })) = turns.pop()
    {
        if planner.steps >= ADMISSIONS_MAX {
            planner.plan.is_truncated = true;
            break;
        }
        if planner.consider_next(queue) {
            planner.progress[queue].next += 1;
            turns.extend(planner.turn_of(queue));
        }
    }

    planner.plan.usage = queues.map(|queue| planner.usage_of(queue).0).collect();
    planner.plan
}

/// Returns a resource of which `usage` and `demand` together exceed the bounds.
fn exceeded(bounds: &Bounds, usage: &[i64], demand: &[i64]) -> Option<usize> {
    let exceeds = |(at, bound): &&(usize, i64)| {
        demand[*at] > 0 && usage[*at].saturating_add(demand[*at]) > *bound
    };
    bounds.iter().find(exceeds).map(|(at, _)| *at)
}

/// A guarantee covers a Job that requests one of its resources, and exceeds none of them.
fn covers(guarantee: &Bounds, usage: &[i64], demand: &[i64]) -> bool {
    guarantee.iter().any(|(at, _)| demand[*at] > 0) && exceeded(guarantee, usage, demand).is_none()
}

impl Planner {
    fn zero(&self) -> Vector {
        vec![0; self.capacity.len()]
    }

    fn demand(&self, gang: Gang) -> Vector {
        let requests = &self.rooms.shapes[gang.shape].requests;
        requests.iter().map(|amount| amount.saturating_mul(gang.pods)).collect()
    }

    fn dominant(&self, usage: &[i64], weight: u32) -> Option<(usize, f64)> {
        let pairs = usage.iter().zip(&self.capacity).enumerate();
        let used = pairs.filter(|(_, (used, capacity))| **used > 0 && **capacity > 0);
        // A single division makes equal fractions compare equal.
        used.map(|(at, (used, all))| (at, *used as f64 / (*all as f64 * f64::from(weight.max(1)))))
            .max_by(|a, b| a.1.total_cmp(&b.1))
    }

    fn share(&self, queue: usize, usage: &[i64]) -> f64 {
        self.dominant(usage, self.queues[queue].weight).map_or(0.0, |(_, share)| share)
    }

    /// Also returns the indexes of the admitted Jobs that borrow. The guarantee covers the oldest.
    fn usage_of(&self, queue: usize) -> (Usage, Vec<usize>) {
        let state = &self.queues[queue];
        let mut total = self.zero();
        let mut borrowed = self.zero();
        let mut borrowers = Vec::new();
        for (index, admitted) in state.admitted.iter().enumerate() {
            let demand = self.demand(admitted.gang);
            if covers(&state.guarantee, &total, &demand) {
                add(&mut total, &demand, 1);
            } else {
                add(&mut borrowed, &demand, 1);
                borrowers.push(index);
            }
        }

        add(&mut total, &borrowed, 1);
        (Usage { dominant: self.dominant(&total, 1), total, borrowed }, borrowers)
    }

    fn count_usage(&mut self) {
        for queue in 0..self.queues.len() {
            let (Usage { total, borrowed, .. }, borrowers) = self.usage_of(queue);

            let mut wanted = total.clone();
            for index in 0..self.queues[queue].waiting.len() {
                let gang = self.queues[queue].waiting[index].gang;
                let demand = self.demand(gang);
                if self.obstacle(queue, gang, &demand).is_some() {
                    continue;
                }
                let QueueState { guarantee, limit, .. } = &self.queues[queue];
                if !covers(guarantee, &wanted, &demand)
                    || exceeded(limit, &wanted, &demand).is_some()
                {
                    break;
                }
                add(&mut wanted, &demand, 1);
            }

            let mut claim = self.zero();
            for (at, _) in &self.queues[queue].guarantee {
                claim[*at] = wanted[*at].saturating_sub(borrowed[*at]);
            }
            add(&mut self.claims, &claim, 1);
            self.progress.push(Progress { usage: total, borrowers, claim, ..Progress::default() });
        }
    }

    /// Takes room for the pods of admitted Jobs that the scheduler has not bound yet.
    fn place_admitted(&mut self) {
        let mut pending = Vec::new();
        for (queue, state) in self.queues.iter().enumerate() {
            let unplaced = state.admitted.iter().enumerate().filter(|(_, it)| it.unplaced > 0);
            pending.extend(unplaced.map(|(index, it)| (it.gang.job, queue, index)));
        }
        pending.sort_unstable();

        for (job, queue, index) in pending {
            let admitted = &mut self.queues[queue].admitted[index];
            let rest = Gang { pods: admitted.unplaced, ..admitted.gang };
            if let Some(placed) = self.rooms.find(rest, When::Now, &[]) {
                self.rooms.take(rest, &placed);
                admitted.placed.extend(placed);
                if admitted.is_recent {
                    self.rooms.start(rest, &[]);
                }
                continue;
            }

            self.plan.unplaceable.push(job);
            if !self.rooms.fits(rest, When::Ever) {
                continue;
            }

            // A guarantee also holds for the pods that replace those of a lost node.
            let borrows = self.progress[queue].borrowers.binary_search(&index).is_ok();
            if !borrows && self.steps < ADMISSIONS_MAX {
                self.reclaim(queue, rest, true);
            }
            self.rooms.reserve(rest);
        }
    }

    /// Returns why a Job cannot run whatever room becomes free.
    fn obstacle(&mut self, queue: usize, gang: Gang, demand: &[i64]) -> Option<Wait> {
        match exceeded(&self.queues[queue].limit, &self.zero(), demand) {
            Some(resource) => Some(Wait::ExceedsLimit(resource)),
            None => (!self.rooms.fits(gang, When::Ever)).then_some(Wait::DoesNotFit),
        }
    }

    /// Skips the queue's Jobs that cannot run, and returns the next Job's place in the order of admission.
    fn turn_of(&mut self, queue: usize) -> Option<Reverse<Turn>> {
        loop {
            let Waiting { gang, was_reclaiming, .. } =
                *self.queues[queue].waiting.get(self.progress[queue].next)?;
            let demand = self.demand(gang);
            let usage = &self.progress[queue].usage;
            let borrows = !covers(&self.queues[queue].guarantee, usage, &demand);
            // A reservation for such a Job would keep room idle for as long as the others have work.
            let claimed = self.claimed_by_others(queue, &demand).filter(|_| borrows);

            let wait =
                self.obstacle(queue, gang, &demand).or(claimed.map(Wait::GuaranteedToOthers));
            let Some(wait) = wait else {
                let share = self.share(queue, &self.progress[queue].usage);
                return Some(Reverse(Turn {
                    borrows,
                    was_not_reclaiming: !was_reclaiming,
                    share_bits: share.to_bits(),
                    job: gang.job,
                    queue,
                }));
            };
            self.plan.waits.push((gang.job, wait));
            self.progress[queue].next += 1;
        }
    }

    /// Decides about the queue's next Job. Returns whether the Job after it may be considered.
    fn consider_next(&mut self, queue: usize) -> bool {
        let waiting = self.queues[queue].waiting[self.progress[queue].next];
        let Err(wait) = self.try_to_admit(queue, waiting) else { return !self.plan.is_paused };
        self.plan.waits.push((waiting.gang.job, wait));

        let state = &self.queues[queue];
        let progress = &self.progress[queue];
        let next = state.waiting.get(progress.next + 1).filter(|_| wait == Wait::Reclaiming);
        // The first Job may be placed in the room reclaimed for the second, which then preempts again.
        // A guarantee is worth that risk: otherwise each of its Jobs would wait for a grace period.
        let requests = |it: &Waiting| &self.rooms.shapes[it.gang.shape].requests;
        next.is_some_and(|next| {
            requests(next) == requests(&waiting)
                || covers(&state.guarantee, &progress.usage, &self.demand(next.gang))
        })
    }

    /// Returns `Ok` if the Job is admitted, or if it has room but the pass is paused.
    fn try_to_admit(&mut self, queue: usize, waiting: Waiting) -> Result<(), Wait> {
        let gang = waiting.gang;
        let demand = self.demand(waiting.gang);
        let state = &self.queues[queue];
        let progress = &self.progress[queue];

        if waiting.is_stopping {
            return Err(Wait::Stopping);
        }
        if progress.was_preempted {
            return Err(Wait::Capacity);
        }
        if let Some(resource) = exceeded(&state.limit, &progress.usage, &demand) {
            return Err(Wait::AtLimit(resource));
        }

        let is_guaranteed = covers(&state.guarantee, &progress.usage, &demand);
        let fits = !progress.is_reclaiming && self.rooms.fits(gang, When::Now);
        if fits
            && let Some(avoided) = self.rooms.nodes_to_avoid(gang)
            && let Some(placed) = self.rooms.find(gang, When::Now, &avoided)
        {
            self.rooms.start(gang, &avoided);
            if !self.rooms.can_start_together() {
                self.plan.is_paused = true;
                return Ok(());
            }

            self.rooms.take(gang, &placed);
            self.queues[queue].admitted.push(Admitted {
                gang,
                placed,
                unplaced: 0,
                is_recent: true,
            });
            add(&mut self.progress[queue].usage, &demand, 1);
            self.plan.admit.push((gang.job, avoided));
            self.steps += 1;
            return Ok(());
        }

        // If only a reservation keeps it from starting, there is nothing to reclaim.
        let fits_soon = !fits && self.reclaim(queue, gang, is_guaranteed);
        self.rooms.reserve(gang);
        if !fits_soon {
            return Err(Wait::Capacity);
        }

        add(&mut self.progress[queue].usage, &demand, 1);
        self.progress[queue].is_reclaiming = true;
        Err(Wait::Reclaiming)
    }

    /// Returns a resource of which the other queues' guarantees leave less than `demand`.
    fn claimed_by_others(&self, queue: usize, demand: &[i64]) -> Option<usize> {
        (0..demand.len()).find(|at| {
            let others = self.claims[*at].saturating_sub(self.progress[queue].claim[*at]);
            others > 0
                && demand[*at] > 0
                && demand[*at].saturating_add(others) > self.available[*at]
        })
    }
}
