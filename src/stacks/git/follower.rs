//! The task of one stack that follows a branch: it polls, and decides when a commit is tried.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use rand::Rng as _;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::status::bounded;
use crate::client::{ListOptions, WriteOptions};
use crate::interfaces::fan_out::NodeCall;
use crate::model::stack::git::{Commit, GitSource, GitState, GitStatus, Login, StoredCredentials};
use crate::model::stack::git_calls::{Call, Failure, Head, NODE_SERVICE, Remote, Reply};
use crate::model::stack::kind::Stack;
use crate::object::Status;
use crate::object::stack::Submission;
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stacks::error::Error;
use crate::stacks::nodes;
use crate::stacks::scope::{Author, Context, Scope};
use crate::stdx::budget::{MIB, Tenant, Turns};

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The least time between two polls, however many webhooks arrive.
const POLL_PAUSE: Duration = Duration::from_secs(2);
/// The time after a first failed poll. It doubles until it reaches the stack's interval.
const POLL_RETRY: Duration = Duration::from_secs(5);
/// A repository that has answered before is reported only after so many polls have failed in a row.
const FAILED_POLLS_MIN: u32 = 4;
/// The time after a commit's first attempt has failed for a reason that may pass. It doubles each time.
const COMMIT_RETRY: Duration = Duration::from_secs(60);
const ATTEMPTS_MAX: u32 = 6;
const CONFLICTS_MAX: usize = 20;
const REPLY_BYTES_MAX: usize = 48 * MIB;

/// What the tasks of all stacks have in common.
pub(super) struct Shared {
    pub stacks: Informer<Stack>,
    context: Arc<Context>,
    polls: Turns,
    /// A loaded commit stays in memory during its builds.
    commits: Turns,
}

impl Shared {
    pub(super) fn new(context: Arc<Context>, stacks: Informer<Stack>) -> Self {
        Self { stacks, context, polls: Turns::with_share(8, 2), commits: Turns::with_share(8, 2) }
    }
}

pub(super) struct Follower {
    pub scope: Scope,
    pub source: GitSource,
    /// The node that has answered the latest poll. It has the cache of the stack's builds.
    node: Option<String>,
    shared: Arc<Shared>,
    uid: String,
    /// The request that it carries out.
    request: Submission,
    credentials: Option<StoredCredentials>,
    login: Option<Login>,
    wake: Arc<Notify>,
    failed_polls: u32,
    retry_at: Instant,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let is_passing = matches!(error, Error::Passing(_));
        Self { message: error.to_string(), is_passing, ..Self::default() }
    }
}

/// Returns the failure of one of the controller's own steps, which may succeed later.
pub(super) fn passing(cause: impl ToString) -> Failure {
    Failure { message: cause.to_string(), is_passing: true, ..Failure::default() }
}

impl Follower {
    pub(super) fn new(
        shared: Arc<Shared>,
        stack: &Stack,
        git: &GitStatus,
        wake: Arc<Notify>,
    ) -> Self {
        Self {
            scope: Scope::new(shared.context.clone(), stack),
            source: git.source.clone(),
            node: None,
            shared,
            uid: stack.uid().to_owned(),
            request: git.author.clone(),
            credentials: git.credentials.clone(),
            login: None,
            wake,
            failed_polls: 0,
            retry_at: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            if let Err(error) = Box::pin(self.look()).await {
                let Scope { namespace, name: stack, .. } = &self.scope;
                tracing::debug!(namespace, stack, %error, "failed to note the state of a branch");
            }

            let mut delay = self.source.poll_seconds.map_or(POLL_INTERVAL, Duration::from_secs);
            if let Some(doublings) = self.failed_polls.checked_sub(1) {
                delay = delay.min(POLL_RETRY * (1 << doublings.min(10)));
            }
            // The stacks start together after a restart, and should not poll together for ever.
            let delay = delay.mul_f64(rand::rng().random_range(0.9..1.0));

            tokio::time::sleep(POLL_PAUSE).await;
            let _ =
                tokio::time::timeout(delay.saturating_sub(POLL_PAUSE), self.wake.notified()).await;
        }
    }

    /// Polls once, and takes the newest commit as far as it can go.
    async fn look(&mut self) -> Reply<()> {
        let key = ObjectKey::new(&self.scope.namespace, &self.scope.object_name);
        let cached = self.shared.stacks.get_by_key(&key);
        let Some(known) = cached.as_ref().and_then(|stack| stack.status.git.as_ref()) else {
            return Ok(());
        };

        let head = match self.poll(known).await {
            Ok(head) => head,
            Err(failure) => return self.note_failed_poll(known, &failure).await,
        };
        self.failed_polls = 0;

        let host_key = head.host_key.filter(|_key| known.host_key.is_empty());
        if host_key.is_some() || !known.poll_error.is_empty() || self.source.branch.is_none() {
            let noted = self.update(|git| {
                git.poll_error.clear();
                git.source.branch.get_or_insert_with(|| head.branch.clone());
                git.host_key.extend(host_key.clone().filter(|_key| git.host_key.is_empty()));
            });
            self.source = noted.await?.source;
        }

        let is_due = |git: &GitStatus| match &git.commit {
            Some(commit) if commit.id == head.commit => {
                matches!(git.state, GitState::Loading | GitState::Building)
                    && Instant::now() >= self.retry_at
            }
            _ => true,
        };
        // The cache may lack the latest status.
        if is_due(known) && self.until_idle().await?.status.git.as_deref().is_some_and(is_due) {
            self.attempt(head.commit.clone()).await?;
        }
        Ok(())
    }

    async fn poll(&mut self, known: &GitStatus) -> Reply<Head> {
        let _turn = self.shared.polls.acquire(&Tenant::namespace(&self.scope.namespace)).await;
        if self.node.is_none() {
            self.node = Some(self.choose_node().await?);
        }

        // The Secret is read as the author, so only who may read a token can have it sent anywhere.
        let author = self.author().await?;
        if self.login.is_none()
            && let Some(credentials) = &self.credentials
        {
            self.login = Some(author.read(&credentials.data).await?);
        }

        let remote = self.remote(known).await?;
        self.call(&Call::Head { remote, branch: self.source.branch.clone() }).await
    }

    /// Returns the first node that takes pods. After a failed poll, it is the next one.
    async fn choose_node(&self) -> Reply<String> {
        let mut all = self.scope.list_of::<Node>("", &ListOptions::default()).await?;
        all.retain(nodes::is_ready);

        let takes_pods = |node: &Node| nodes::refusal(node, &Pod::default()).is_none();
        if all.iter().any(takes_pods) {
            all.retain(takes_pods);
        }
        let node = all.get(self.failed_polls as usize % all.len().max(1));
        node.map(|node| node.name().to_owned()).ok_or_else(|| passing("no node is ready"))
    }

    async fn note_failed_poll(&mut self, known: &GitStatus, failure: &Failure) -> Reply<()> {
        self.node = None;
        self.failed_polls += 1;

        // The text may differ each time, so it is written only twice for one outage.
        let is_first_contact = known.commit.is_none() && known.poll_error.is_empty();
        if is_first_contact || self.failed_polls == FAILED_POLLS_MIN {
            self.update(|git| git.poll_error = bounded(&failure.message)).await?;
        }
        Ok(())
    }

    async fn attempt(&mut self, id: String) -> Reply<()> {
        let _turn = self.shared.commits.acquire(&Tenant::namespace(&self.scope.namespace)).await;

        // The attempt is counted first, so that even a build that brings the host down is given up.
        let begun = self.update(|git| {
            if git.commit.as_ref().is_none_or(|commit| commit.id != id) {
                git.new_volumes &= git.commit.is_none();
                git.commit = Some(Commit { id: id.clone(), subject: String::new() });
                git.attempts = 0;
            }
            git.attempts += 1;
            git.state = GitState::Loading;
            git.message.clear();
            git.missing_variables.clear();
            git.waiting = None;
        });
        let attempts = begun.await?.attempts;

        let result = match attempts > ATTEMPTS_MAX {
            true => Err(passing("it has been interrupted each time")),
            false => Box::pin(self.deploy(&id)).await,
        };
        let Err(failure) = result else { return Ok(()) };

        let is_retried = failure.is_passing && attempts < ATTEMPTS_MAX;
        if is_retried {
            self.retry_at = Instant::now() + COMMIT_RETRY * (1 << (attempts - 1));
        }
        let noted = self.update(|git| {
            git.message = bounded(&failure.message);
            git.missing_variables.clone_from(&failure.missing_variables);
            git.state = match failure.missing_variables.is_empty() {
                false => GitState::NeedsVariables,
                true if is_retried => GitState::Loading,
                true => GitState::Failed,
            };
        });
        noted.await.map(drop)
    }

    pub(super) async fn author(&self) -> Reply<Author> {
        Ok(self.scope.author(&self.request).await?)
    }

    pub(super) async fn remote(&self, git: &GitStatus) -> Reply<Remote> {
        let namespace = self.scope.get::<Namespace>("", &self.scope.namespace).await?;
        let mut remote = Remote {
            url: self.source.url.clone(),
            host_key: Some(git.host_key.clone()).filter(|key| !key.is_empty()),
            namespace: namespace.ok_or_else(|| passing("the namespace is gone"))?.metadata,
            ..Remote::default()
        };

        match self.login.clone() {
            Some(Login::Token(token)) => remote.token = Some(token),
            Some(Login::Key(key)) => remote.ssh_key = Some(key),
            None => {}
        }
        Ok(remote)
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, call: &Call) -> Reply<T> {
        let call = NodeCall {
            service: NODE_SERVICE,
            path: "",
            body: serde_json::to_vec(call).map_err(passing)?.into(),
            timeout: call.timeout(),
            bytes_max: REPLY_BYTES_MAX,
        };
        let nodes = Vec::from_iter(self.node.clone());
        let mut gathered =
            self.scope.context.nodes.gather_from(nodes, &call).await.map_err(passing)?;

        let Some((node, json)) = gathered.responses.pop() else {
            return Err(gathered.failures.pop().map_or(passing("no node answers"), passing));
        };
        // The decoder's error could quote a private value.
        let reply = serde_json::from_slice::<Reply<T>>(&json);
        reply.map_err(|_| passing(format!("the answer of the node {node} cannot be read")))?
    }

    /// Returns the stored Stack, unless it no longer follows because of this task's request.
    pub(super) async fn read(&self) -> Reply<Stack> {
        let stack = self.scope.get::<Stack>(&self.scope.namespace, &self.scope.object_name).await?;
        let is_own = |stack: &Stack| {
            let git = stack.status.git.as_ref();
            git.is_some_and(|git| git.author == self.request)
                && stack.uid() == self.uid
                && !stack.is_deleting()
        };
        stack.filter(is_own).ok_or_else(|| passing("a later request has taken its place"))
    }

    /// Returns the Stack once no request is in progress. A commit overtakes neither a person's request, nor
    /// the migration of an earlier commit.
    pub(super) async fn until_idle(&self) -> Reply<Stack> {
        let mut changes = self.shared.stacks.changes();
        loop {
            let stack = self.read().await?;
            let status = &stack.status;
            let is_busy = status.observed_generation != stack.generation()
                || status.is_deploying()
                || status.is_operating()
                || status.git.as_ref().is_some_and(|git| git.state == GitState::Deploying);
            if !is_busy {
                return Ok(stack);
            }

            changes.changed().await.map_err(passing)?;
            tokio::time::sleep(POLL_PAUSE / 4).await;
        }
    }

    /// Changes the stored `status.git`, and returns it. The passes write the same status.
    pub(super) async fn update(&self, change: impl Fn(&mut GitStatus)) -> Reply<GitStatus> {
        let mut conflict = Status::unavailable("");
        for _ in 0..CONFLICTS_MAX {
            let mut stack = self.read().await?;
            let git = stack.status.git.get_or_insert_default();
            change(git);
            let git = GitStatus::clone(git);

            let mut object = stack.to_manifest();
            object["status"] = serde_json::json!(stack.status);
            let target = stack.target().sub("status");
            match self.scope.client().update(&target, object, &WriteOptions::default()).await {
                Err(status) if status.is_conflict() => conflict = status,
                written => return written.map(|_stack| git).map_err(passing),
            }
        }
        Err(passing(conflict))
    }
}
