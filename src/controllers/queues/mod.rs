//! The queue controller: admits the Jobs that name a Queue, by dominant resource fairness.
//!
//! One pass handles all queues: [`survey`] reads the caches, [`plan`] decides, and [`report`] yields the
//! writes. The only durable state is each Job's Admitted condition (`common::admission`). The Job
//! controller suspends a Job that lacks it, and `scheduler::gangs` binds a Job's pods together.

mod demand;
mod plan;
mod report;
mod resource;
mod survey;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use foldhash::HashMap;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{LimitRange, Node};
use parking_lot::Mutex;

use super::common::admission;
use super::common::definition::DefinitionController;
use super::{ACCOUNTS, ManagerContext, job};
use crate::model::hub_view::running_copy;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::definitions;
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::reflector::work_on_objects;
use crate::reconcile::{
    self, Action, CachedPod, Controller, Executor, ObjectKey, Recorder, driver,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use demand::Demands;
use report::Report;
use resource::Queue;
use survey::Objects;

const ACCOUNT: &str = "clusterd-queue";
/// The least delay between an event and the pass for it, in which further events are collected.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The delay is this many times as long as the last pass took to decide.
const PAUSE_FACTOR: u32 = 5;
/// The least time between two updates of the Queues' statuses.
const STATUS_PERIOD: Duration = Duration::from_secs(1);

/// Has the Jobs that this controller manages, all under "".
static QUEUED: IndexBy<Job> = IndexBy(|job| Vec::from_iter(is_queued(job).then(String::new)));

fn is_queued(job: &Job) -> bool {
    admission::queue_of(job).is_some() && job::may_create_pods(job)
}

/// Defines the Queue kind and admits Jobs, until `tasks` shut down.
pub(crate) fn start(context: &ManagerContext, tasks: &Tasks) {
    let informers = &context.informers;
    let clock = &context.clock;
    let client = (context.client_for)(&format!("{ACCOUNTS}{ACCOUNT}"));
    let recorder = Recorder::new(client.clone(), clock.clone(), tasks, "queue-controller", "");
    let executor = Executor::new(client, informers.clone(), recorder);

    let definition = DefinitionController::new(resource::KIND, informers, tasks);
    driver::start(tasks, Arc::new(definition), executor.clone());

    let queues = definitions::watch_when_defined(informers.client(), tasks);
    let controller = QueueController::new(informers, queues, clock.clone());
    driver::start(tasks, Arc::new(controller), executor);
}

/// Decides which events cause a pass, and how soon.
struct Pacing {
    pause: Mutex<Duration>,
    watches_pods: AtomicBool,
}

struct QueueController {
    queues: Informer<Queue>,
    jobs: Informer<Job>,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    ranges: Informer<LimitRange>,
    clock: SharedClock,
    demands: Mutex<Demands>,
    /// Since when admitted Jobs have had no pods, by uid.
    without_pods: Mutex<HashMap<String, Timestamp>>,
    pacing: Arc<Pacing>,
    /// The monotonic time before which no status is written.
    next_status: Mutex<Duration>,
}

impl QueueController {
    fn new(informers: &Informers, queues: Informer<Queue>, clock: SharedClock) -> Self {
        let jobs = informers.of::<Job>();
        jobs.add_index(&QUEUED);
        let pacing = Pacing { pause: Mutex::new(PAUSE_MIN), watches_pods: AtomicBool::new(false) };
        Self {
            queues,
            jobs,
            nodes: informers.of(),
            pods: informers.of(),
            ranges: informers.of(),
            clock,
            demands: Mutex::default(),
            without_pods: Mutex::default(),
            pacing: Arc::new(pacing),
            next_status: Mutex::default(),
        }
    }

    fn decide(&self, jobs: Vec<Arc<Job>>) -> Report {
        // A propagated Job counts in the queues of the clusters that run it.
        let jobs = jobs.into_iter().filter_map(running_copy);
        let jobs: Vec<_> = jobs.filter(|job| is_queued(job)).collect();

        let now = self.clock.now();
        let queues = self.queues.list("");
        let needs_pods = !jobs.is_empty() && !queues.is_empty();
        let pods = if needs_pods { self.pods.list("") } else { Vec::new() };

        let mut demands = self.demands.lock();
        demands.refresh(self.ranges.list(""), jobs.len());
        let all_jobs = self.jobs.clone();
        let nodes = self.nodes.list("");
        let objects = Objects { queues, jobs, all_jobs, nodes, pods };
        let (mut survey, snapshot) = survey::survey(objects, &mut demands, now);
        survey.time_missing_pods(&mut self.without_pods.lock(), now);
        report::report(&survey, &plan::plan(snapshot), now)
    }

    /// Returns when to plan again.
    async fn apply(&self, report: Report, pass: &Pass) -> Result<Option<Duration>> {
        let (mut changes, mut events): (Vec<_>, Vec<_>) = report.jobs.into_iter().unzip();

        let until =
            |at| Duration::try_from(self.clock.now().duration_until(at)).unwrap_or_default();
        let mut delay = report.next_pass.map(until);
        if !report.queues.is_empty() {
            let now = self.clock.monotonic();
            let mut next = self.next_status.lock();
            if now >= *next {
                *next = now + STATUS_PERIOD;
                changes.extend(report.queues);
            } else {
                delay = delay.into_iter().chain([*next - now]).min();
            }
        }

        events.resize(changes.len(), None);
        let mut failure = Ok(());
        for (result, event) in pass.apply_each(changes).await.into_iter().zip(events) {
            match result {
                Ok(_) => pass.apply_all(event).await?,
                // The event of the other write causes another pass.
                Err(status) if status.is_conflict() || status.is_not_found() => {}
                Err(status) => failure = failure.and(Err(status)),
            }
        }
        failure.map(|()| delay)
    }
}

fn changes_room(old: &CachedPod, new: &CachedPod) -> bool {
    old.node_name != new.node_name
        || old.is_terminal() != new.is_terminal()
        || old.metadata.deletion_timestamp != new.metadata.deletion_timestamp
        || !Arc::ptr_eq(old.shared(), new.shared())
}

fn changes_offer(old: &Node, new: &Node) -> bool {
    let was = old.status.as_ref();
    let is = new.status.as_ref();
    old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || was.map(|was| &was.allocatable) != is.map(|is| &is.allocatable)
}

#[async_trait]
impl Controller for QueueController {
    fn name(&self) -> &'static str {
        "queue"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.queues.clone()),
            Arc::new(self.jobs.clone()),
            Arc::new(self.nodes.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.ranges.clone()),
        ]
    }

    fn watch(&self, queue: &reconcile::Queue<ObjectKey>) -> Vec<Subscription> {
        let trigger = || {
            let queue = queue.clone();
            let pacing = self.pacing.clone();
            move |is_relevant: bool| {
                if is_relevant {
                    let pause = *pacing.pause.lock();
                    queue.add_after(ObjectKey::default(), pause);
                }
            }
        };

        let on_queue = trigger();
        let on_job = trigger();
        let on_node = trigger();
        let on_pod = trigger();
        let on_range = trigger();
        let queues = self.queues.clone();
        let pacing = self.pacing.clone();

        vec![
            self.queues.subscribe_to_changes(move |_| on_queue(true)),
            self.ranges.subscribe_to_changes(move |_| on_range(true)),
            self.jobs.subscribe_to_changes(move |event| {
                on_job(event.old_and_new().any(|job| admission::queue_of(job).is_some()));
            }),
            self.nodes.subscribe_to_changes(move |event| {
                let update = event.old.zip(event.new);
                on_node(
                    !queues.is_empty() && update.is_none_or(|(old, new)| changes_offer(old, new)),
                );
            }),
            self.pods.subscribe_to_changes(move |event| {
                let update = event.old.zip(event.new);
                let is_watched = pacing.watches_pods.load(Ordering::SeqCst);
                on_pod(is_watched && update.is_none_or(|(old, new)| changes_room(old, new)));
            }),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::default()]
    }

    async fn reconcile(&self, _: &ObjectKey, pass: &Pass) -> Result<Action> {
        let mut jobs = self.jobs.by_index(&QUEUED, "");
        if jobs.is_empty() && self.queues.is_empty() {
            self.pacing.watches_pods.store(false, Ordering::SeqCst);
            *self.demands.lock() = Demands::default();
            return Ok(Action::Await);
        }

        // A pod that changes during the pass must cause another.
        self.pacing.watches_pods.store(true, Ordering::SeqCst);
        let started = self.clock.monotonic();
        let mut report = Report::default();
        work_on_objects(jobs.len() + self.pods.len() + self.nodes.len(), &mut || {
            report = self.decide(std::mem::take(&mut jobs));
        });

        let spent = self.clock.monotonic().saturating_sub(started);
        *self.pacing.pause.lock() = (spent * PAUSE_FACTOR).max(PAUSE_MIN);
        self.pacing.watches_pods.store(report.depends_on_pods, Ordering::SeqCst);

        Ok(self.apply(report, pass).await?.map_or(Action::Await, Action::After))
    }
}
