//! Checks each day whether the tags of a stack have new images, and submits the automatic updates.
//!
//! This is a controller of its own, so that a slow registry delays no deployment. It writes only
//! `status.newImages`, and only between requests. An update is a request like any other, which
//! `prepare::new_images` turns into a revision.
//!
//! | module | purpose |
//! |---|---|
//! | [`plan`] | what the status says, and which images may be applied |
//! | [`registries`] | the questions to the nodes, and their recent answers |
//! | [`automatic`] | submits an update as the author of the latest revision |

mod automatic;
pub(super) mod plan;
pub(super) mod registries;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Namespace, Node};
use sha2::{Digest, Sha256};

use self::plan::{DAY, Source};
use self::registries::{ANSWER_LIFETIME, Registries, Round};
use super::error::{Error, Result};
use super::history::IMAGES_MAX;
use super::live::Live;
use super::scope::{Context, Scope};
use crate::client::{ListOptions, WriteOptions};
use crate::compose::record::Record;
use crate::model::stack::kind::{RESTORING, Revision, Stack, StackStatus};
use crate::model::stack::new_images::{CHECK_IMAGES, ImageChecks};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Status, status};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, EventType, Informer, Object, ObjectKey, Queue};
use crate::stdx::crypto::sha256_hex;
use crate::stdx::tasks::background_job::{JobKind, NamespacedJobs};

/// The checks of one cluster's stacks are spread over this time.
const SPREAD: Duration = Duration::from_secs(ANSWER_LIFETIME.as_secs() / 2);
/// The stack controller still writes the status just after a deployment.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// After so many failed checks in a row, which take seven hours, a stack that relies on them has an alert.
const FAILURES_BEFORE_ALERT: u32 = 4;

pub(super) struct NewImages {
    context: Arc<Context>,
    stacks: Informer<Stack>,
    registries: Registries,
    jobs: NamespacedJobs,
}

/// Whether no request is in progress, or waits for the stack controller.
fn is_idle(stack: &Stack) -> bool {
    let status = &stack.status;
    status.observed_generation == stack.generation()
        && !(status.is_deploying() || status.is_operating())
        && !(stack.is_deleting() || stack.annotation(RESTORING).is_some())
}

fn request_of(stack: &Stack) -> &str {
    stack.annotation(CHECK_IMAGES).unwrap_or("")
}

/// Whether there is anything to check or to answer. A stack of builds and loaded images costs nothing.
fn is_concerned(stack: &Stack) -> bool {
    let may_have_tags = plan::running(&stack.status).is_some_and(|revision| {
        let images = &revision.images;
        images.is_empty()
            || images.len() == IMAGES_MAX
            || images.values().any(|pin| !pin.digest.is_empty())
    });
    // The original of a copy announces the same images.
    (may_have_tags && stack.status.copy.is_none())
        || stack.status.new_images.is_some()
        || !request_of(stack).is_empty()
}

/// Whether a person has asked for an update. That request asks the registries itself, and stores no result.
fn is_updated_by_hand(stack: &Stack) -> bool {
    stack.spec.update.is_some() && !stack.spec.unattended
}

/// Identifies the records of the revision that runs and of the latest one, and an update that added none.
fn records_of(stack: &Stack) -> String {
    let status = &stack.status;
    let update = is_updated_by_hand(stack).then(|| stack.generation());
    let records = [plan::running(status), status.latest_accepted()].map(|own| own?.record.as_ref());
    sha256_hex(serde_json::json!([records, update]).to_string())[..16].to_owned()
}

async fn read_record(scope: &Scope, revision: Option<&Revision>) -> Result<Record> {
    let parts = revision.and_then(|revision| revision.record.as_ref());
    Ok(scope.read_record_if_whole(parts).await?.unwrap_or_default())
}

/// Returns a stack's time of day. Each cluster has its own, and its stacks follow each other closely enough
/// to share the answers.
async fn slot_of(scope: &Scope, stack: &Stack) -> Result<i64> {
    let system = scope.get::<Namespace>("", SYSTEM_NAMESPACE).await?.unwrap_or_default();
    let number = |uid: &str| {
        let hash = Sha256::digest(uid);
        i64::from(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
    };
    Ok(number(system.uid()) + number(stack.uid()) % SPREAD.as_secs().cast_signed())
}

impl NewImages {
    pub(super) fn new(context: Arc<Context>, stacks: Informer<Stack>) -> Self {
        let jobs = NamespacedJobs::new(JobKind::IMAGE_CHECKS);
        Self { context, stacks, registries: Registries::default(), jobs }
    }

    async fn look(&self, scope: &Scope, stack: &Stack, pass: &Pass) -> Result<Action> {
        let status = &stack.status;
        let mut checks = status.new_images.clone().unwrap_or_default();
        self.refresh(scope, stack, &mut checks).await?;

        let now = self.context.clock.now();
        let obstacle = automatic::obstacle(scope, stack, &checks).await?;
        plan::explain(&mut checks, status, obstacle.as_deref(), now);
        if status.new_images.as_ref() != Some(&checks) {
            // The write brings another look.
            return store(scope, stack, checks, pass).await.map(|()| Action::Await);
        }

        let is_missed = checks.failures >= FAILURES_BEFORE_ALERT
            && checks.images.values().any(|own| !own.error.is_empty() && !own.windows.is_empty());
        self.jobs.record(stack.namespace(), stack.name(), !is_missed);

        let mut wake_in = checks.next_at.map(|next| next.duration_since(now).unsigned_abs());
        if obstacle.is_none() {
            wake_in = automatic::run(scope, stack, &checks).await?.into_iter().chain(wake_in).min();
        }
        Ok(wake_in.map_or(Action::Await, Action::After))
    }

    /// Follows a change of the revision, and makes the check if one is due.
    async fn refresh(&self, scope: &Scope, stack: &Stack, checks: &mut ImageChecks) -> Result<()> {
        let status = &stack.status;
        let now = self.context.clock.now();
        let is_asked = !request_of(stack).is_empty() && request_of(stack) != checks.request;
        // A time that is too far ahead comes from a clock that was wrong.
        let is_due = checks.next_at.is_some_and(|next| next <= now || next > now + DAY * 2);
        let records = records_of(stack);
        if !is_asked && !is_due && checks.records == records {
            return Ok(());
        }

        let running = read_record(scope, plan::running(status)).await?;
        let latest = read_record(scope, status.latest_accepted()).await?;
        let is_void = plan::follow(checks, &running, &latest);

        // An update may have been rolled back before this controller has seen it.
        let may_have_missed = stack.spec.rollback.is_some()
            && status.history.iter().any(|revision| revision.is_update)
            && checks.images.values().all(|image| image.update.is_none())
            && !is_void;
        let is_outdated = is_updated_by_hand(stack) || may_have_missed;
        let is_fresh = is_asked || (is_outdated && checks.records != records);
        checks.records = records;

        if is_fresh || is_due || is_void {
            self.check(scope, status, &running, checks, is_fresh).await?;
            request_of(stack).clone_into(&mut checks.request);
            checks.next_at = None;
        }
        if checks.images.values().all(|image| image.running.is_empty()) {
            checks.next_at = None;
        } else if checks.next_at.is_none() {
            let slot = slot_of(scope, stack).await?;
            checks.next_at = Some(plan::next_check(now, slot, checks.failures));
        }
        Ok(())
    }

    async fn check(
        &self,
        scope: &Scope,
        status: &StackStatus,
        record: &Record,
        checks: &mut ImageChecks,
        is_fresh: bool,
    ) -> Result<()> {
        let live = &Live::read(scope, &[]).await?;
        let nodes = &scope.list_of::<Node>("", &ListOptions::default()).await?;
        let round = Round { registries: &self.registries, scope, live, nodes, is_fresh };

        for (name, users) in plan::users(record) {
            let Source::Registry(pin) = plan::source(record, name, &users) else { continue };
            let Some(image) = checks.images.get_mut(name) else { continue };
            match round.newest(users[0], pin, Some(image)).await {
                Ok(newest) => plan::record(name, image, newest, status),
                Err(Error::Refused(reason)) => image.error = reason,
                Err(passing) => return Err(passing),
            }
        }

        let has_failed = checks.images.values().any(|image| !image.error.is_empty());
        checks.failures = if has_failed { checks.failures.saturating_add(1) } else { 0 };
        checks.checked_at = Some(self.context.clock.now());
        Ok(())
    }
}

/// Stores the results and records their events, unless a request has come meanwhile.
async fn store(scope: &Scope, stack: &Stack, checks: ImageChecks, pass: &Pass) -> Result<()> {
    // The check may have taken long, and the summary of the services may have changed meanwhile.
    let latest = scope.get::<Stack>(stack.namespace(), stack.name()).await?;
    let is_same = |latest: &Stack| {
        (latest.uid(), latest.generation()) == (stack.uid(), stack.generation()) && is_idle(latest)
    };
    let Some(mut latest) = latest.filter(is_same) else { return Ok(()) };

    let earlier = latest.status.new_images.replace(checks.clone()).unwrap_or_default();
    let mut manifest = latest.to_manifest();
    manifest["status"] = serde_json::json!(latest.status);
    scope
        .client()
        .update(&latest.target().sub("status"), manifest, &WriteOptions::default())
        .await?;

    for (name, image) in &checks.images {
        let known = earlier.images.get(name).and_then(|earlier| earlier.notice.as_ref());
        if let Some(notice) = image.notice.as_ref().filter(|notice| Some(*notice) != known) {
            pass.event(stack, EventType::Normal, "NewImage", format!("There is {}", notice.text));
        }
        if !image.error.is_empty() && checks.checked_at != earlier.checked_at {
            let message = format!("Cannot check {name}: {}", image.error);
            pass.event(stack, EventType::Warning, JobKind::IMAGE_CHECKS.reason, message);
        }
    }
    Ok(())
}

#[async_trait]
impl Controller for NewImages {
    fn name(&self) -> &'static str {
        "stack-images"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.stacks.clone())]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.stacks.subscribe_to_changes(move |event| {
            let Some(stack) = event.newest() else { return };

            // A user waits for the answer to a new request.
            match event.old.is_some_and(|old| request_of(old) != request_of(stack)) {
                true => queue.add(stack.key()),
                false => queue.add_after(stack.key(), BATCH_DELAY),
            }
        })]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.stacks.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> status::Result<Action> {
        let Some(cached) = self.stacks.get_by_key(key) else {
            self.jobs.forget(&key.namespace, &key.name);
            return Ok(Action::Await);
        };
        if !is_idle(&cached) || !is_concerned(&cached) {
            return Ok(Action::Await);
        }

        // The cache may not yet have the results of the previous look, and a check must not be made twice.
        let scope = &Scope::new(self.context.clone(), &cached);
        let looked = async {
            match scope.get::<Stack>(&key.namespace, &key.name).await?.filter(is_idle) {
                Some(stack) => self.look(scope, &stack, pass).await,
                None => Ok(Action::Await),
            }
        };
        Box::pin(looked).await.map_err(|error| match error {
            Error::Passing(status) => status,
            refusal => Status::internal(refusal),
        })
    }
}
