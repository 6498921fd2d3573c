//! The room on each node, and where the equal pods of a gang fit.
//!
//! Resources are numbered, and an amount of each is a [`Vector`].

use std::collections::BTreeSet;
use std::rc::Rc;

pub(crate) type Vector = Vec<i64>;

/// Adds `times` copies of `amounts` to `total`.
pub(crate) fn add(total: &mut [i64], amounts: &[i64], times: i64) {
    for (total, amount) in total.iter_mut().zip(amounts) {
        *total = total.saturating_add(amount.saturating_mul(times));
    }
}

/// What each pod of a gang requests, and the nodes on which it may run, in ascending order.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) requests: Vector,
    pub(crate) nodes: Rc<[usize]>,
}

impl Shape {
    pub(crate) fn without(&self, is_excluded: impl Fn(usize) -> bool) -> Self {
        let nodes = self.nodes.iter().copied().filter(|node| !is_excluded(*node)).collect();
        Self { requests: self.requests.clone(), nodes }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct NodeRoom {
    /// What no pod requests.
    pub(crate) free: Vector,
    /// What pods that are stopping request.
    pub(crate) releasing: Vector,
    /// What would be free without any queued Job.
    pub(crate) available: Vector,
    /// What this pass keeps for Jobs that wait.
    reserved: Vector,
    /// What this pass has subtracted from `free` for pods that the scheduler may put elsewhere.
    planned: Vector,
}

/// The moment for which room is counted. All but `Ever` leave out reservations.
#[derive(Clone, Copy)]
pub(super) enum When {
    Now,
    /// Once the stopping pods are gone.
    Soon,
    /// Once all admitted Jobs have finished.
    Drained,
    Ever,
}

impl NodeRoom {
    pub(crate) fn new(allocatable: Vector) -> Self {
        let zero = vec![0; allocatable.len()];
        let free = allocatable.clone();
        let (releasing, reserved) = (zero.clone(), zero.clone());
        Self { free, releasing, available: allocatable, reserved, planned: zero }
    }

    /// Whether the scheduler could put some of these pods, after the `unbound` ones, into reserved room.
    pub(super) fn is_endangered_by(&self, requests: &[i64], pods: i64, unbound: &[i64]) -> bool {
        let room = |at: usize| {
            self.free[at].saturating_add(self.planned[at]).saturating_add(self.releasing[at])
        };
        let requested = || (0..requests.len()).filter(|at| requests[*at] > 0);
        let pods = requested().map(|at| room(at) / requests[at]).fold(pods, i64::min);
        let left = |at: usize| (room(at) - pods * requests[at]).saturating_sub(unbound[at]);
        pods > 0 && requested().any(|at| self.reserved[at] > left(at).max(0))
    }

    /// How many pods with these requests fit.
    pub(super) fn slots(&self, when: When, requests: &[i64]) -> i64 {
        let room = |at: usize| match when {
            When::Now => self.free[at].saturating_sub(self.reserved[at]),
            When::Soon => {
                self.free[at].saturating_add(self.releasing[at]).saturating_sub(self.reserved[at])
            }
            When::Drained => self.available[at].saturating_sub(self.reserved[at]),
            When::Ever => self.available[at],
        };
        let requested = requests.iter().enumerate().filter(|(_, amount)| **amount > 0);
        let slots = requested.map(|(at, amount)| room(at) / amount).min();
        slots.unwrap_or(i64::MAX).clamp(0, i64::from(i32::MAX))
    }
}

/// Counts the pods of a shape that fit, but may stop at `enough`.
pub(super) fn count_slots(nodes: &[NodeRoom], shape: &Shape, when: When, enough: i64) -> i64 {
    let mut total = 0;
    for node in shape.nodes.iter() {
        if total >= enough {
            break;
        }
        total += nodes[*node].slots(when, &shape.requests);
    }
    total
}

/// Takes room for pods that fit now. Returns how many each node gets.
pub(super) fn place(nodes: &mut [NodeRoom], shape: &Shape, mut pods: i64) -> Vec<(usize, i64)> {
    let mut placed = Vec::new();
    for node in shape.nodes.iter() {
        if pods == 0 {
            break;
        }
        let count = nodes[*node].slots(When::Now, &shape.requests).min(pods);
        if count > 0 {
            add(&mut nodes[*node].free, &shape.requests, -count);
            add(&mut nodes[*node].planned, &shape.requests, count);
            placed.push((*node, count));
            pods -= count;
        }
    }
    placed
}

/// Keeps room for pods that do not all fit yet. The room that is free stays so, and the rest is always
/// on the first nodes, which therefore drain: each pass finds at least as many slots as the one before.
pub(super) fn reserve(
    nodes: &mut [NodeRoom],
    shape: &Shape,
    mut pods: i64,
    used: &mut BTreeSet<usize>,
) {
    for when in [When::Now, When::Soon, When::Drained] {
        for node in shape.nodes.iter() {
            if pods == 0 {
                return;
            }
            let count = nodes[*node].slots(when, &shape.requests).min(pods);
            add(&mut nodes[*node].reserved, &shape.requests, count);
            used.extend((count > 0).then_some(*node));
            pods -= count;
        }
    }
}
