//! Turns the cached Queues, Jobs, nodes and pods into the planner's numbers.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use foldhash::HashMap;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::demand::{self, Demand, Demands, HOST_PORT};
use super::plan::room::{NodeRoom, Shape, Vector, add};
use super::plan::{Admitted, Bounds, Gang, QueueState, Snapshot, Waiting};
use super::resource::Queue;
use crate::controllers::common::admission;
use crate::model::predicates::{self, Amounts};
use crate::reconcile::{CachedPod, Informer, Object};
use crate::stdx::sort::StableSort;

/// A pod that still exists this long after its grace period is no longer expected to stop soon.
pub(super) const OVERDUE: SignedDuration = SignedDuration::from_secs(30);
/// The reason of a Job that waits only for pods to stop.
pub(super) const RECLAIMING: &str = "Reclaiming";
/// The reason with which an admission ends if pods did not start although there was room.
pub(super) const NOT_SCHEDULED: &str = "PodsNotScheduled";
/// How long such a Job stays out of its queue.
pub(super) const RETRY_AFTER: SignedDuration = SignedDuration::from_mins(2);
/// How long the pods of an admitted Job may hold up other admissions by having no node.
const RECENT: SignedDuration = SignedDuration::from_secs(5);
/// Further host ports are left to the scheduler.
const HOST_PORTS_MAX: usize = 16;

pub(super) struct Objects {
    pub(super) queues: Vec<Arc<Queue>>,
    /// The unfinished Jobs that name a queue.
    pub(super) jobs: Vec<Arc<Job>>,
    pub(super) all_jobs: Informer<Job>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) pods: Vec<Arc<CachedPod>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Admitted,
    Waiting,
    /// By `spec.suspend`.
    Suspended,
    /// Its admission no longer covers its spec.
    Lapsed,
    BackingOff(Timestamp),
}

pub(super) struct QueuedJob {
    pub(super) job: Arc<Job>,
    /// An index of [`Survey::queues`], if the queue exists.
    pub(super) queue: Option<usize>,
    pub(super) state: State,
    pub(super) demand: Arc<Demand>,
    pub(super) pods: PodSummary,
}

#[derive(Default)]
pub(super) struct PodSummary {
    /// The nodes of the pods that run or are starting.
    pub(super) placed: Vec<(usize, i64)>,
    /// The requests of one such pod, which admission plugins may have changed.
    requests: Option<Rc<Vector>>,
    /// When the oldest pod without a node was created, or since when the pods are missing.
    pub(super) unbound_since: Option<Timestamp>,
    /// Whether a pod was created since the Job was admitted.
    were_created: bool,
    succeeded: i32,
    pub(super) are_stopping: bool,
}

/// What the planner's numbers stand for.
pub(super) struct Survey {
    pub(super) queues: Vec<Arc<Queue>>,
    /// Oldest first.
    pub(super) jobs: Vec<QueuedJob>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) resources: Vec<String>,
    pub(super) capacity: Vector,
}

fn state_of(job: &Job, now: Timestamp) -> State {
    if job.spec.as_ref().is_some_and(|spec| spec.suspend == Some(true)) {
        return State::Suspended;
    }
    let Some(condition) = admission::condition(job) else { return State::Waiting };
    if condition.status == "True" {
        return if admission::is_admitted(job) { State::Admitted } else { State::Lapsed };
    }

    let failed_at =
        admission::changed_at(job).filter(|_| condition.reason.as_deref() == Some(NOT_SCHEDULED));
    let until = failed_at.and_then(|at| at.checked_add(RETRY_AFTER).ok());
    until.filter(|until| *until > now).map_or(State::Waiting, State::BackingOff)
}

fn age(job: &Job) -> (Option<Timestamp>, &str, &str) {
    (job.metadata.creation_timestamp.as_ref().map(|it| it.0), job.namespace(), job.name())
}

pub(super) fn survey(
    objects: Objects,
    demands: &mut Demands,
    now: Timestamp,
) -> (Survey, Snapshot) {
    let Objects { queues, mut jobs, all_jobs, nodes, pods } = objects;
    jobs.sort_stable_by(|a, b| age(a).cmp(&age(b)));

    let queued = |job: Arc<Job>| {
        let name = admission::queue_of(&job).unwrap_or_default();
        QueuedJob {
            queue: queues.binary_search_by(|queue| queue.name().cmp(name)).ok(),
            state: state_of(&job, now),
            demand: demands.of(&job),
            pods: PodSummary::default(),
            job,
        }
    };
    let jobs: Vec<QueuedJob> = jobs.into_iter().map(queued).collect();

    let offers = nodes.iter().map(|node| node.status.as_ref()?.allocatable.as_ref());
    let allocatable: Vec<Amounts> = offers.map(predicates::amounts).collect();
    let resources = resource_names(&allocatable, &jobs);
    let mut survey = Survey {
        queues,
        jobs,
        nodes: nodes.clone(),
        capacity: vec![0; resources.len()],
        resources,
    };

    let mut snapshot = Snapshot::default();
    for (node, amounts) in nodes.iter().zip(&allocatable) {
        let mut room = survey.vector(amounts);
        if !demand::is_usable(node) {
            room.fill(0);
        }
        add(&mut survey.capacity, &room, 1);
        let ports = survey.resources.iter().zip(&mut room);
        ports.filter(|(name, _)| name.starts_with(HOST_PORT)).for_each(|(_, room)| *room = 1);
        snapshot.nodes.push(NodeRoom::new(room));
    }
    snapshot.capacity = survey.capacity.clone();

    survey.count_pods(&pods, &all_jobs, &nodes, &mut snapshot.nodes, now);
    survey.fill_queues(&mut snapshot, now);
    (survey, snapshot)
}

/// Whether the garbage collector is about to delete the pod.
fn has_deleted_job(pod: &CachedPod, jobs: &Informer<Job>) -> bool {
    let owner = pod.controller().filter(|it| it.kind == "Job" && it.api_version == "batch/v1");
    owner.is_some_and(|owner| {
        let job = jobs.get(pod.namespace(), &owner.name);
        job.is_none_or(|job| job.uid() != owner.uid || job.is_deleting())
    })
}

/// The resources that nodes offer, and the host ports that Jobs want.
fn resource_names(allocatable: &[Amounts], jobs: &[QueuedJob]) -> Vec<String> {
    let mut names: BTreeSet<&String> = allocatable.iter().flat_map(Amounts::keys).collect();
    let most = names.len() + HOST_PORTS_MAX;
    for name in jobs.iter().flat_map(|job| job.demand.requests.keys()) {
        if name.starts_with(HOST_PORT) && names.len() < most {
            names.insert(name);
        }
    }
    names.into_iter().cloned().collect()
}

impl QueuedJob {
    /// The number of pods to grant. It must agree with [`admission::is_admitted`].
    pub(super) fn wanted_pods(&self) -> i32 {
        admission::wanted_pods(&self.job, admission::succeeded(&self.job))
    }

    fn record(&mut self, pod: &CachedPod) {
        let created = pod.metadata.creation_timestamp.as_ref().map(|it| it.0);
        self.pods.were_created |= created >= admission::changed_at(&self.job);
        self.pods.succeeded += i32::from(pod.status.phase == "Succeeded");
        if pod.node_name.is_empty() && !pod.is_terminal() && !pod.is_deleting() {
            self.pods.are_stopping = true;
            self.pods.unbound_since = self.pods.unbound_since.into_iter().chain(created).min();
        }
    }
}

impl Survey {
    fn vector(&self, amounts: &Amounts) -> Vector {
        self.resources.iter().map(|name| amounts.get(name).copied().unwrap_or(0)).collect()
    }

    fn bounds(&self, amounts: &Amounts) -> Bounds {
        let index = |(name, amount): (&String, &i64)| {
            Some((self.resources.binary_search(name).ok()?, *amount))
        };
        amounts.iter().filter_map(index).collect()
    }

    /// Subtracts each pod from its node's room, and notes it for its Job.
    fn count_pods(
        &mut self,
        pods: &[Arc<CachedPod>],
        all_jobs: &Informer<Job>,
        nodes: &[Arc<Node>],
        rooms: &mut [NodeRoom],
        now: Timestamp,
    ) {
        let owners: Vec<Arc<Job>> = self.jobs.iter().map(|it| it.job.clone()).collect();
        let owners: HashMap<&str, usize> = owners.iter().map(|job| job.uid()).zip(0..).collect();
        let node_indexes: HashMap<&str, usize> =
            nodes.iter().map(|it| it.name()).zip(0..).collect();
        let mut known: HashMap<*const Pod, Rc<Vector>> = HashMap::default();

        for pod in pods {
            let owner = pod.controller().and_then(|it| owners.get(it.uid.as_str())).copied();
            if let Some(owner) = owner {
                self.jobs[owner].record(pod);
            }

            let node = node_indexes.get(pod.node_name.as_str()).copied();
            let Some(node) = node.filter(|_| !pod.is_terminal()) else { continue };
            let requests = known
                .entry(Arc::as_ptr(pod.shared()))
                .or_insert_with(|| Rc::new(self.vector(&demand::requests_of(pod.shared()))));
            let room = &mut rooms[node];
            add(&mut room.free, requests, -1);

            let deadline = pod.metadata.deletion_timestamp.as_ref().map(|it| it.0);
            let is_overdue = deadline.is_some_and(|at| now.duration_since(at) >= OVERDUE);
            match owner.map(|owner| &mut self.jobs[owner]) {
                _ if is_overdue => add(&mut room.available, requests, -1),
                Some(job) if job.state != State::Admitted || deadline.is_some() => {
                    job.pods.are_stopping = true;
                    add(&mut room.releasing, requests, 1);
                }
                Some(job) if job.queue.is_some() => {
                    job.pods.placed.push((node, 1));
                    job.pods.requests.get_or_insert_with(|| requests.clone());
                }
                _ if deadline.is_some() || has_deleted_job(pod, all_jobs) => {
                    add(&mut room.releasing, requests, 1);
                }
                _ => add(&mut room.available, requests, -1),
            }
        }
    }

    fn fill_queues(&self, snapshot: &mut Snapshot, now: Timestamp) {
        let nodes = &self.nodes;
        let state = |queue: &Arc<Queue>| QueueState {
            weight: queue.weight(),
            guarantee: self.bounds(&queue.guarantee()),
            limit: self.bounds(&queue.limit()),
            ..QueueState::default()
        };
        snapshot.queues = self.queues.iter().map(state).collect();

        let mut allowed: HashMap<&str, Rc<[usize]>> = HashMap::default();
        let mut shapes: HashMap<(*const Demand, Option<*const Vector>), usize> = HashMap::default();
        let mut narrowed: HashMap<(usize, Vec<&str>), usize> = HashMap::default();
        for (number, job) in self.jobs.iter().enumerate() {
            let is_planned = matches!(job.state, State::Admitted | State::Waiting);
            let Some(queue) = job.queue.filter(|_| is_planned) else { continue };

            let demand = &job.demand;
            let actual = job.pods.requests.as_ref();
            let key = (Arc::as_ptr(demand), actual.map(Rc::as_ptr));
            let mut shape = *shapes.entry(key).or_insert_with(|| {
                let allowed = allowed.entry(&demand.constraints_key).or_insert_with(|| {
                    (0..nodes.len()).filter(|at| demand.allows(&nodes[*at])).collect()
                });
                let is_offered = self.missing_resource(demand).is_none();
                snapshot.shapes.push(Shape {
                    requests: actual
                        .map_or_else(|| self.vector(&demand.requests), |it| it.to_vec()),
                    nodes: if is_offered { allowed.clone() } else { Rc::new([]) },
                });
                snapshot.shapes.len() - 1
            });

            let queue = &mut snapshot.queues[queue];
            if job.state == State::Waiting {
                let gang = Gang { job: number, shape, pods: job.wanted_pods().into() };
                let reason = admission::condition(&job.job).and_then(|it| it.reason.as_deref());
                let was_reclaiming = reason == Some(RECLAIMING);
                queue.waiting.push(Waiting {
                    gang,
                    is_stopping: job.pods.are_stopping,
                    was_reclaiming,
                });
                continue;
            }

            // The status counts a succeeded pod only after several writes.
            let succeeded = admission::succeeded(&job.job).max(job.pods.succeeded);
            let placed = job.pods.placed.len() as i64;
            let pods = i64::from(admission::wanted_pods(&job.job, succeeded)).max(placed);

            let avoided =
                if pods > placed { admission::avoided_nodes(&job.job) } else { Vec::new() };
            if !avoided.is_empty() {
                shape = *narrowed.entry((shape, avoided)).or_insert_with_key(|(shape, avoided)| {
                    let narrower =
                        snapshot.shapes[*shape].without(|at| avoided.contains(&nodes[at].name()));
                    snapshot.shapes.push(narrower);
                    snapshot.shapes.len() - 1
                });
            }

            queue.admitted.push(Admitted {
                gang: Gang { job: number, shape, pods },
                placed: job.pods.placed.clone(),
                unplaced: pods - placed,
                is_recent: admission::changed_at(&job.job)
                    .is_some_and(|at| now.duration_since(at).abs() < RECENT),
            });
        }

        for queue in &mut snapshot.queues {
            queue
                .admitted
                .sort_stable_by_key(|it| admission::changed_at(&self.jobs[it.gang.job].job));
        }
    }

    /// Notes since when admitted Jobs have had no pods at all. `known` has the last pass's times by uid.
    pub(super) fn time_missing_pods(
        &mut self,
        known: &mut HashMap<String, Timestamp>,
        now: Timestamp,
    ) {
        let earlier = std::mem::take(known);
        for job in self.jobs.iter_mut().filter(|job| job.state == State::Admitted) {
            if !job.pods.were_created && job.pods.placed.is_empty() && job.wanted_pods() > 0 {
                let since = earlier.get(job.job.uid()).copied().unwrap_or(now);
                known.insert(job.job.uid().to_owned(), since);
                job.pods.unbound_since = Some(since);
            }
        }
    }

    /// Returns a requested resource that no node offers.
    pub(super) fn missing_resource<'a>(&self, demand: &'a Demand) -> Option<&'a String> {
        let mut names = demand.requests.keys();
        names.find(|name| !name.starts_with(HOST_PORT) && !self.resources.contains(name))
    }
}
