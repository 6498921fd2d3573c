//! Limits the memory and time that one diagnosis spends on each namespace, and records what was left out.
//!
//! Rules need not know about the limits. Before an object is decoded, its memory is charged to its namespace;
//! the code calls this paying. An object that does not fit looks empty, and so does every object after a
//! rule's time is up. What a rule concludes from that may be false, so [`Allowance::examine_each`] drops the
//! rule's result and lists the object's kind and namespace as not checked.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::kind::Kind;
use crate::stdx::budget::{Charge, Exceeded, KIB, MIB, Pool, Resource, Tenant, Turn, is_abandoned};

const MEMORY: Resource = Resource::Bytes("memory for a diagnosis");
/// Objects beyond this size have a smaller share, so that they leave room for ordinary ones.
const LARGE_BYTES: usize = 256 * KIB;
const LARGE_SHARE: usize = 32 * MIB;
/// The time for the rules of one object. It is shorter the more namespaces are waiting.
const OBJECT_TIME_MIN: Duration = Duration::from_millis(250);
const OBJECT_TIME_MAX: Duration = Duration::from_secs(2);
const NAMED_NAMESPACES_MAX: usize = 20;

/// The memory of one diagnosis.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub total: usize,
    pub per_namespace: usize,
}

impl Limits {
    /// For a caller who may list the pods of all namespaces.
    pub(crate) const CLUSTER: Self = Self { total: 768 * MIB, per_namespace: 96 * MIB };
    /// For a caller who sees only some namespaces.
    pub(crate) const TENANT: Self = Self { total: 88 * MIB, per_namespace: 64 * MIB };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    Memory,
    Time,
}

/// The state of the rules that a thread is running for one object.
#[derive(Clone, Copy)]
struct Examination {
    deadline: Instant,
    /// Why the rules have not seen something that they asked for.
    shortage: Option<Shortage>,
}

thread_local! {
    static EXAMINATION: Cell<Option<Examination>> = const { Cell::new(None) };
}

/// Whether the running rule must end, because its time is up or its request has ended.
pub(super) fn must_stop() -> bool {
    let is_late = EXAMINATION.get().is_some_and(|it| Instant::now() >= it.deadline);
    let must_stop = is_late || is_abandoned();
    if must_stop {
        spoil_examination(Shortage::Time);
    }
    must_stop
}

fn spoil_examination(shortage: Shortage) {
    let spoil = |it: Examination| Examination { shortage: it.shortage.or(Some(shortage)), ..it };
    EXAMINATION.set(EXAMINATION.get().map(spoil));
}

/// Ends the thread's examination, also after a panic, because the pool gives the thread to other work.
struct EndExamination;

impl Drop for EndExamination {
    fn drop(&mut self) {
        EXAMINATION.set(None);
    }
}

/// Runs `rule` for about `time` at most. Fails if the rule has not seen all that it asked for.
fn examine<T>(time: Duration, rule: impl FnOnce() -> T) -> Result<T, Shortage> {
    EXAMINATION.set(Some(Examination { deadline: Instant::now() + time, shortage: None }));
    let _end = EndExamination;

    let result = rule();
    EXAMINATION.get().and_then(|it| it.shortage).map_or(Ok(result), Err)
}

/// Memory that is charged to a namespace until this is dropped.
#[derive(Debug)]
pub(crate) struct Payment {
    _charge: Charge,
    _large_charge: Option<Box<Charge>>,
}

/// What was left out.
#[derive(Debug, Default)]
struct Gaps {
    /// The resources that were not checked, by namespace and cause.
    resources: BTreeMap<(String, Shortage), BTreeSet<&'static str>>,
    /// The namespaces in which a rule has seen an object as empty.
    misread: BTreeSet<String>,
}

/// The memory and the time of one diagnosis.
#[derive(Debug)]
pub(crate) struct Allowance {
    memory: Pool,
    large_objects: Pool,
    deadline: Instant,
    gaps: Mutex<Gaps>,
    /// The payments that last until the diagnosis ends.
    kept: Mutex<Vec<Payment>>,
    /// This diagnosis's turn to run. Threads hold the allowance through its objects, so the turn lasts until
    /// the last thread has stopped.
    _turn: Option<Turn>,
}

impl Allowance {
    pub(crate) fn new(limits: Limits, deadline: Instant, turn: Option<Turn>) -> Self {
        Self {
            memory: Pool::new(MEMORY, limits.total, limits.per_namespace),
            large_objects: Pool::new(MEMORY, limits.total, LARGE_SHARE),
            deadline,
            gaps: Mutex::default(),
            kept: Mutex::default(),
            _turn: turn,
        }
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Charges `bytes` to a namespace. Cluster-scoped objects, with the namespace "", are not limited.
    pub(super) fn pay(&self, namespace: &str, bytes: usize) -> Result<Payment, Exceeded> {
        let tenant =
            if namespace.is_empty() { Tenant::System } else { Tenant::namespace(namespace) };
        let large = (bytes > LARGE_BYTES).then(|| self.large_objects.charge(&tenant, bytes));

        let large = large.transpose()?.map(Box::new);
        Ok(Payment { _charge: self.memory.charge(&tenant, bytes)?, _large_charge: large })
    }

    /// Charges `bytes` to a namespace until the diagnosis ends.
    pub(crate) fn keep(&self, namespace: &str, bytes: usize) -> Result<(), Exceeded> {
        let payment = self.pay(namespace, bytes)?;
        self.kept.lock().push(payment);
        Ok(())
    }

    /// Records that objects of `kind` did not fit, and that no rule has seen them.
    pub(crate) fn leave_out(&self, kind: Kind, namespace: &str) {
        self.add_gap(kind, namespace, Shortage::Memory);
    }

    /// Records that an object of `kind` did not fit, and that the running rule sees it as empty.
    pub(super) fn refuse_to_decode(&self, kind: Kind, namespace: &str) {
        spoil_examination(Shortage::Memory);
        self.leave_out(kind, namespace);
        self.gaps.lock().misread.insert(namespace.to_owned());
    }

    /// Whether a rule has seen an object of the namespace as empty.
    pub(crate) fn has_misread(&self, namespace: &str) -> bool {
        self.gaps.lock().misread.contains(namespace)
    }

    /// Whether anything of the namespace, or of the cluster, has been left out.
    pub(super) fn has_gap(&self, namespace: &str) -> bool {
        self.gaps.lock().resources.keys().any(|(place, _)| place.is_empty() || place == namespace)
    }

    fn add_gap(&self, kind: Kind, namespace: &str, shortage: Shortage) {
        let mut gaps = self.gaps.lock();
        let resource = if kind.resource.is_empty() { "objects" } else { kind.resource };
        gaps.resources.entry((namespace.to_owned(), shortage)).or_default().insert(resource);
    }

    /// Applies `rule` to each object, and returns the results in the order of the objects. A result is
    /// dropped if the rule has not seen all that it asked for.
    ///
    /// The namespace that has used the least time goes next. Half of the time that is left stays for the
    /// later steps of the diagnosis.
    pub(super) fn examine_each<T>(
        &self,
        objects: &[(Kind, &str)],
        rule: &mut dyn FnMut(usize) -> T,
    ) -> Vec<T> {
        let mut queues: BTreeMap<&str, VecDeque<usize>> = BTreeMap::new();
        for (position, (_, namespace)) in objects.iter().enumerate() {
            queues.entry(namespace).or_default().push_back(position);
        }
        let mut waiting =
            BinaryHeap::from_iter(queues.keys().map(|it| Reverse((Duration::ZERO, *it))));

        let end = Instant::now() + self.time_left() / 2;
        let mut results = BTreeMap::new();
        while !is_abandoned()
            && let Some(Reverse((used, namespace))) = waiting.pop()
        {
            let Some(position) = queues.get_mut(namespace).and_then(VecDeque::pop_front) else {
                continue;
            };

            let began = Instant::now();
            let share = end.saturating_duration_since(began) / (waiting.len() as u32 + 1);
            let result = match began < end {
                true => examine(share.clamp(OBJECT_TIME_MIN, OBJECT_TIME_MAX), || rule(position)),
                false => Err(Shortage::Time),
            };

            match result {
                Ok(result) => results.extend([(position, result)]),
                Err(shortage) => self.add_gap(objects[position].0, namespace, shortage),
            }
            waiting.push(Reverse((used + began.elapsed(), namespace)));
        }
        results.into_values().collect()
    }

    /// Describes what was left out, with a line for each namespace and cause.
    pub(crate) fn not_checked(&self) -> Vec<String> {
        let gaps = self.gaps.lock();
        let mut lines = Vec::new();
        for ((namespace, shortage), resources) in gaps.resources.iter().take(NAMED_NAMESPACES_MAX) {
            let resources = Vec::from_iter(resources.iter().copied()).join(", ");
            let place = if namespace.is_empty() { "the cluster" } else { namespace.as_str() };
            let lack = if *shortage == Shortage::Memory { "memory" } else { "time" };
            lines.push(format!(
                "some {resources} in {place}: its objects need more than their share of the \
                 diagnosis's {lack}"
            ));
        }

        if gaps.resources.len() > lines.len() {
            lines.push("some objects in further namespaces: name a namespace".to_owned());
        }
        lines
    }
}
