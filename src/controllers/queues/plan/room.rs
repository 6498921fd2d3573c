//! The room on each node, and where the equal pods of a gang fit.
//!
//! Resources are numbered, and an amount of each is a [`Vector`].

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
        Self { free, releasing: zero.clone(), available: allocatable, reserved: zero }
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
            placed.push((*node, count));
            pods -= count;
        }
    }
    placed
}

/// Keeps room for pods that do not all fit yet. The room that is free stays so, and the rest is always
/// on the first nodes, which therefore drain: each pass finds at least as many slots as the one before.
pub(super) fn reserve(nodes: &mut [NodeRoom], shape: &Shape, mut pods: i64) {
    for when in [When::Now, When::Soon, When::Drained] {
        for node in shape.nodes.iter() {
            if pods == 0 {
                return;
            }
            let count = nodes[*node].slots(when, &shape.requests).min(pods);
            add(&mut nodes[*node].reserved, &shape.requests, count);
            pods -= count;
        }
    }
}
