//! Evaluates a Job's `podFailurePolicy` and `successPolicy`. In both, the first matching rule applies.

use k8s_openapi::api::batch::v1::{Job, PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::controllers::common::completion_indexes::CompletionIndexSet;
use crate::reconcile::{CachedPod, Object};

/// The action of the pod failure policy for a failed pod.
#[derive(Debug, PartialEq)]
pub enum PolicyAction {
    /// The failure counts towards the backoff limit.
    Count,
    /// The failure is not counted.
    Ignore,
    /// The pod's completion index is marked as failed and is not retried.
    FailIndex,
    /// The whole Job fails, with this message.
    FailJob(String),
}

impl PolicyAction {
    /// Whether the pod's failure counts towards the Job's failed pods.
    pub fn counts_as_failure(&self) -> bool {
        *self != Self::Ignore
    }
}

/// Matches a failed pod against the Job's `podFailurePolicy`. Without one, every failure counts towards
/// the backoff limit.
pub fn match_policy(job: &Job, pod: &CachedPod) -> PolicyAction {
    let policy = job.spec.as_ref().and_then(|spec| spec.pod_failure_policy.as_ref());
    policy
        .and_then(|policy| Some(match_rules(policy, &pod.decode()?)))
        .unwrap_or(PolicyAction::Count)
}

fn match_rules(policy: &PodFailurePolicy, pod: &Pod) -> PolicyAction {
    for (at, rule) in policy.rules.iter().enumerate() {
        let description = if let Some(codes) = &rule.on_exit_codes {
            matching_container(pod, codes).map(|(container, code)| {
                format!("Container {container} for pod {} failed with exit code {code}", pod.key())
            })
        } else {
            let patterns = rule.on_pod_conditions.iter().flatten();
            let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
            let mut met = conditions.into_iter().flatten().filter(|condition| {
                patterns.clone().any(|pattern| {
                    let status = pattern.status.as_deref().unwrap_or("True");
                    pattern.type_ == condition.type_ && status == condition.status
                })
            });
            met.next().map(|met| format!("Pod {} has condition {}", pod.key(), met.type_))
        };
        let Some(description) = description else { continue };

        let action = rule.action.as_str();
        return match action {
            "Ignore" => PolicyAction::Ignore,
            "FailIndex" => PolicyAction::FailIndex,
            "FailJob" => {
                PolicyAction::FailJob(format!("{description} matching {action} rule at index {at}"))
            }
            _ => PolicyAction::Count,
        };
    }

    PolicyAction::Count
}

fn matching_container(
    pod: &Pod,
    wanted: &PodFailurePolicyOnExitCodesRequirement,
) -> Option<(String, i32)> {
    let status = pod.status.as_ref()?;
    let matches = |container: &ContainerStatus| {
        let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
        let named = wanted.container_name.as_ref().is_none_or(|name| *name == container.name);
        let listed = wanted.values.contains(&code);
        let satisfied = match wanted.operator.as_str() {
            "In" => listed,
            "NotIn" => !listed,
            _ => false,
        };
        (code != 0 && named && satisfied).then(|| (container.name.clone(), code))
    };

    let regular = status.container_statuses.iter().flatten();
    let mut all = regular.chain(status.init_container_statuses.iter().flatten());
    all.find_map(matches)
}

/// Returns the condition message for the first `successPolicy` rule that the succeeded indexes satisfy,
/// if any.
pub fn success(job: &Job, succeeded: &CompletionIndexSet) -> Option<String> {
    let spec = job.spec.as_ref()?;
    let policy = spec.success_policy.as_ref()?;
    let completions = spec.completions.unwrap_or(0);
    if succeeded.len() == 0 {
        return None;
    }

    let met = policy.rules.iter().position(|rule| match &rule.succeeded_indexes {
        Some(text) => {
            let required = CompletionIndexSet::parse(text, completions);
            let matched = required.intersection_len(succeeded);
            let all = required.len();
            all > 0
                && (matched == all || rule.succeeded_count.is_some_and(|count| matched >= count))
        }
        None => rule.succeeded_count.is_some_and(|count| succeeded.len() >= count),
    });
    met.map(|at| format!("Matched rules at index {at}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn job(spec: Value) -> Job {
        let mut full_spec = json!({"template": {"spec": {"containers": []}}, "completions": 10});
        for (key, value) in spec.as_object().unwrap() {
            full_spec[key] = value.clone();
        }
        serde_json::from_value(json!({"metadata": {"name": "j"}, "spec": full_spec})).unwrap()
    }

    #[test]
    fn the_first_matching_rule_decides() {
        let job = job(json!({"podFailurePolicy": {"rules": [
            {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}},
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
            {"action": "FailIndex", "onExitCodes": {"operator": "NotIn", "values": [1, 2]}}]}}));
        let pod = |code: i32, disrupted: bool| -> CachedPod {
            let conditions = json!([{"type": "DisruptionTarget",
                "status": if disrupted { "True" } else { "False" }}]);
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns"},
                "status": {"phase": "Failed", "conditions": conditions, "containerStatuses": [
                    {"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                        "state": {"terminated": {"exitCode": code}}}]}}))
            .unwrap()
        };
        let text = "Container c for pod ns/p failed with exit code 42 matching FailJob rule at \
                    index 0";
        assert_eq!(match_policy(&job, &pod(42, true)), PolicyAction::FailJob(text.to_owned()));
        assert_eq!(match_policy(&job, &pod(7, true)), PolicyAction::Ignore);
        assert_eq!(match_policy(&job, &pod(7, false)), PolicyAction::FailIndex);
        assert_eq!(match_policy(&job, &pod(1, false)), PolicyAction::Count);
    }

    #[test]
    fn success_rules_name_indexes_or_numbers() {
        let job = job(json!({"successPolicy": {"rules": [
            {"succeededIndexes": "0-2", "succeededCount": 2}, {"succeededCount": 5}]}}));
        let met = |text: &str| success(&job, &CompletionIndexSet::parse(text, 10));
        assert_eq!(met("0,5-7"), None);
        assert_eq!(met("0,2").as_deref(), Some("Matched rules at index 0"));
        assert_eq!(met("3-7").as_deref(), Some("Matched rules at index 1"));
    }
}
