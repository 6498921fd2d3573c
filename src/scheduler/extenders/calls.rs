//! The extender protocol (`k8s.io/kube-scheduler/extender/v1`): a POST with JSON for each verb.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::Extender;
use crate::object::meta;
use crate::reconcile::{Informer, Object};
use crate::scheduler::advice::{Verdicts, Victims, VictimsByNode};
use crate::scheduler::pod::PodInfo;
use crate::scheduler::verdict::{FilterFailure, Reasons, SCORE_MAX};
use crate::stdx::budget::MIB;

/// An answer may repeat the request's nodes, and have this much more.
const ANSWER_EXTRA_BYTES_MAX: usize = 4 * MIB;
/// An extender's score that equals [`SCORE_MAX`] of a plugin.
const PRIORITY_MAX: i64 = 10;
/// An extender that has timed out is left alone for this many timeouts.
const SILENT_TIMEOUTS: u32 = 2;

#[derive(Debug, thiserror::Error)]
#[error("extender {url}: {cause}")]
pub(crate) struct ExtenderError {
    url: String,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("no answer within httpTimeout")]
    Timeout,
    #[error("{0}")]
    Transport(String),
    #[error("status {0}")]
    Status(u16),
    #[error("the answer is too large")]
    TooLarge,
    #[error("the answer is not JSON: {0}")]
    NotJson(#[from] serde_json::Error),
    #[error("{0:.1000}")]
    Reported(String),
}

impl From<reqwest::Error> for Cause {
    fn from(error: reqwest::Error) -> Self {
        Self::Transport(anyhow::Error::from(error).root_cause().to_string())
    }
}

/// Reads a field as Go does, in any case. Extenders rely on that.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn accepted(verdicts: &Verdicts) -> Vec<&String> {
    verdicts.iter().filter(|(_, verdict)| verdict.is_ok()).map(|(name, _)| name).collect()
}

impl Extender {
    /// Rejects those of the accepted nodes that the extender does not return.
    pub(crate) async fn filter(
        &self,
        pod: &Value,
        nodes: &Informer<Node>,
        verdicts: &mut Verdicts,
    ) -> Result<(), ExtenderError> {
        let verb = &self.settings.filter_verb;
        if verb.is_empty() || accepted(verdicts).is_empty() {
            return Ok(());
        }
        let answer = self.call(verb, self.arguments(pod, nodes, verdicts)).await?;

        let kept: BTreeSet<&str> = match field(&answer, "NodeNames").as_array() {
            Some(names) if self.settings.node_cache_capable => {
                names.iter().filter_map(Value::as_str).collect()
            }
            _ => items(field(field(&answer, "Nodes"), "items")).iter().map(meta::name).collect(),
        };

        for (name, verdict) in verdicts {
            if verdict.is_ok() && !kept.contains(name.as_str()) {
                let lasting = field(&answer, "FailedAndUnresolvableNodes")[name].as_str();
                let reason = lasting.or(field(&answer, "FailedNodes")[name].as_str());
                let reason = reason.unwrap_or("node(s) were rejected by an extender");
                let reasons = Reasons::Many(vec![format!("{reason:.200}")]);
                *verdict = Err(FilterFailure { reasons, unresolvable: lasting.is_some() });
            }
        }
        Ok(())
    }

    /// Adds the extender's scores to the accepted nodes.
    pub(crate) async fn prioritize(
        &self,
        pod: &Value,
        nodes: &Informer<Node>,
        verdicts: &mut Verdicts,
    ) -> Result<(), ExtenderError> {
        let verb = &self.settings.prioritize_verb;
        if verb.is_empty() || accepted(verdicts).len() < 2 {
            return Ok(());
        }
        let answer = self.call(verb, self.arguments(pod, nodes, verdicts)).await?;

        let factor = i64::from(self.settings.weight) * SCORE_MAX / PRIORITY_MAX;
        for entry in items(&answer) {
            let node = field(entry, "Host").as_str().unwrap_or_default();
            if let Some(Ok(total)) = verdicts.get_mut(node) {
                let score = field(entry, "Score").as_i64().unwrap_or(0);
                *total = total.saturating_add(score.saturating_mul(factor));
            }
        }
        Ok(())
    }

    fn arguments(&self, pod: &Value, nodes: &Informer<Node>, verdicts: &Verdicts) -> Value {
        let names = accepted(verdicts);
        if self.settings.node_cache_capable {
            return json!({"Pod": pod, "Nodes": null, "NodeNames": names});
        }

        let nodes = names.into_iter().filter_map(|name| nodes.get("", name));
        let mut arguments = json!({"Pod": pod, "Nodes": {"metadata": {}}, "NodeNames": null});
        arguments["Nodes"]["items"] = nodes.map(|node| node.to_value()).collect();
        arguments
    }

    /// Replaces the candidates for preemption by the extender's.
    pub(crate) async fn review_victims(
        &self,
        pod: &Value,
        pod_by_uid: &(dyn Fn(&str) -> Option<Value> + Sync),
        candidates: &mut VictimsByNode,
    ) -> Result<(), ExtenderError> {
        let verb = &self.settings.preempt_verb;
        if verb.is_empty() || candidates.is_empty() {
            return Ok(());
        }

        let has_cache = self.settings.node_cache_capable;
        let mut by_node = Map::new();
        for (node, Victims { uids, budget_violations }) in candidates.iter() {
            let pods: Value = match has_cache {
                true => uids.iter().map(|uid| json!({"UID": uid})).collect(),
                false => uids.iter().filter_map(|uid| pod_by_uid(uid)).collect(),
            };
            let victims = json!({"Pods": pods, "NumPDBViolations": budget_violations});
            by_node.insert(node.clone(), victims);
        }
        let key = if has_cache { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
        let answer = self.call(verb, json!({"Pod": pod, key: by_node})).await?;

        candidates.retain(|node, victims| {
            let approved = &field(&answer, "NodeNameToMetaVictims")[node];
            let pods = items(field(approved, "Pods")).iter();
            let uids = pods.filter_map(|pod| field(pod, "UID").as_str());
            victims.uids = uids.map(str::to_owned).collect();
            victims.budget_violations =
                field(approved, "NumPDBViolations").as_u64().unwrap_or(0) as usize;
            !victims.uids.is_empty()
        });
        Ok(())
    }

    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<(), ExtenderError> {
        let (namespace, name) = &pod.key;
        let arguments =
            json!({"PodName": name, "PodNamespace": namespace, "PodUID": pod.uid, "Node": node});
        self.call(&self.settings.bind_verb, arguments).await.map(drop)
    }

    async fn call(&self, verb: &str, arguments: Value) -> Result<Value, ExtenderError> {
        let url = format!("{}/{verb}", self.settings.url_prefix.trim_end_matches('/'));
        let silent_until = *self.silent_until.lock();
        if silent_until.is_some_and(|end| Instant::now() < end) {
            return Err(ExtenderError { url, cause: Cause::Timeout });
        }

        let answer =
            tokio::time::timeout(self.timeout, self.post(&url, arguments.to_string())).await;
        if answer.is_err() {
            *self.silent_until.lock() = Some(Instant::now() + self.timeout * SILENT_TIMEOUTS);
        }
        answer.unwrap_or(Err(Cause::Timeout)).map_err(|cause| ExtenderError { url, cause })
    }

    async fn post(&self, url: &str, body: String) -> Result<Value, Cause> {
        let limit = 2 * body.len() + ANSWER_EXTRA_BYTES_MAX;
        let request = self.client.post(url).header(http::header::CONTENT_TYPE, "application/json");
        let mut response = request.body(body).send().await?;
        if response.status() != http::StatusCode::OK {
            return Err(Cause::Status(response.status().as_u16()));
        }

        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > limit {
                return Err(Cause::TooLarge);
            }
        }

        let answer: Value = serde_json::from_slice(&bytes)?;
        if let Some(error) = field(&answer, "Error").as_str().filter(|error| !error.is_empty()) {
            return Err(Cause::Reported(error.to_owned()));
        }
        Ok(answer)
    }
}
