//! Checks a new silence against the rules, and gives it an end by the leader's clock.
//!
//! The result is a ConfigMap, which the client then creates with its own rights. The review changes nothing,
//! so nobody gains a right through it.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::alerts::ALERT_NAME;
use super::definition::{Origin, Rule};
use super::silences::{matches, may_cover};
use super::status::Visible;
use super::{RuleStatus, Shared};
use crate::model::alerting::{
    self, PreparedSilence, SILENCE_BYTES_MAX, SILENCE_KEY, SILENCE_LABEL, SILENCE_PREFIX,
    SILENCES_MAX, Silence, SilenceRequest, SilenceReview,
};
use crate::observability::monitoring::storage::NAMESPACE;

const SECONDS_MAX: u64 = 365 * 86_400;

/// Why a silence cannot work.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the leader is starting; try again in a moment")]
    NoRules,
    #[error("the parameter \"silence\" must be JSON with matchers and seconds: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("a silence must last between a second and a year")]
    Duration,
    #[error("a silence needs at least one label, and each label needs a name")]
    NoMatchers,
    #[error(
        "a silence may have {SILENCE_BYTES_MAX} bytes: shorten its comment, or use fewer labels"
    )]
    TooLong,
    #[error("{0} has {SILENCES_MAX} silences: remove one first")]
    TooMany(String),
    #[error("a silence in {0} covers only the alerts about {0}: leave out the other namespace")]
    OtherNamespace(String),
    #[error(
        "the alert comes from an administrator's rule, which a silence in {0} cannot cover: ask \
         someone who may write to kube-system to silence it there"
    )]
    AdministratorsRule(String),
    #[error("{0} is about the cluster, and has no namespace: silence it without one")]
    ClusterAlert(String),
}

/// Reviews the silence that `request` describes in JSON, and that is to be stored in the namespace `home`.
pub(crate) fn review_silence(
    status: &RuleStatus,
    home: &str,
    request: &str,
    visible: Visible<'_>,
) -> SilenceReview {
    let shared = status.running().ok_or(Refusal::NoRules);
    match shared.and_then(|shared| prepare(&shared, home, request, visible)) {
        Ok(prepared) => SilenceReview::Accepted(prepared),
        Err(refusal) => SilenceReview::Refused(refusal.to_string()),
    }
}

fn prepare(
    shared: &Shared,
    home: &str,
    request: &str,
    visible: Visible<'_>,
) -> Result<PreparedSilence, Refusal> {
    let SilenceRequest { matchers, seconds, comment } = serde_json::from_str(request)?;
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(Refusal::Duration);
    }
    if matchers.is_empty() || matchers.contains_key("") {
        return Err(Refusal::NoMatchers);
    }

    let start = Timestamp::from_second(shared.context.clock.now().as_second()).unwrap_or_default();
    let silence = Silence { matchers, ends_at: start + Duration::from_secs(seconds), comment };
    let text = serde_json::to_string(&silence)?;
    if text.len() > SILENCE_BYTES_MAX {
        return Err(Refusal::TooLong);
    }
    if shared.silences().count_in(home) >= SILENCES_MAX {
        return Err(Refusal::TooMany(home.to_owned()));
    }

    let namespace = silence.matchers.get(NAMESPACE).map(String::as_str);
    if home != alerting::NAMESPACE && namespace.is_some_and(|namespace| namespace != home) {
        return Err(Refusal::OtherNamespace(home.to_owned()));
    }

    let Coverage { covered, uncovered } = coverage(shared, home, &silence, visible);
    if covered == 0 && uncovered > 0 {
        return Err(Refusal::AdministratorsRule(home.to_owned()));
    }
    if covered == 0 {
        check_rules(shared, home, &silence)?;
    }

    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": home, "generateName": SILENCE_PREFIX, "labels": {SILENCE_LABEL: "true"}},
        "data": {SILENCE_KEY: text},
    });
    Ok(PreparedSilence { object, ends_at: silence.ends_at, covered, uncovered })
}

/// The numbers of current alerts that have all the labels of a silence.
#[derive(Default)]
struct Coverage {
    covered: usize,
    uncovered: usize,
}

fn coverage(shared: &Shared, home: &str, silence: &Silence, visible: Visible<'_>) -> Coverage {
    let mut coverage = Coverage::default();
    for group in shared.reports.all() {
        for (_, alert) in group.alerts() {
            let namespace = alert.labels.get(NAMESPACE);
            let is_in_reach = home == alerting::NAMESPACE || namespace == Some(home);
            if !(is_in_reach && visible(namespace) && matches(silence, &alert.labels)) {
                continue;
            }

            if may_cover(home, &group.definition.origin) {
                coverage.covered += 1;
            } else {
                coverage.uncovered += 1;
            }
        }
    }
    coverage
}

/// Refuses a silence for a namespace if rules have its alert's name, and it could cover none of them. An
/// unknown name is accepted, because its rule may be added later.
fn check_rules(shared: &Shared, home: &str, silence: &Silence) -> Result<(), Refusal> {
    let Some(name) = silence.matchers.get(ALERT_NAME) else { return Ok(()) };
    let namespace = match silence.matchers.get(NAMESPACE) {
        Some(namespace) if !namespace.is_empty() => namespace.as_str(),
        _ if home != alerting::NAMESPACE => home,
        _ => return Ok(()),
    };

    let mut result = Ok(());
    for group in shared.reports.all() {
        let origin = &group.definition.origin;
        if origin.confinement().is_some_and(|own| own != namespace) {
            continue;
        }

        for rule in group.definition.rules.iter().filter(|rule| rule.is_alert && rule.name == *name)
        {
            result = if is_about_cluster(origin, rule) {
                Err(Refusal::ClusterAlert(name.clone()))
            } else if may_cover(home, origin) {
                return Ok(());
            } else {
                Err(Refusal::AdministratorsRule(home.to_owned()))
            };
        }
    }
    result
}

/// Whether a rule is built in, and its alerts have no namespace. Each built-in rule aggregates its series,
/// so its alerts have that label only if it groups by it.
fn is_about_cluster(origin: &Origin, rule: &Rule) -> bool {
    let mut groupings =
        rule.expression.split("by (").skip(1).filter_map(|rest| rest.split_once(')'));
    origin.namespace.is_none() && !groupings.any(|(labels, _)| labels.contains(NAMESPACE))
}
