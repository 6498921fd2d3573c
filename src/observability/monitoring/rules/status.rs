//! The latest state of all groups, and its form in Prometheus' `/rules` and `/alerts`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use super::alerts::Alert;
use super::definition::{GroupDefinition, Rule};
use super::{RuleOptions, Shared};
use crate::object::Value;
use crate::object::well_known::ZERO_TIME;
use crate::observability::monitoring::promql::format_with_exponent;
use crate::observability::monitoring::storage::NAMESPACE;
use crate::stdx::budget::{Charge, KIB, MIB, Resource};

/// Go's zero time, which stands for "never".
pub(super) const NEVER: &str = ZERO_TIME;

/// The memory for the alerts of one namespace's own rules in an answer.
const ANSWER_BYTES_SHARE: usize = 3 * MIB;
/// What an alert takes in an answer without its labels and annotations, and what each of these adds.
const ALERT_BYTES: usize = 2 * KIB;
const PAIR_BYTES: usize = 128;

/// Charges the alerts in an answer to the namespaces whose rules have raised them.
#[derive(Default)]
struct AlertShares {
    charges: BTreeMap<String, Charge>,
    truncated: BTreeSet<String>,
}

impl AlertShares {
    /// Returns whether an alert fits. Those of built-in and trusted rules always do.
    fn admit(&mut self, group: &GroupDefinition, alert: &Alert) -> bool {
        let Some(namespace) = group.origin.confinement() else { return true };
        let charge = self.charges.entry(namespace.to_owned()).or_insert_with(|| {
            Charge::standalone(Resource::Bytes("memory for alerts"), ANSWER_BYTES_SHARE)
        });

        let pairs = alert.labels.iter().chain(alert.annotations.iter());
        let texts: usize = pairs.map(|(name, value)| PAIR_BYTES + name.len() + value.len()).sum();
        let fits = charge.add(ALERT_BYTES + texts).is_ok();
        if !fits {
            self.truncated.insert(namespace.to_owned());
        }
        fits
    }

    /// Names the namespaces whose alerts did not all fit, if there are any.
    fn annotate(self, mut data: Value) -> Value {
        if !self.truncated.is_empty() {
            data["truncatedNamespaces"] = json!(self.truncated);
        }
        data
    }
}

/// A parameter of `/rules` that cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParameterError {
    #[error("invalid parameter \"type\": {0:?} is neither alert nor record")]
    UnknownType(String),
    #[error("the parameter \"match[]\" is not supported for rules")]
    UnsupportedMatch,
}

/// Tells whether the caller may see a namespace, or with `None`, the whole cluster.
pub(super) type Visible<'a> = &'a dyn Fn(Option<&str>) -> bool;

#[derive(Clone, Copy, Default)]
pub(super) struct Evaluation {
    pub(super) time: Option<i64>,
    pub(super) duration: Duration,
}

#[derive(Clone, Default)]
pub(super) struct RuleReport {
    pub(super) alerts: Arc<[Alert]>,
    pub(super) error: Option<String>,
    pub(super) last_evaluation: Evaluation,
}

pub(super) struct GroupReport {
    pub(super) definition: Arc<GroupDefinition>,
    /// The state of each rule of `definition`.
    pub(super) rules: Vec<RuleReport>,
    pub(super) last_evaluation: Evaluation,
}

impl GroupReport {
    pub(super) fn alerts(&self) -> impl Iterator<Item = (&Arc<Rule>, &Alert)> {
        let rules = self.definition.rules.iter().zip(&self.rules);
        rules.flat_map(|(rule, report)| report.alerts.iter().map(move |alert| (rule, alert)))
    }

    fn has_alerts(&self) -> bool {
        self.alerts().next().is_some()
    }
}

/// The reports of the groups by key. Subscribers are woken when alerts may have changed.
pub(super) struct Reports {
    groups: watch::Sender<BTreeMap<String, Arc<GroupReport>>>,
    alertmanagers: Vec<String>,
}

impl Reports {
    pub(super) fn new(options: &RuleOptions) -> Self {
        let alertmanagers = options.alertmanager_endpoints().map(String::from).collect();
        Self { groups: watch::Sender::default(), alertmanagers }
    }

    pub(super) fn insert(&self, report: GroupReport) {
        self.groups.send_if_modified(|groups| {
            let has_alerts = report.has_alerts();
            let old = groups.insert(report.definition.key(), Arc::new(report));
            has_alerts || old.is_some_and(|old| old.has_alerts())
        });
    }

    pub(super) fn retain(&self, keep: impl Fn(&String) -> bool) {
        self.groups.send_modify(|groups| groups.retain(|key, _| keep(key)));
    }

    pub(super) fn all(&self) -> Vec<Arc<GroupReport>> {
        self.groups.borrow().values().cloned().collect()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Arc<GroupReport>>> {
        self.groups.subscribe()
    }
}

/// Gives the HTTP API the state of the rules while they run in this process.
#[derive(Default)]
pub(crate) struct RuleStatus {
    running: Mutex<Weak<Shared>>,
}

/// Formats Unix milliseconds as RFC 3339.
pub(super) fn format_time(millis: i64) -> String {
    Timestamp::from_millisecond(millis).unwrap_or_default().to_string()
}

fn alert_json(alert: &Alert) -> Value {
    let mut json = json!({
        "labels": alert.labels,
        "annotations": alert.annotations,
        "state": alert.state(),
        "activeAt": format_time(alert.active_at),
        "value": format_with_exponent(alert.value),
    });
    if let Some(since) = alert.absent_since {
        json["keepFiringSince"] = format_time(since).into();
    }
    json
}

fn with_evaluation(mut json: Value, evaluation: Evaluation) -> Value {
    json["evaluationTime"] = evaluation.duration.as_secs_f64().into();
    json["lastEvaluation"] = evaluation.time.map_or_else(|| NEVER.to_owned(), format_time).into();
    json
}

/// The parameters of `/rules`, and what its caller may see.
struct RuleFilter<'a> {
    parameters: &'a [(String, String)],
    kind: String,
    excludes_alerts: bool,
    visible: Visible<'a>,
    shares: RefCell<AlertShares>,
}

impl RuleFilter<'_> {
    /// Whether a list parameter is absent or contains `value`.
    fn allows(&self, parameter: &str, value: &str) -> bool {
        let mut wanted = self.parameters.iter().filter(|(name, _)| name == parameter).peekable();
        wanted.peek().is_none() || wanted.any(|(_, wanted)| wanted == value)
    }

    fn group_json(&self, report: &GroupReport) -> Option<Value> {
        let group = &report.definition;
        let is_visible =
            group.origin.namespace.as_deref().is_none_or(|own| (self.visible)(Some(own)));
        if !(is_visible
            && self.allows("rule_group[]", &group.name)
            && self.allows("file[]", &group.origin.file))
        {
            return None;
        }

        let rules: Vec<Value> = (group.rules.iter().zip(&report.rules))
            .filter(|(rule, _)| self.allows("rule_name[]", &rule.name))
            .filter(|(rule, _)| self.kind != if rule.is_alert { "record" } else { "alert" })
            .map(|(rule, report)| self.rule_json(group, rule, report))
            .collect();

        let mut json = json!({
            "name": group.name,
            "file": group.origin.file,
            "interval": group.interval as f64 / 1000.0,
            "limit": group.limit,
        });
        (!rules.is_empty()).then(|| {
            json["rules"] = rules.into();
            with_evaluation(json, report.last_evaluation)
        })
    }

    fn rule_json(&self, group: &GroupDefinition, rule: &Rule, report: &RuleReport) -> Value {
        let error = rule.compiled.as_ref().err().or(report.error.as_ref());
        let health = match (error, report.last_evaluation.time) {
            (Some(_), _) => "err",
            (None, Some(_)) => "ok",
            (None, None) => "unknown",
        };

        let mut json = json!({
            "type": if rule.is_alert { "alerting" } else { "recording" },
            "name": rule.name,
            "query": rule.expression,
            "labels": rule.labels,
            "health": health,
        });

        // An error may quote any series that the rule can read.
        if let Some(error) = error.filter(|_| (self.visible)(group.origin.confinement())) {
            json["lastError"] = error.as_str().into();
        }

        if rule.is_alert {
            let all = report.alerts.iter();
            let alerts: Vec<&Alert> = all.filter(|alert| is_visible(alert, self.visible)).collect();
            let state = ["firing", "pending"]
                .into_iter()
                .find(|state| alerts.iter().any(|alert| alert.state() == *state));
            let durations =
                rule.compiled.as_ref().map(|rule| (rule.pending_for, rule.keep_firing_for));
            let (pending_for, keep_firing_for) = durations.unwrap_or_default();

            json["state"] = state.unwrap_or("inactive").into();
            json["duration"] = (pending_for as f64 / 1000.0).into();
            json["keepFiringFor"] = (keep_firing_for as f64 / 1000.0).into();
            json["annotations"] = json!(rule.annotations);

            let mut shares = self.shares.borrow_mut();
            let alerts =
                alerts.into_iter().filter(|it| !self.excludes_alerts && shares.admit(group, it));
            json["alerts"] = alerts.map(alert_json).collect();
        }

        with_evaluation(json, report.last_evaluation)
    }
}

/// Returns the first value of a parameter in lower case, or "".
fn lowercase_value(parameters: &[(String, String)], wanted: &str) -> String {
    let pair = parameters.iter().find(|(name, _)| name == wanted);
    pair.map(|(_, value)| value.to_lowercase()).unwrap_or_default()
}

fn is_visible(alert: &Alert, visible: Visible<'_>) -> bool {
    visible(alert.labels.get(NAMESPACE))
}

impl RuleStatus {
    pub(super) fn publish(&self, shared: &Arc<Shared>) {
        *self.running.lock() = Arc::downgrade(shared);
    }

    pub(super) fn running(&self) -> Option<Arc<Shared>> {
        self.running.lock().upgrade()
    }

    /// Whether rules run in this process, and have been loaded.
    pub(crate) fn is_active(&self) -> bool {
        self.running.lock().strong_count() > 0
    }

    fn groups(&self) -> Vec<Arc<GroupReport>> {
        self.running().map(|shared| shared.reports.all()).unwrap_or_default()
    }

    /// Returns the `data` of `/rules`.
    pub(crate) fn rules(
        &self,
        parameters: &[(String, String)],
        visible: Visible<'_>,
    ) -> Result<Value, ParameterError> {
        let kind = lowercase_value(parameters, "type");
        if !["", "alert", "record"].contains(&kind.as_str()) {
            return Err(ParameterError::UnknownType(kind));
        }
        if !lowercase_value(parameters, "match[]").is_empty() {
            return Err(ParameterError::UnsupportedMatch);
        }

        let excludes_alerts =
            ["true", "t", "1"].contains(&lowercase_value(parameters, "exclude_alerts").as_str());
        let filter =
            RuleFilter { parameters, kind, excludes_alerts, visible, shares: RefCell::default() };
        let groups: Value =
            self.groups().iter().filter_map(|group| filter.group_json(group)).collect();
        Ok(filter.shares.into_inner().annotate(Value::from_iter([("groups", groups)])))
    }

    /// Returns the `data` of `/alerts`, with only the alerts in `state` if one is given.
    pub(crate) fn alerts(&self, state: Option<&str>, visible: Visible<'_>) -> Value {
        let silences = self.running().map(|shared| shared.silences()).unwrap_or_default();

        let mut shares = AlertShares::default();
        let mut alerts = Vec::new();
        for group in self.groups() {
            for (_, alert) in group.alerts().filter(|(_, alert)| is_visible(alert, visible)) {
                if state.is_some_and(|state| state != alert.state())
                    || !shares.admit(&group.definition, alert)
                {
                    continue;
                }

                let mut json = alert_json(alert);
                if let Some(end) = silences.until(&group.definition.origin, &alert.labels) {
                    json["silencedUntil"] = end.to_string().into();
                }
                alerts.push(json);
            }
        }
        shares.annotate(Value::from_iter([("alerts", alerts)]))
    }

    /// Returns the `data` of `/alertmanagers`.
    pub(crate) fn alertmanagers(&self) -> Value {
        let running = self.running();
        let urls = running.iter().flat_map(|shared| &shared.reports.alertmanagers);
        let active: Value = urls.map(|url| json!({"url": url})).collect();
        json!({"activeAlertmanagers": active, "droppedAlertmanagers": []})
    }
}
