//! Decides when a Stack gets a pass, and runs the preparations beside the passes.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::batch::v1::Job;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Context;
use super::error::{Error, Result};
use super::pass::{self, Memory, stage};
use super::prepare::{self, Prepared};
use super::scope::{Scope, if_found};
use crate::client::Target;
use crate::model::stack::kind::{Outcome, RESTORING, Stack, StackStatus, Stage, object_names};
use crate::object::annotations::STACK_LABEL;
use crate::object::{Status, status};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, CachedPod, Controller, EventType, Informer, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{JobKind, NamespacedJobs};

/// A pass may wait for a node.
const WORKERS: usize = 8;
const PREPARATIONS_MAX: usize = 16;
const PREPARATIONS_PER_NAMESPACE: usize = 2;
/// A change of a pod is followed by changes of its ReplicaSet and its Deployment, which one pass should see.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The same between deployments, when only the summary depends on it.
const IDLE_BATCH_DELAY: Duration = Duration::from_millis(500);

/// Returns the namespace and the name of the stack that an object belongs to.
fn stack_of<T: Object>(object: &T) -> Option<ObjectKey> {
    Some(ObjectKey::new(object.namespace(), object.label(STACK_LABEL)?))
}

pub(super) fn find_stack(stacks: &Informer<Stack>, stack: &ObjectKey) -> Option<Arc<Stack>> {
    let mut candidates = object_names(&stack.name)
        .into_iter()
        .filter_map(|name| stacks.get(&stack.namespace, &name));
    candidates.find(|candidate| candidate.stack_name() == stack.name)
}

fn on_change<T: Object>(
    objects: &Informer<T>,
    handle: impl Fn(ObjectKey) + Send + Sync + 'static,
) -> Subscription {
    objects.subscribe_to_changes(move |event| {
        event.newest().and_then(|object| stack_of(&**object)).into_iter().for_each(&handle)
    })
}

/// The caches of the kinds that services become.
pub(super) struct Workloads(Informer<Deployment>, Informer<DaemonSet>, Informer<Job>);

impl Workloads {
    pub(super) fn new(informers: &Informers) -> Self {
        Self(informers.of(), informers.of(), informers.of())
    }

    pub(super) fn caches(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.0.clone()), Arc::new(self.1.clone()), Arc::new(self.2.clone())]
    }

    /// Calls `handle` with the stack of each workload that changes.
    pub(super) fn subscribe(
        &self,
        handle: impl Fn(ObjectKey) + Clone + Send + Sync + 'static,
    ) -> Vec<Subscription> {
        vec![
            on_change(&self.0, handle.clone()),
            on_change(&self.1, handle.clone()),
            on_change(&self.2, handle),
        ]
    }

    pub(super) fn stacks(&self) -> Vec<ObjectKey> {
        fn of<T: Object>(objects: &Informer<T>) -> Vec<ObjectKey> {
            objects.list("").iter().filter_map(|object| stack_of(&**object)).collect()
        }
        [of(&self.0), of(&self.1), of(&self.2)].concat()
    }
}

pub(super) enum Progress {
    /// With what it is doing, if that is worth telling.
    Running(String),
    Done(Box<Result<Prepared>>),
}

/// A preparation that has been started. Dropping it cancels the preparation.
pub(super) struct Started {
    progress: Arc<Mutex<Progress>>,
    _cancel: DropGuard,
}

impl Started {
    pub(super) fn take_progress(&self) -> Progress {
        std::mem::replace(&mut self.progress.lock(), Progress::Running(String::new()))
    }
}

pub(super) struct Preparations {
    tasks: Tasks,
    turns: Turns,
    queue: Mutex<Queue<ObjectKey>>,
}

impl Preparations {
    pub(super) fn new(tasks: &Tasks) -> Self {
        let turns = Turns::with_share(PREPARATIONS_MAX, PREPARATIONS_PER_NAMESPACE);
        Self { tasks: tasks.clone(), turns, queue: Mutex::new(Queue::new()) }
    }

    pub(super) fn start(&self, scope: &Scope, stack: Stack) -> Started {
        let progress = Arc::new(Mutex::new(Progress::Running(String::new())));
        let cancelled = CancellationToken::new();
        let started =
            Started { progress: progress.clone(), _cancel: cancelled.clone().drop_guard() };

        let queue = self.queue.lock().clone();
        let key = stack.key();
        let publish = move |latest: Progress| {
            *progress.lock() = latest;
            queue.add(key.clone());
        };

        let scope = scope.clone();
        let turns = self.turns.clone();
        let work = async move {
            let _turn = turns.acquire(&Tenant::namespace(&scope.namespace)).await;
            let rollout = stack.status.deployment.clone().unwrap_or_default();
            let report = |message| publish(Progress::Running(message));

            let result = AssertUnwindSafe(prepare::run(&scope, &stack, &rollout, &report))
                .catch_unwind()
                .await;
            let result = result.unwrap_or_else(|_panic| {
                Err(Error::Refused("the controller has failed; see the master's log".to_owned()))
            });
            publish(Progress::Done(Box::new(result)));
        };

        let stop = self.tasks.stop_token();
        self.tasks.spawn_once("preparation of a stack", async move {
            stop.run_until_cancelled(cancelled.run_until_cancelled(work.boxed())).await;
        });
        started
    }
}

pub(super) struct StackController {
    context: Arc<Context>,
    stacks: Informer<Stack>,
    workloads: Workloads,
    pods: Informer<CachedPod>,
    preparations: Preparations,
    /// Of the Stacks that are being deployed, with their UIDs.
    memories: Mutex<HashMap<ObjectKey, (String, Memory)>>,
    jobs: NamespacedJobs,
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
            preparations: Preparations::new(tasks),
            memories: Mutex::default(),
            jobs: NamespacedJobs::new(JobKind::STACKS),
        }
    }

    /// Records an event when a deployment has ended, and raises the alert while the latest one has failed.
    fn report(&self, stack: &Stack, status: &StackStatus, pass: &Pass) {
        let Some(rollout) = &status.deployment else { return };
        self.jobs.record(stack.namespace(), stack.name(), rollout.outcome != Outcome::Failed);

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
        let enqueue = move |stack: ObjectKey| {
            if let Some(stack) = find_stack(&stacks, &stack) {
                let is_active = stack.status.is_deploying() || stack.is_deleting();
                own_queue
                    .add_after(stack.key(), if is_active { BATCH_DELAY } else { IDLE_BATCH_DELAY });
            }
        };

        let queue = queue.clone();
        let mut subscriptions = self.workloads.subscribe(enqueue.clone());
        subscriptions.push(on_change(&self.pods, enqueue));
        subscriptions.push(self.stacks.subscribe_to_changes(move |event| {
            event.newest().into_iter().for_each(|stack| queue.add(stack.key()))
        }));
        subscriptions
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.stacks.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> status::Result<Action> {
        // The cache may not yet have the status that the previous pass has stored.
        let stored = if_found(
            pass.client().get(&Target::object(&Stack::gvr(), &key.namespace, &key.name)).await,
        )?;
        let earlier = self.memories.lock().remove(key);
        let Some(stack) = stored.map(Stack::from_value).transpose().map_err(Status::internal)?
        else {
            self.jobs.forget(&key.namespace, &key.name);
            return Ok(Action::Await);
        };
        if stack.annotation(RESTORING).is_some() && !stack.is_deleting() {
            return Ok(Action::Await);
        }

        let earlier = earlier.filter(|(uid, _)| uid == stack.uid() && !stack.is_deleting());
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

        if stage(result.as_ref().map_or(&stack.status, |(status, _)| status)) != Stage::Ended {
            self.memories.lock().insert(key.clone(), (stack.uid().to_owned(), memory));
        }
        let (status, wake_in) = result?;
        self.report(&stack, &status, pass);
        Ok(wake_in.map_or(Action::Await, Action::After))
    }
}
