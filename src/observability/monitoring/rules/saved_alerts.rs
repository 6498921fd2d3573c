//! Keeps the active alerts in a ConfigMap, so that the next leader continues them.
//!
//! Prometheus restores alerts from `ALERTS_FOR_STATE`, but here that series is on the master that has just
//! failed. The ConfigMap is written only when an alert starts, fires, loses its series or ends.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Shared;
use super::alerts::Alert;
use crate::client::{SharedClient, Target, WriteOptions};
use crate::object::status::Result;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::observability::monitoring::storage::Labels;
use crate::reconcile::Object;

const NAME: &str = "clusterd-alert-state";
/// The key includes the version of the format.
const KEY: &str = "alerts.v1.json";
const BYTES_MAX: usize = 512 << 10;
/// A pending alert is saved after this long, or after a tenth of its `for`. Most end sooner, as when a pod
/// starts, and cause no write.
const PENDING_DELAY_MAX: i64 = 60_000;
/// A pending alert that should have fired this long ago starts again, as after an outage of Prometheus.
const OUTAGE_TOLERANCE: i64 = 3_600_000;

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct SavedAlert {
    group: String,
    rule: String,
    labels: Labels,
    annotations: Labels,
    value: String,
    active_at: i64,
    fired_at: Option<i64>,
    /// When a pending alert is due to fire.
    due_at: i64,
    /// Without this, each new leader would start the rule's `keep_firing_for` again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    absent_since: Option<i64>,
}

impl SavedAlert {
    /// Compares all but the value and the annotations, which may change at every evaluation.
    fn is_same_as(&self, other: &Self) -> bool {
        self.group == other.group
            && self.rule == other.rule
            && self.labels == other.labels
            && self.active_at == other.active_at
            && self.fired_at == other.fired_at
            && self.absent_since == other.absent_since
    }
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct SavedAlerts(Vec<SavedAlert>);

impl SavedAlerts {
    /// Removes the alerts of a group, and returns them by rule ID.
    pub(super) fn take_group(&mut self, key: &str) -> HashMap<String, Vec<Alert>> {
        let mut rules: HashMap<String, Vec<Alert>> = HashMap::new();
        for saved in self.0.extract_if(.., |saved| saved.group == key) {
            rules.entry(saved.rule).or_default().push(Alert {
                labels: saved.labels,
                annotations: saved.annotations,
                value: saved.value.parse().unwrap_or(f64::NAN),
                active_at: saved.active_at,
                fired_at: saved.fired_at,
                absent_since: saved.absent_since,
                is_restored: true,
            });
        }
        rules
    }

    /// Collects the alerts that fit: first those of trusted rules, and among them first the firing ones.
    fn collect(shared: &Shared) -> Self {
        let now = shared.now();
        let groups = shared.reports.all();
        let mut alerts = Vec::new();
        for group in &groups {
            for (rule, alert) in group.alerts() {
                let pending_for = rule.compiled.as_ref().map_or(0, |rule| rule.pending_for);
                let is_settled = now - alert.active_at >= PENDING_DELAY_MAX.min(pending_for / 10);
                if is_settled || alert.fired_at.is_some() {
                    alerts.push((&group.definition, rule, alert, pending_for));
                }
            }
        }
        alerts.sort_by_key(|(group, _, alert, _)| {
            (!group.origin.is_trusted, alert.fired_at.is_none())
        });

        let mut bytes = 0;
        let saved = alerts.into_iter().map(|(group, rule, alert, pending_for)| SavedAlert {
            group: group.key(),
            rule: rule.id.clone(),
            labels: alert.labels.clone(),
            annotations: alert.annotations.clone(),
            value: alert.value.to_string(),
            active_at: alert.active_at,
            fired_at: alert.fired_at,
            due_at: alert.active_at + pending_for,
            absent_since: alert.absent_since,
        });

        let fits = |alert: &SavedAlert| {
            bytes += serde_json::to_vec(alert).map_or(0, |json| json.len() + 1);
            bytes < BYTES_MAX
        };
        Self(saved.take_while(fits).collect())
    }

    fn has_same_alerts(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.0.iter().zip(&other.0).all(|(a, b)| a.is_same_as(b))
    }
}

fn target() -> Target {
    Target::object(&ConfigMap::gvr(), SYSTEM_NAMESPACE, NAME)
}

pub(super) async fn load(client: &SharedClient, now: i64) -> Result<SavedAlerts> {
    let object = match client.get(&target()).await {
        Err(status) if status.is_not_found() => return Ok(SavedAlerts::default()),
        other => other?,
    };

    let text = object["data"][KEY].as_str().unwrap_or("[]");
    let mut saved: SavedAlerts = serde_json::from_str(text).unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "the ConfigMap {SYSTEM_NAMESPACE}/{NAME} is damaged; alerts start again"
        );
        SavedAlerts::default()
    });

    saved.0.retain(|alert| alert.fired_at.is_some() || alert.due_at > now - OUTAGE_TOLERANCE);
    Ok(saved)
}

async fn save(client: &SharedClient, alerts: &SavedAlerts) -> Result<()> {
    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": SYSTEM_NAMESPACE, "name": NAME},
        "data": {KEY: json!(alerts).to_string()},
    });

    let collection = Target::all(&ConfigMap::gvr(), SYSTEM_NAMESPACE);
    let options = WriteOptions::default();
    match client.update(&target(), object.clone(), &options).await {
        Err(status) if status.is_not_found() => client.create(&collection, object, &options).await,
        other => other,
    }
    .map(drop)
}

/// Saves the alerts whenever they differ from `saved`, at most once per evaluation interval. Never returns.
pub(super) async fn keep_saved(shared: &Shared, mut saved: SavedAlerts) {
    let mut changes = shared.reports.subscribe();
    let mut has_failed = false;
    loop {
        changes.mark_unchanged();
        let alerts = SavedAlerts::collect(shared);
        if alerts.has_same_alerts(&saved) {
            // `shared` holds the sender.
            let _ = changes.changed().await;
            continue;
        }

        match save(&shared.context.client, &alerts).await {
            Ok(()) => (saved, has_failed) = (alerts, false),
            // The first failure is usually the end of this master's term.
            Err(error) if has_failed => tracing::warn!(%error, "failed to save the active alerts"),
            Err(_) => has_failed = true,
        }
        tokio::time::sleep(shared.context.options.rule_evaluation_interval).await;
    }
}
