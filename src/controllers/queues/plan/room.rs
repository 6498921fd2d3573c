//! The room on each node, and where the equal pods of a gang fit.
//!
//! Resources are numbered, and an amount of each is a [`Vector`].

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use super::{Admitted, Gang};

/// The most nodes that an admitted Job can be told to avoid.
const AVOIDED_NODES_MAX: usize = 32;

pub(crate) type Vector = Vec<i64>;
/// Nodes, with a number of pods on each.
pub(crate) type Placement = Vec<(usize, i64)>;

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

    pub(super) fn allows(&self, node: usize) -> bool {
        self.nodes.binary_search(&node).is_ok()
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
    /// Before any pod without a node is bound.
    Unplanned,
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
        let releasing = zero.clone();
        let reserved = zero.clone();
        Self { free, releasing, available: allocatable, reserved, planned: zero }
    }

    /// Whether the scheduler could put some of these pods, after the `unbound` ones, into reserved room.
    fn is_endangered_by(&self, requests: &[i64], pods: i64, unbound: &[i64]) -> bool {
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
        let mut slots = i64::from(i32::MAX);
        for (at, amount) in requests.iter().enumerate().filter(|(_, amount)| **amount > 0) {
            let unreserved = |room: i64| room.saturating_sub(self.reserved[at]);
            let room = match when {
                When::Now => unreserved(self.free[at]),
                When::Unplanned => unreserved(self.free[at].saturating_add(self.planned[at])),
                When::Soon => unreserved(self.free[at].saturating_add(self.releasing[at])),
                When::Drained => unreserved(self.available[at]),
                When::Ever => self.available[at],
            };

            if room < *amount {
                return 0;
            }
            slots = slots.min(room / amount);
        }
        slots
    }
}

/// What the searches of a pass have shown for one shape and moment.
#[derive(Clone, Copy, Default)]
struct Searched {
    /// How many of the shape's first nodes have no room.
    full_nodes: usize,
    slots_max: Option<i64>,
}

/// The pods that were admitted a moment ago and have no node yet.
struct Starting {
    pods: i64,
    /// Their largest request of each resource, and their smallest set of nodes.
    largest: Shape,
    are_alike: bool,
    /// How many pods of `largest` fit without them.
    slots: Option<i64>,
}

/// The room on all nodes during one pass.
#[derive(Default)]
pub(super) struct Rooms {
    nodes: Vec<NodeRoom>,
    pub(super) shapes: Vec<Shape>,
    /// By [`When`] and shape. It stays true because only [`Self::release`] adds room.
    searched: [HashMap<usize, Searched>; 5],
    reserved_nodes: BTreeSet<usize>,
    /// The requests of all admitted pods that have no node yet.
    unbound: Vector,
    starting: Option<Starting>,
}

fn count(placement: &Placement) -> i64 {
    placement.iter().map(|(_, pods)| pods).sum()
}

impl Rooms {
    pub(super) fn new(nodes: Vec<NodeRoom>, shapes: Vec<Shape>, resources: usize) -> Self {
        Self { nodes, shapes, unbound: vec![0; resources], ..Self::default() }
    }

    /// Returns room on the first nodes for as many of the gang's pods as fit.
    fn search(&mut self, gang: Gang, when: When, avoided: &[usize]) -> Placement {
        let Shape { requests, nodes } = &self.shapes[gang.shape];
        let searched = self.searched[when as usize].entry(gang.shape).or_default();

        let mut found = Vec::new();
        let mut left = gang.pods;
        for (at, node) in nodes.iter().enumerate().skip(searched.full_nodes) {
            if left == 0 {
                break;
            }
            let pods = self.nodes[*node].slots(when, requests).min(left);
            if pods == 0 {
                searched.full_nodes += usize::from(at == searched.full_nodes);
            } else if !avoided.contains(node) {
                found.push((*node, pods));
                left -= pods;
            }
        }

        if left > 0 && avoided.is_empty() {
            searched.slots_max = Some(gang.pods - left);
        }
        found
    }

    /// Returns room for all of the gang's pods.
    pub(super) fn find(&mut self, gang: Gang, when: When, avoided: &[usize]) -> Option<Placement> {
        let slots_max = self.searched[when as usize].get(&gang.shape).and_then(|it| it.slots_max);
        if slots_max.is_some_and(|slots| slots < gang.pods) {
            return None;
        }
        Some(self.search(gang, when, avoided)).filter(|found| count(found) == gang.pods)
    }

    pub(super) fn fits(&mut self, gang: Gang, when: When) -> bool {
        self.find(gang, when, &[]).is_some()
    }

    /// How many of the gang's pods fit.
    pub(super) fn count(&mut self, gang: Gang, when: When) -> i64 {
        count(&self.search(gang, when, &[]))
    }

    /// Takes room that is free now.
    pub(super) fn take(&mut self, gang: Gang, placement: &Placement) {
        let requests = &self.shapes[gang.shape].requests;
        add(&mut self.unbound, requests, gang.pods);
        for (node, pods) in placement {
            add(&mut self.nodes[*node].free, requests, -pods);
            add(&mut self.nodes[*node].planned, requests, *pods);
        }
    }

    /// Keeps room for pods that do not all fit yet. The room that is free stays so, and the rest is always
    /// on the first nodes, which therefore drain: each pass finds at least as many slots as the one before.
    pub(super) fn reserve(&mut self, mut gang: Gang) {
        for when in [When::Now, When::Soon, When::Drained] {
            for (node, pods) in self.search(gang, when, &[]) {
                add(&mut self.nodes[node].reserved, &self.shapes[gang.shape].requests, pods);
                self.reserved_nodes.insert(node);
                gang.pods -= pods;
            }
        }
    }

    /// The scheduler does not know the reservations, and prefers nodes that are draining. So pods that
    /// could take reserved room must avoid the nodes with reservations. `None` if those are too many.
    pub(super) fn nodes_to_avoid(&self, gang: Gang) -> Option<Vec<usize>> {
        let shape = &self.shapes[gang.shape];
        let reserved = self.reserved_nodes.iter().copied();
        let is_endangered = |node: usize| {
            self.nodes[node].is_endangered_by(&shape.requests, gang.pods, &self.unbound)
                && shape.allows(node)
        };
        if !reserved.clone().any(is_endangered) {
            return Some(Vec::new());
        }

        let nodes: Vec<usize> = reserved.filter(|node| shape.allows(*node)).collect();
        (nodes.len() <= AVOIDED_NODES_MAX).then_some(nodes)
    }

    /// Counts a gang's pods as starting.
    pub(super) fn start(&mut self, gang: Gang, avoided: &[usize]) {
        let shape = &self.shapes[gang.shape];
        let narrower = (!avoided.is_empty()).then(|| shape.without(|node| avoided.contains(&node)));
        let shape = narrower.as_ref().unwrap_or(shape);

        let first = || Starting { pods: 0, largest: shape.clone(), are_alike: true, slots: None };
        let Starting { pods, largest, are_alike, slots } = self.starting.get_or_insert_with(first);
        *pods += gang.pods;
        *are_alike &=
            largest.requests == shape.requests && largest.nodes.len() == shape.nodes.len();

        for (most, amount) in largest.requests.iter_mut().zip(&shape.requests) {
            if *most < *amount {
                *most = *amount;
                *slots = None;
            }
        }
        if shape.nodes.len() < largest.nodes.len() {
            largest.nodes = shape.nodes.clone();
            *slots = None;
        }
    }

    /// Whether the starting pods fit in whichever order the scheduler gets them. It spreads pods, so a few
    /// small ones can leave no node for a large one.
    pub(super) fn can_start_together(&mut self) -> bool {
        let Some(Starting { pods, largest, are_alike: false, slots }) = &mut self.starting else {
            return true;
        };
        let on = |node: &usize| self.nodes[*node].slots(When::Unplanned, &largest.requests);
        *pods <= *slots.get_or_insert_with(|| largest.nodes.iter().map(on).sum())
    }

    /// Counts a victim's pods as stopping, or undoes that if `sign` is -1. Returns how many more pods of
    /// `gang` then fit.
    pub(super) fn release(&mut self, victim: &Admitted, sign: i64, gang: Gang) -> i64 {
        self.searched[When::Soon as usize].clear();
        let shape = &self.shapes[gang.shape];
        let mut gained = 0;
        for (node, pods) in &victim.placed {
            let room = &mut self.nodes[*node];
            let before = room.slots(When::Soon, &shape.requests);
            add(&mut room.releasing, &self.shapes[victim.gang.shape].requests, sign * pods);
            let change = room.slots(When::Soon, &shape.requests) - before;
            if change != 0 && shape.allows(*node) {
                gained += change;
            }
        }
        gained
    }
}
