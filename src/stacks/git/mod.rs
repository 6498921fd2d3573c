//! Submits the commits of the branch that a stack follows.
//!
//! Each such stack has a task, which does what `ctl stack deploy` would do, as the user who has asked for the
//! following. The task ends when another request takes the place of that one. A poll that finds no new
//! commit writes nothing.
//!
//! | module | purpose |
//! |---|---|
//! | [`status`] | what a pass notes of a request, and of a commit's deployment |
//! | [`follower`] | the task of one stack: its polls and its retries |
//! | [`commit`] | loads, checks, builds and submits one commit |

mod commit;
mod follower;
mod status;

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::follower::{Follower, Shared};
pub(super) use self::status::{note_outcome, take_request};
use super::scope::Context;
use crate::model::stack::git::{GitStatus, POLL};
use crate::model::stack::kind::{RESTORING, Stack};
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, EventType, Informer, Object, ObjectKey, Queue};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{JobKind, NamespacedJobs};

/// The task of a stack. Dropping this ends the task.
struct Running {
    uid: String,
    /// The generation of the request that it carries out.
    generation: i64,
    /// The latest value of [`POLL`].
    poll: Option<String>,
    /// The problem of which an event has told.
    problem: Option<String>,
    wake: Arc<Notify>,
    ended: CancellationToken,
    _end: DropGuard,
}

/// Starts and ends the tasks, and reports their problems.
pub(super) struct GitController {
    shared: Arc<Shared>,
    tasks: Tasks,
    running: Mutex<HashMap<ObjectKey, Running>>,
    jobs: NamespacedJobs,
}

impl GitController {
    pub(super) fn new(context: Arc<Context>, stacks: Informer<Stack>, tasks: &Tasks) -> Self {
        Self {
            shared: Arc::new(Shared::new(context, stacks)),
            tasks: tasks.clone(),
            running: Mutex::default(),
            jobs: NamespacedJobs::new(JobKind::STACK_GIT),
        }
    }

    fn start(&self, stack: &Stack, git: &GitStatus) -> Running {
        let wake = Arc::new(Notify::new());
        let follower = Follower::new(self.shared.clone(), stack, git, wake.clone());

        let ended = self.tasks.stop_token().child_token();
        let token = ended.clone();
        self.tasks.spawn_once("Git branch of a stack", async move {
            // After a panic, the next resync starts the task again.
            let _end = token.clone().drop_guard();
            token.run_until_cancelled(follower.run().boxed()).await;
        });

        Running {
            uid: stack.uid().to_owned(),
            generation: git.author.generation,
            poll: stack.annotation(POLL).map(str::to_owned),
            problem: None,
            wake,
            _end: ended.clone().drop_guard(),
            ended,
        }
    }
}

#[async_trait]
impl Controller for GitController {
    fn name(&self) -> &'static str {
        "stack-git"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.shared.stacks.clone())]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.shared.stacks.subscribe_to_changes(move |event| {
            let following = event.old_and_new().filter(|stack| stack.status.git.is_some());
            following.for_each(|stack| queue.add(stack.key()));
        })]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let stacks = self.shared.stacks.list("");
        let following = stacks.iter().filter(|stack| stack.status.git.is_some());
        following.map(|stack| stack.key()).chain(self.running.lock().keys().cloned()).collect()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let earlier = self.running.lock().remove(key);
        let stack = self.shared.stacks.get_by_key(key);
        let stack =
            stack.filter(|stack| !stack.is_deleting() && stack.annotation(RESTORING).is_none());
        let git = stack.as_ref().and_then(|stack| stack.status.git.as_deref());
        let Some((stack, git)) = stack.as_deref().zip(git) else {
            self.jobs.forget(&key.namespace, &key.name);
            return Ok(Action::Await);
        };

        let earlier = earlier.filter(|earlier| {
            earlier.uid == stack.uid()
                && earlier.generation == git.author.generation
                && !earlier.ended.is_cancelled()
        });
        let mut running = earlier.unwrap_or_else(|| self.start(stack, git));
        if running.poll.as_deref() != stack.annotation(POLL) {
            running.poll = stack.annotation(POLL).map(str::to_owned);
            running.wake.notify_one();
        }

        let problem = git.problem();
        self.jobs.record(&key.namespace, &key.name, problem.is_none());
        if let Some(text) = problem.clone().filter(|_text| problem != running.problem) {
            pass.event(stack, EventType::Warning, JobKind::STACK_GIT.reason, text);
        }
        running.problem = problem;

        self.running.lock().insert(key.clone(), running);
        Ok(Action::Await)
    }
}
