//! The life of an alert: pending while its expression has a result, firing after `for`, and then resolved.

use std::collections::BTreeMap;

use super::definition::CompiledRule;
use crate::observability::monitoring::storage::{Labels, METRIC_NAME};

pub(super) const ALERT_NAME: &str = "alertname";

/// A pending or firing alert. Times are in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Alert {
    pub(super) labels: Labels,
    pub(super) annotations: Labels,
    pub(super) value: f64,
    pub(super) active_at: i64,
    pub(super) fired_at: Option<i64>,
    /// Since when only `keep_firing_for` keeps the alert.
    pub(super) absent_since: Option<i64>,
    /// Whether the alert comes from the previous leader, and this one is still waiting for its series.
    pub(super) is_restored: bool,
}

impl Alert {
    pub(super) fn state(&self) -> &'static str {
        if self.fired_at.is_some() { "firing" } else { "pending" }
    }

    /// Returns the alert's samples in the series `ALERTS` and `ALERTS_FOR_STATE`.
    pub(super) fn samples(&self) -> [(Labels, f64); 2] {
        [
            (self.labels.with(METRIC_NAME, "ALERTS").with("alertstate", self.state()), 1.0),
            (self.labels.with(METRIC_NAME, "ALERTS_FOR_STATE"), (self.active_at / 1000) as f64),
        ]
    }
}

/// Which alerts stay as they are without a result, because the data may be incomplete.
#[derive(Clone, Copy)]
pub(super) enum KeptAlerts {
    None,
    Firing,
    /// Keeps pending alerts too. This is only for a short time, because two spikes of a pending alert then
    /// count as one condition.
    PendingAndFiring,
    /// Keeps all alerts after a new leader or a step of the clock. This time counts towards a rule's
    /// `keep_firing_for`, so that a restart does not add to it.
    WhileRestoring,
}

impl KeptAlerts {
    fn includes(self, alert: &Alert) -> bool {
        match self {
            Self::None => false,
            Self::Firing => alert.fired_at.is_some(),
            Self::PendingAndFiring | Self::WhileRestoring => true,
        }
    }
}

/// Returns a rule's alerts after an evaluation at `now` that `found` some, in the order of their labels.
pub(super) fn advance(
    rule: &CompiledRule,
    previous: &[Alert],
    mut found: BTreeMap<Labels, Alert>,
    now: i64,
    kept: KeptAlerts,
) -> Vec<Alert> {
    let mut absent = Vec::new();
    for old in previous {
        if let Some(new) = found.get_mut(&old.labels) {
            new.active_at = old.active_at;
            new.fired_at = old.fired_at;
        } else if kept.includes(old) {
            let is_counted = matches!(kept, KeptAlerts::WhileRestoring)
                && old.fired_at.is_some()
                && rule.keep_firing_for > 0;
            let absent_since = old.absent_since.or(is_counted.then_some(now));
            absent.push(Alert { absent_since, ..old.clone() });
        } else if old.fired_at.is_some() {
            let since = old.absent_since.unwrap_or(now);
            if now - since < rule.keep_firing_for {
                absent.push(Alert { absent_since: Some(since), is_restored: false, ..old.clone() });
            }
        }
    }

    for alert in found.values_mut() {
        // A longer `for` makes a firing alert pending again.
        let has_waited = (now - alert.active_at).max(0) >= rule.pending_for;
        alert.fired_at = has_waited.then(|| alert.fired_at.unwrap_or(now));
    }

    found.extend(absent.into_iter().map(|alert| (alert.labels.clone(), alert)));
    found.into_values().collect()
}
