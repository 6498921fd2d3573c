//! Sends firing and resolved alerts to one receiver.
//!
//! There is no queue. Each round compares the alerts that are firing with those that the receiver has
//! acknowledged, and sends the difference and what is due to be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use sha2::{Digest, Sha256};

use super::Shared;
use super::alerts::ALERT_NAME;
use super::answer::Answer;
use super::definition::Rule;
use super::group::LazyWriter;
use super::receiver::{Connection, Protocol, Receiver};
use super::status::{NEVER, format_time};
use super::template_functions::graph_link;
use crate::object::Value;
use crate::observability::monitoring::storage::{Labels, METRIC_NAME, NAMESPACE};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The longest time between two rounds.
const ROUND_PERIOD: Duration = Duration::from_secs(30);
/// How often a firing alert is sent again: Prometheus' resend delay, and Alertmanager's repeat interval.
const ALERTMANAGER_REPEAT: i64 = 60_000;
const WEBHOOK_REPEAT: i64 = 4 * 3_600_000;
/// Alertmanager resolves an alert that it has not heard of for this long.
const VALID_FOR: i64 = 5 * 60_000;
/// For this long a resolution is retried.
const RESOLVED_RETENTION: i64 = 24 * 3_600_000;
const REJECTION_WARNING_PERIOD: i64 = 3_600_000;
const ALERTS_PER_REQUEST: usize = 256;
/// Each alert of a request links to its expression, unless that is longer than this.
const LINKED_EXPRESSION_BYTES_MAX: usize = 8192;
pub(super) const TEST_TEXT: &str = "This is a test. The cluster's alerts will arrive here.";

/// An alert as a receiver sees it. Times are in Unix milliseconds.
#[derive(Clone, Default)]
struct Notification {
    /// A test alert has none.
    rule: Option<Arc<Rule>>,
    annotations: Labels,
    fired_at: i64,
    resolved_at: Option<i64>,
    /// When the receiver acknowledged this state.
    sent_at: Option<i64>,
    /// Whether the receiver takes an alert with these labels as firing.
    is_announced: bool,
    is_silenced: bool,
}

impl Notification {
    fn is_due(&self, now: i64, repeat: i64) -> bool {
        !self.is_silenced && self.sent_at.is_none_or(|sent_at| (now - sent_at).abs() >= repeat)
    }
}

struct Delivery<'a> {
    shared: &'a Shared,
    receiver: Receiver,
    connection: Option<Connection>,
    job: BackgroundJob,
    /// The firing alerts, and the resolved ones that the receiver still takes as firing.
    notifications: BTreeMap<Labels, Notification>,
    /// Alerts that fired before this time may have been announced by the previous leader.
    started_at: i64,
    last_rejection: Option<i64>,
    sent: usize,
    errors: usize,
}

/// Delivers alerts to `receiver`. Never returns.
pub(super) async fn run(shared: &Shared, receiver: Receiver) {
    let name = receiver.name();
    let mut delivery = Delivery::new(shared, receiver);

    let mut changes = shared.reports.subscribe();
    let mut writer = LazyWriter::default();
    let mut retry = Retry::new(RETRY);
    loop {
        changes.mark_unchanged();
        delivery.update(shared.now());
        let result = delivery.send_due().await;
        writer.write_quietly(&shared.context.storage, shared.now(), delivery.counters(&name)).await;

        match result {
            Ok(()) => {
                if retry.failures() > 0 {
                    tracing::info!(receiver = name, "alerts are delivered again");
                }
                retry.reset();

                let _ = tokio::time::timeout(ROUND_PERIOD, changes.changed()).await;
                tokio::time::sleep(RETRY.base).await;
            }
            Err(error) => {
                if retry.failures() == 0 {
                    tracing::warn!(
                        receiver = name,
                        "failed to deliver alerts; retrying: {error:#}"
                    );
                }
                retry.sleep().await;
            }
        }
    }
}

/// Sends a test alert and returns the answer.
pub(super) async fn send_test(shared: &Shared, receiver: Receiver) -> anyhow::Result<String> {
    let mut delivery = Delivery::new(shared, receiver);
    let result = delivery.test().await;
    delivery.job.record(&result);
    result
}

impl<'a> Delivery<'a> {
    fn new(shared: &'a Shared, receiver: Receiver) -> Self {
        Self {
            shared,
            job: BackgroundJob::with_target(JobKind::ALERT_DELIVERY, receiver.name()),
            receiver,
            connection: None,
            notifications: BTreeMap::new(),
            started_at: shared.now(),
            last_rejection: None,
            sent: 0,
            errors: 0,
        }
    }

    async fn test(&mut self) -> anyhow::Result<String> {
        let context = &self.shared.context;
        let now = self.shared.now();
        let external: Labels = context.options.alert_external_labels.iter().cloned().collect();
        let request = [external.with(ALERT_NAME, "Test")];
        let firing = Notification {
            annotations: Labels::from_iter([("summary", TEST_TEXT)]),
            fired_at: now,
            ..Notification::default()
        };

        let connection = self.receiver.connect(&context.informers, None).await?;
        self.notifications.insert(request[0].clone(), firing.clone());
        let answer = connection.post(&self.body(&request, now)).await?.accepted()?;
        if self.receiver.protocol == Protocol::Alertmanager {
            return Ok(answer);
        }

        // Unlike Alertmanager, a webhook would keep the alert open for ever.
        let resolved = Notification { resolved_at: Some(now), ..firing };
        self.notifications.insert(request[0].clone(), resolved);
        connection.post(&self.body(&request, now)).await?.accepted()
    }

    /// Brings the notifications in line with the alerts that are firing.
    fn update(&mut self, now: i64) {
        let external = &self.shared.context.options.alert_external_labels;
        // Alertmanager has its own silences, and takes an alert that is not repeated as resolved.
        let silences =
            (self.receiver.protocol == Protocol::Webhook).then(|| self.shared.silences());
        let silences = silences.unwrap_or_default();

        let mut previous = std::mem::take(&mut self.notifications);
        for group in self.shared.reports.all() {
            for (rule, alert) in group.alerts() {
                let Some(fired_at) = alert.fired_at else { continue };
                let defaults = external.iter().map(|(name, value)| (name.as_str(), value.as_str()));
                let labels: Labels = defaults.chain(alert.labels.iter()).collect();

                let old = previous.remove(&labels);
                let is_announced =
                    fired_at < self.started_at || old.as_ref().is_some_and(|old| old.is_announced);
                let is_silenced = silences.until(&group.definition.origin, &alert.labels).is_some();
                if is_silenced && !is_announced {
                    continue;
                }

                let old = old.filter(|old| old.fired_at == fired_at && old.resolved_at.is_none());
                // The end of a silence is news too.
                let old = old.filter(|old| is_silenced || !old.is_silenced);
                self.notifications.entry(labels).or_insert_with(|| Notification {
                    rule: Some(rule.clone()),
                    annotations: alert.annotations.clone(),
                    fired_at,
                    resolved_at: None,
                    sent_at: old.and_then(|old| old.sent_at),
                    is_announced,
                    is_silenced,
                });
            }
        }

        // What is left of the previous notifications no longer fires.
        for (labels, old) in previous {
            let resolved_at = old.resolved_at.unwrap_or(now.max(old.fired_at));
            if old.is_announced && now - resolved_at < RESOLVED_RETENTION {
                let resolved = Notification {
                    resolved_at: Some(resolved_at),
                    sent_at: None,
                    is_silenced: false,
                    ..old
                };
                self.notifications.insert(labels, resolved);
            }
        }
    }

    /// Returns the alerts of each request that is due: one per namespace, and for a webhook per alert name.
    fn due_requests(&self, now: i64) -> Vec<Vec<Labels>> {
        let is_webhook = self.receiver.protocol == Protocol::Webhook;
        let repeat = if is_webhook { WEBHOOK_REPEAT } else { ALERTMANAGER_REPEAT };
        let is_due = |labels: &Labels| self.notifications[labels].is_due(now, repeat);

        let mut groups: BTreeMap<Labels, Vec<Labels>> = BTreeMap::new();
        for labels in self.notifications.keys().filter(|labels| is_webhook || is_due(labels)) {
            let group = if is_webhook {
                group_labels(labels)
            } else {
                labels.filtered(|name| name == NAMESPACE)
            };
            groups.entry(group).or_default().push(labels.clone());
        }

        let requests = groups.values().flat_map(|group| group.chunks(ALERTS_PER_REQUEST));
        requests.filter(|request| request.iter().any(is_due)).map(<[Labels]>::to_vec).collect()
    }

    async fn send_due(&mut self) -> anyhow::Result<()> {
        let requests = self.due_requests(self.shared.now());
        if requests.is_empty() {
            return Ok(());
        }

        let errors_before = self.errors;
        let result = self.send(requests).await;
        // A rejection is not an error here, but has been recorded as a failure.
        if result.is_err() || self.errors == errors_before {
            self.job.record(&result);
        }
        self.errors += usize::from(result.is_err());
        result
    }

    /// A refused request does not hold back the others.
    async fn send(&mut self, requests: Vec<Vec<Labels>>) -> anyhow::Result<()> {
        let informers = &self.shared.context.informers;
        let connection = self.receiver.connect(informers, self.connection.take()).await?;

        let mut result = Ok(());
        for request in requests {
            let now = self.shared.now();
            let answer = connection.post(&self.body(&request, now)).await?;
            match answer.status.as_u16() {
                200..300 => self.sent += request.len(),
                // A retry cannot help. Alertmanager has kept the valid alerts of the request.
                400 | 413 | 422 => self.report_rejection(&answer, now),
                _ => {
                    result = Err(answer.into());
                    continue;
                }
            }

            for labels in request {
                match self.notifications.get_mut(&labels) {
                    Some(firing) if firing.resolved_at.is_none() => {
                        firing.sent_at = Some(now);
                        firing.is_announced = true;
                    }
                    _ => drop(self.notifications.remove(&labels)),
                }
            }
        }

        self.connection = Some(connection);
        result
    }

    fn report_rejection(&mut self, answer: &Answer, now: i64) {
        self.errors += 1;
        self.job.failed(answer);
        if self.last_rejection.is_none_or(|last| now - last >= REJECTION_WARNING_PERIOD) {
            self.last_rejection = Some(now);
            let receiver = self.receiver.name();
            tracing::warn!(receiver, "alerts were rejected as invalid or too large: {answer}");
        }
    }

    fn body(&self, request: &[Labels], now: i64) -> Value {
        match self.receiver.protocol {
            Protocol::Alertmanager => request.iter().map(|one| self.alert_json(one, now)).collect(),
            Protocol::Webhook => self.webhook_json(request, now),
        }
    }

    fn alert_json(&self, labels: &Labels, now: i64) -> Value {
        let alert = &self.notifications[labels];
        let expression = alert.rule.as_ref().map_or("", |rule| &rule.expression);
        let link = match self.shared.context.options.external_url() {
            "" => String::new(),
            base if expression.len() > LINKED_EXPRESSION_BYTES_MAX => base.to_owned(),
            base => format!("{base}{}", graph_link(expression)),
        };

        json!({
            "labels": labels,
            "annotations": alert.annotations,
            "startsAt": format_time(alert.fired_at),
            "endsAt": format_time(alert.resolved_at.unwrap_or(now + VALID_FOR)),
            "generatorURL": link,
        })
    }

    /// Returns the body that Alertmanager sends to webhooks.
    fn webhook_json(&self, request: &[Labels], now: i64) -> Value {
        let is_firing = |labels: &Labels| self.notifications[labels].resolved_at.is_none();
        let status = |is_firing: bool| if is_firing { "firing" } else { "resolved" };

        let alerts = request.iter().map(|labels| {
            let mut json = self.alert_json(labels, now);
            json["status"] = status(is_firing(labels)).into();
            json["fingerprint"] = fingerprint(labels).into();
            if is_firing(labels) {
                json["endsAt"] = NEVER.into();
            }
            json
        });
        let annotations = request.iter().map(|labels| &self.notifications[labels].annotations);
        let group = group_labels(&request[0]);

        json!({
            "version": "4",
            "receiver": "clusterd",
            "status": status(request.iter().any(is_firing)),
            "groupKey": format!("{{}}:{group}"),
            "groupLabels": group,
            "commonLabels": common_pairs(request.iter()),
            "commonAnnotations": common_pairs(annotations),
            "externalURL": self.shared.context.options.external_url(),
            "truncatedAlerts": 0,
            "alerts": alerts.collect::<Value>(),
        })
    }

    fn counters(&self, receiver: &str) -> Vec<(Labels, f64)> {
        let sample = |name: &str, count: usize| {
            (Labels::from_iter([(METRIC_NAME, name), ("alertmanager", receiver)]), count as f64)
        };
        vec![
            sample("prometheus_notifications_sent_total", self.sent),
            sample("prometheus_notifications_errors_total", self.errors),
        ]
    }
}

fn group_labels(labels: &Labels) -> Labels {
    labels.filtered(|name| name == ALERT_NAME || name == NAMESPACE)
}

/// Returns the names and values that all sets have.
fn common_pairs<'a>(mut sets: impl Iterator<Item = &'a Labels>) -> Labels {
    let first = sets.next().cloned().unwrap_or_default();
    sets.fold(first, |common, set| common.filtered(|name| set.get(name) == common.get(name)))
}

fn fingerprint(labels: &Labels) -> String {
    Sha256::digest(labels.to_string())[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
