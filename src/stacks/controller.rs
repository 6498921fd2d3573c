//! Decides when a Stack gets a pass, and reports how its deployments end.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::conditions::FAILED;
use super::pass::{self, Memory, stage};
use super::preparations::Preparations;
use super::scope::{Context, Scope, if_found};
use super::staging::closed_by;
use super::watches::{Workloads, find_stack, on_change};
use crate::client::Target;
use crate::model::stack::kind::{Outcome, RESTORING, Stack, StackStatus, Stage};
use crate::object::stack::REMOVING;
use crate::object::{Status, status};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, CachedPod, Controller, EventType, Informer, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{JobKind, NamespacedJobs};

/// A pass may wait for a node.
const WORKERS: usize = 8;
/// While a stack carries out a request, changes of its objects cause at most one pass in this time for each
/// of its services. A pass reads them all, and must leave most of the CPU to the containers that start.
const PAUSE_PER_SERVICE: Duration = Duration::from_millis(1);
/// How long changes are collected between requests, when only the summary depends on them.
const IDLE_BATCH_DELAY: Duration = Duration::from_millis(500);

/// When the latest pass of each Stack began.
#[derive(Clone, Default)]
struct LatestPasses(Arc<Mutex<HashMap<ObjectKey, Instant>>>);

impl LatestPasses {
    /// Returns how long the pass for a change of a stack's objects waits for further changes.
    fn delay_for(&self, stack: &Stack) -> Duration {
        if !is_active(stack) {
            return IDLE_BATCH_DELAY;
        }

        let status = &stack.status;
        let services = status.known_services.len().max(status.expected_services.len());
        let pause = PAUSE_PER_SERVICE * services as u32;
        let latest = self.0.lock().get(&stack.key()).copied();
        latest.map_or(Duration::ZERO, |latest| pause.saturating_sub(latest.elapsed()))
    }
}

fn is_active(stack: &Stack) -> bool {
    stack.status.is_deploying() || stack.status.is_operating() || stack.is_deleting()
}

/// Whether a pass has only stored its progress. It has asked for the next pass itself if that is urgent.
fn is_progress(old: &Stack, new: &Stack) -> bool {
    is_active(new) && old.uid() == new.uid() && old.generation() == new.generation()
}

pub(super) struct StackController {
    context: Arc<Context>,
    stacks: Informer<Stack>,
    workloads: Workloads,
    pods: Informer<CachedPod>,
    policies: Informer<NetworkPolicy>,
    preparations: Preparations,
    /// Of the Stacks that are being deployed, with their UIDs.
    memories: Mutex<HashMap<ObjectKey, (String, Memory)>>,
    latest_passes: LatestPasses,
    jobs: NamespacedJobs,
    scheduled_runs: NamespacedJobs,
}

impl StackController {
    pub(super) fn new(
        context: Arc<Context>,
        stacks: Informer<Stack>,
        informers: &Informers,
        tasks: &Tasks,
    ) -> Self {
        Self {
            context,
            stacks,
            workloads: Workloads::new(informers),
            pods: informers.of(),
            policies: informers.of(),
            preparations: Preparations::new(tasks),
            memories: Mutex::default(),
            latest_passes: LatestPasses::default(),
            jobs: NamespacedJobs::new(JobKind::STACKS),
            scheduled_runs: NamespacedJobs::new(JobKind::SCHEDULED_RUNS),
        }
    }

    /// Records an event when a deployment has ended, and raises the alert while the latest one has failed.
    fn report(&self, stack: &Stack, status: &StackStatus, pass: &Pass) {
        let Some(rollout) = &status.deployment else { return };
        if !status.is_deploying() {
            self.jobs.record(stack.namespace(), stack.name(), status.state != FAILED);
        }

        let earlier = stack.status.deployment.as_ref();
        if earlier.is_some_and(|earlier| {
            (earlier.generation, earlier.outcome) == (rollout.generation, rollout.outcome)
        }) {
            return;
        }
        let subject = format!("Revision {} by {}", rollout.revision, rollout.author.user);
        let (kind, message) = match rollout.outcome {
            Outcome::Deploying => return,
            Outcome::Succeeded => (EventType::Normal, format!("{subject} is deployed")),
            _ => (EventType::Warning, format!("{subject}: {}", rollout.message)),
        };
        pass.event(stack, kind, &format!("{:?}", rollout.outcome), message);
    }

    /// Records an event for each scheduled run that fails or is missed, and raises the alert until that
    /// service succeeds again.
    fn report_runs(&self, stack: &Stack, status: &StackStatus, pass: &Pass) {
        if status.schedules.is_empty() {
            return self.scheduled_runs.forget(stack.namespace(), stack.name());
        }

        let mut is_success = true;
        for (service, schedule) in &status.schedules {
            let Some(run) = schedule.failure() else { continue };
            is_success = false;

            let earlier = stack.status.schedules.get(service);
            if earlier.and_then(|earlier| earlier.last.as_ref()) != Some(run) {
                let reason = JobKind::SCHEDULED_RUNS.reason;
                pass.event(stack, EventType::Warning, reason, format!("{service}: {run}"));
            }
        }
        self.scheduled_runs.record(stack.namespace(), stack.name(), is_success);
    }
}

#[async_trait]
impl Controller for StackController {
    fn name(&self) -> &'static str {
        "stacks"
    }

    fn workers(&self) -> usize {
        WORKERS
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.stacks.clone())]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        *self.preparations.queue.lock() = queue.clone();
        let stacks = self.stacks.clone();
        let own_queue = queue.clone();
        let passes = self.latest_passes.clone();
        let enqueue = move |stack: ObjectKey| {
            if let Some(stack) = find_stack(&stacks, &stack) {
                own_queue.add_after(stack.key(), passes.delay_for(&stack));
            }
        };

        let mut subscriptions = self.workloads.subscribe(enqueue.clone());
        subscriptions.push(on_change(&self.pods, enqueue.clone()));
        subscriptions.push(self.policies.subscribe_to_changes(move |event| {
            event.old_and_new().filter_map(|policy| closed_by(policy)).for_each(&enqueue)
        }));

        let queue = queue.clone();
        let passes = self.latest_passes.clone();
        subscriptions.push(self.stacks.subscribe_to_changes(move |event| {
            match event.old.zip(event.new) {
                Some((old, new)) if is_progress(old, new) => {
                    queue.add_after(new.key(), passes.delay_for(new));
                }
                _ => event.newest().into_iter().for_each(|stack| queue.add(stack.key())),
            }
        }));
        subscriptions
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.stacks.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> status::Result<Action> {
        self.latest_passes.0.lock().insert(key.clone(), Instant::now());

        // The cache may not yet have the status that the previous pass has stored.
        let stored = if_found(
            pass.client().get(&Target::object(&Stack::gvr(), &key.namespace, &key.name)).await,
        )?;
        let earlier = self.memories.lock().remove(key);
        let Some(stack) = stored.map(Stack::from_value).transpose().map_err(Status::internal)?
        else {
            self.latest_passes.0.lock().remove(key);
            self.jobs.forget(&key.namespace, &key.name);
            self.scheduled_runs.forget(&key.namespace, &key.name);
            return Ok(Action::Await);
        };
        if stack.annotation(RESTORING).is_some() && !stack.is_deleting() {
            return Ok(Action::Await);
        }

        let earlier = earlier.filter(|(uid, _)| uid == stack.uid());
        let mut memory = earlier.map(|(_, memory)| memory).unwrap_or_default();
        let scope = Scope::new(self.context.clone(), &stack);
        let result = pass::Pass {
            scope,
            stack: &stack,
            memory: &mut memory,
            preparations: &self.preparations,
        }
        .run()
        .await;

        for reason in std::mem::take(&mut memory.refused_policies) {
            let message = format!(
                "Every pod can still reach a service of this stack, because its NetworkPolicy was \
                 refused: {reason}. Remove the cause; the policy is tried again every minute"
            );
            pass.event(&stack, EventType::Warning, "NotIsolated", message);
        }

        let status = result.as_ref().map_or(&stack.status, |(status, _)| status);
        let is_pending =
            status.observed_generation != stack.generation() || status.state == REMOVING;
        if stage(status) != Stage::Ended || status.is_operating() || is_pending {
            self.memories.lock().insert(key.clone(), (stack.uid().to_owned(), memory));
        }
        let (status, wake_in) = result?;
        self.report(&stack, &status, pass);
        self.report_runs(&stack, &status, pass);
        Ok(wake_in.map_or(Action::Await, Action::After))
    }
}
