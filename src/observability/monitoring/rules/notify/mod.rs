//! Tells people of alerts by chat and mail, and calls the heartbeat URLs.
//!
//! [`announced`] finds the news about a [`topic`], [`ledger`] decides whose turn it is, [`message`] writes
//! the text and [`transport`] sends it. Receivers do not wait for each other. What each has accepted is kept
//! in a ConfigMap, so the next leader repeats at most the last message, and still reports the recoveries.

mod announced;
mod ledger;
mod message;
mod notices;
#[cfg(test)]
mod tests;
mod topic;
mod transport;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::json;
use tokio::time::Instant;

use self::ledger::Ledger;
pub(super) use self::message::{Message, route_of};
pub(super) use self::notices::Notices;
use self::topic::News;
pub(super) use self::transport::{Courier, Network};
use super::answer::Answer;
use super::group::RESTORE_INTERVALS;
use super::status::GroupReport;
use super::{RuleStatus, Shared, delivery};
use crate::client::{PatchKind, Target, WriteOptions};
use crate::model::alerting::{
    HEARTBEAT, NAMESPACE, RECEIVER_LABEL, ReceiverSettings, ReceiverState, ReceiverStatus,
    TestResult, receiver_name,
};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// The ConfigMap of the ledgers. Its keys are the UIDs of the receivers' Secrets.
const LEDGERS: &str = "clusterd-alert-messages";
const LEDGERS_BYTES_MAX: usize = 512 << 10;
const RETRY: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(120));
/// The wait for further alerts, unless rules are evaluated more often.
const GROUP_WAIT: Duration = Duration::from_secs(10);
/// The shortest time between two messages. Telegram has the lowest rate: 20 messages a minute in a group.
const MESSAGE_GAP: Duration = Duration::from_secs(3);
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(60);
/// A group that has not been evaluated for this many intervals stops the heartbeat.
const STALE_INTERVALS: i64 = 3;
/// The time limit for sending a message. It is long, because some mail servers delay their greeting on
/// purpose.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for test messages. Another master waits 15 seconds for the leader's results.
const TEST_TIMEOUT: Duration = Duration::from_secs(12);

/// Serves the receivers. A change of one does not interrupt the others. Never returns.
pub(super) async fn run(shared: &Shared) {
    let interval = shared.context.options.rule_evaluation_interval.as_millis() as i64;
    let settled_at = shared.now() + RESTORE_INTERVALS * interval;

    let mut changes = shared.receivers.changes();
    shared.receivers.synced().await;

    let mut served = HashSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for secret in shared.receivers.list("") {
            if served.insert(secret.name().to_owned()) {
                running.push(serve_until_changed(shared, secret, settled_at));
            }
        }

        // `shared` holds the sender of `changes`.
        tokio::select! {
            _ = changes.changed() => {}
            Some(secret) = running.next() => {
                served.remove(secret.name());
            }
        }
    }
}

/// Serves one receiver, and returns its Secret once that has been changed or deleted.
async fn serve_until_changed(shared: &Shared, secret: Arc<Secret>, settled_at: i64) -> Arc<Secret> {
    let mut changes = shared.receivers.changes();
    let changed = async {
        while shared.receivers.get(NAMESPACE, secret.name()).as_ref() == Some(&secret) {
            let _ = changes.changed().await;
        }
    };

    tokio::select! {
        () = serve(shared, &secret, settled_at) => {}
        () = changed => {}
    }
    secret
}

fn ledgers_target() -> Target {
    Target::object(&ConfigMap::gvr(), NAMESPACE, LEDGERS)
}

/// Returns the saved ledgers, and deletes those of former receivers. Without them, alerts are sent again,
/// which is better than not sending any.
async fn load_ledgers(shared: &Shared) -> Value {
    let data = match shared.context.client.get(&ledgers_target()).await {
        Ok(mut object) => object["data"].take(),
        Err(error) => {
            if !error.is_not_found() {
                tracing::warn!(%error, "cannot read which alerts were sent; sending them again");
            }
            return Value::Null;
        }
    };

    let secrets = shared.receivers.list("");
    let keys: Vec<String> = data.as_object().iter().flat_map(|map| map.keys().cloned()).collect();
    for key in keys {
        if secrets.iter().all(|secret| secret.uid() != key) {
            // After a failure, the next leader deletes it.
            let _ = save_ledger(shared, &key, None).await;
        }
    }
    data
}

async fn save_ledger(shared: &Shared, key: &str, text: Option<&str>) -> Result<()> {
    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": NAMESPACE, "name": LEDGERS},
        "data": {key: text},
    });

    let client = &shared.context.client;
    let collection = Target::all(&ConfigMap::gvr(), NAMESPACE);
    let options = WriteOptions::default();
    match client.patch(&ledgers_target(), PatchKind::Merge, object.clone(), &options).await {
        Err(status) if status.is_not_found() => client.create(&collection, object, &options).await,
        other => other,
    }
    .map(drop)
}

/// One receiver whose settings are valid.
struct Notifier<'a> {
    shared: &'a Shared,
    secret: &'a Secret,
    settings: ReceiverSettings,
    job: BackgroundJob,
    retry: Retry,
    /// Whether the ConfigMap has the current state of the ledger.
    is_saved: bool,
}

/// Serves one receiver. Never returns, because its job would then no longer be reported.
async fn serve(shared: &Shared, secret: &Secret, settled_at: i64) {
    let job = BackgroundJob::with_target(JobKind::ALERT_DELIVERY, secret.name());
    let settings = match ReceiverSettings::of(secret) {
        Ok(settings) => settings,
        Err(error) => {
            tracing::warn!(receiver = secret.name(), %error, "the receiver's Secret is invalid");
            job.failed(error);
            return std::future::pending().await;
        }
    };

    let notifier =
        Notifier { shared, secret, settings, job, retry: Retry::new(RETRY), is_saved: true };
    if notifier.settings.is_heartbeat() {
        notifier.beat().await;
    } else {
        let saved = load_ledgers(shared).await[secret.uid()].take();
        notifier.announce(Ledger::restore(saved.as_str().unwrap_or(""), settled_at)).await;
    }
}

impl Notifier<'_> {
    async fn beat(mut self) {
        loop {
            if heartbeat_obstacle(self.shared).is_some() {
                tokio::time::sleep(RETRY.base).await;
            } else if self.deliver(&Message::default()).await {
                tokio::time::sleep(HEARTBEAT_PERIOD).await;
            }
        }
    }

    async fn announce(mut self, mut ledger: Ledger) {
        let shared = self.shared;
        let options = &shared.context.options;
        let interval = options.rule_evaluation_interval;
        shared.notices.start_watching();

        let mut changes = shared.reports.subscribe();
        let mut silence_changes = shared.silences.changes();
        loop {
            tokio::time::sleep(GROUP_WAIT.min(interval)).await;
            changes.mark_unchanged();

            while let Some(mut news) = self.next_news(&mut ledger).await {
                let message = message::compose(&mut news, options, &*shared.context.diagnose).await;
                if self.deliver(&message).await {
                    ledger.record(&news, shared.now());
                    self.save(&ledger).await;
                    tokio::time::sleep(MESSAGE_GAP).await;
                } else {
                    ledger.record_refusal(&news[0].topic.source);
                }
            }

            tokio::select! {
                _ = tokio::time::timeout(interval, changes.changed()) => {}
                // A silence is noted at once, because it may have ended again by the next round.
                _ = silence_changes.changed() => {
                    self.is_saved &= !ledger.observe(&message::firing_topics(shared), shared.now());
                }
            }
        }
    }

    /// Brings the ledger and its saved state up to date, and returns the content of the next message.
    async fn next_news(&mut self, ledger: &mut Ledger) -> Option<Vec<News>> {
        let firing = message::firing_topics(self.shared);
        let now = self.shared.now();
        let has_changed = ledger.observe(&firing, now);
        if has_changed || !self.is_saved {
            self.save(ledger).await;
        }
        ledger.due(&firing, now)
    }

    /// Saves the ledger. Messages are sent even if that fails, since a full or slow store is worth an alert.
    async fn save(&mut self, ledger: &Ledger) {
        let text = ledger.save(LEDGERS_BYTES_MAX / self.shared.receivers.len().max(1));
        let write = save_ledger(self.shared, self.secret.uid(), Some(&text));
        let result = tokio::time::timeout(GROUP_WAIT, write).await;

        // Another receiver may have created the ConfigMap first.
        if let Ok(Err(error)) = &result
            && error.code != 409
        {
            tracing::warn!(%error, "failed to save which alerts were sent");
        }
        self.is_saved = matches!(result, Ok(Ok(())));
    }

    /// Sends a message, and returns whether it was accepted. After a failure, it waits until the next attempt
    /// is due before it returns.
    async fn deliver(&mut self, message: &Message) -> bool {
        let receiver = self.secret.name();
        let deadline = Instant::now() + SEND_TIMEOUT;
        let result = self.shared.courier.send(&self.settings, message, deadline).await;
        self.job.record(&result);

        let Err(error) = result else {
            if self.retry.failures() > 0 {
                tracing::info!(receiver, "alerts are delivered again");
            }
            self.retry.reset();
            return true;
        };

        if self.retry.failures() == 0 {
            tracing::warn!(receiver, "failed to deliver alerts; retrying: {error:#}");
        }
        let asked = error.downcast_ref::<Answer>().and_then(|answer| answer.retry_after);
        tokio::time::sleep(self.retry.next_delay().max(asked.unwrap_or_default())).await;
        false
    }
}

/// Returns why an alert would reach nobody now. The heartbeat then stops, which is the only way to tell
/// anyone.
pub(super) fn heartbeat_obstacle(shared: &Shared) -> Option<&'static str> {
    if !are_rules_evaluated(shared) {
        return Some("no rules have been evaluated recently");
    }

    let secrets = shared.receivers.list("");
    let names: Vec<String> = (secrets.iter())
        .filter(|secret| secret.label(RECEIVER_LABEL) != Some(HEARTBEAT))
        .map(|secret| secret.name().to_owned())
        .chain(shared.context.options.receivers().into_iter().map(|receiver| receiver.name()))
        .collect();

    let mut jobs = names.iter().map(|it| BackgroundJob::with_target(JobKind::ALERT_DELIVERY, it));
    (!names.is_empty() && jobs.all(|job| job.is_failing()))
        .then_some("the last delivery to every receiver failed")
}

/// Returns whether all built-in groups work or, if they are turned off, any other group does.
fn are_rules_evaluated(shared: &Shared) -> bool {
    let now = shared.now();
    let groups = shared.reports.all();
    let mut built_in = (groups.iter())
        .filter(|group| group.definition.origin.namespace.is_none() && !group.rules.is_empty())
        .peekable();

    if built_in.peek().is_some() {
        built_in.all(|group| is_evaluated(group, now))
    } else {
        groups.iter().any(|group| is_evaluated(group, now))
    }
}

fn is_evaluated(group: &GroupReport, now: i64) -> bool {
    let oldest = now - STALE_INTERVALS * group.definition.interval;
    group.rules.iter().any(|rule| rule.error.is_none() && rule.last_evaluation.time > Some(oldest))
}

/// Returns how the last delivery to each receiver went.
pub(crate) fn receiver_states(status: &RuleStatus) -> Vec<ReceiverStatus> {
    let Some(shared) = status.running() else { return Vec::new() };
    shared.receivers.list("").iter().map(|secret| status_of(&shared, secret)).collect()
}

fn status_of(shared: &Shared, secret: &Secret) -> ReceiverStatus {
    let status = |state, reason: String| ReceiverStatus {
        receiver: receiver_name(secret).to_owned(),
        state,
        reason,
    };
    let settings = match ReceiverSettings::of(secret) {
        Ok(settings) => settings,
        Err(error) => return status(ReceiverState::Invalid, error.to_string()),
    };

    let job = BackgroundJob::with_target(JobKind::ALERT_DELIVERY, secret.name());
    if settings.is_heartbeat()
        && let Some(obstacle) = heartbeat_obstacle(shared)
    {
        status(ReceiverState::Failing, format!("not called, because {obstacle}"))
    } else if let Some(error) = job.current_error() {
        status(ReceiverState::Failing, error)
    } else if job.last_success().is_some() {
        status(ReceiverState::Working, String::new())
    } else {
        status(ReceiverState::Untried, String::new())
    }
}

/// Sends a test message to every receiver, including those of the flags.
pub(crate) async fn test_receivers(status: &RuleStatus) -> Result<Vec<TestResult>> {
    let shared = status.running().filter(|shared| !shared.context.options.is_rehearsal);
    let shared = shared.ok_or_else(|| {
        Status::unavailable("the leader sends no alerts: it is starting, or this is a rehearsal")
    })?;
    let secrets = shared.receivers.list("");

    let mut tests = Vec::new();
    for secret in &secrets {
        let name = receiver_name(secret).to_owned();
        tests.push(await_test(name, send_test(&shared, secret).boxed()));
    }
    for receiver in shared.context.options.receivers() {
        tests.push(await_test(receiver.name(), delivery::send_test(&shared, receiver).boxed()));
    }
    Ok(join_all(tests).await)
}

async fn await_test(receiver: String, test: BoxFuture<'_, anyhow::Result<String>>) -> TestResult {
    let result = tokio::time::timeout(TEST_TIMEOUT, test).await;
    let result = result.unwrap_or_else(|_| Err(anyhow!("no answer within {TEST_TIMEOUT:?}")));
    let delivered = result.is_ok();
    TestResult { receiver, delivered, answer: result.unwrap_or_else(|error| format!("{error:#}")) }
}

async fn send_test(shared: &Shared, secret: &Secret) -> anyhow::Result<String> {
    let settings = ReceiverSettings::of(secret)?;
    if settings.is_heartbeat()
        && let Some(obstacle) = heartbeat_obstacle(shared)
    {
        bail!("not called, because {obstacle}");
    }

    let message = Message::new(&shared.context.options, "Test", delivery::TEST_TEXT.to_owned());
    let result = shared.courier.send(&settings, &message, Instant::now() + TEST_TIMEOUT).await;
    BackgroundJob::with_target(JobKind::ALERT_DELIVERY, secret.name()).record(&result);
    result
}
