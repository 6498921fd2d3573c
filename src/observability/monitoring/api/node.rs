//! A node's answers to the masters, from its storage, its scraper and, on the leader, its rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::protocol::{self, Listing, Samples, SelectRequest, StatusRequest};
use super::queues::{Queues, tenant_with_id};
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::alerting;
use crate::object::status::{Result, Status};
use crate::observability::monitoring::compiler::Compiler;
use crate::observability::monitoring::rules::{
    RuleStatus, receiver_states, review_silence, test_receivers,
};
use crate::observability::monitoring::scrape::Scraper;
use crate::observability::monitoring::storage::{
    SelectError, SelectLimits, Selected, Selection, Storage,
};
use crate::stdx::budget::{Charge, MIB, Resource, Turns, spawn_for_request};
use crate::stdx::encoding::json_size::json_size;

/// The paths that are answered from the state of the rules.
const LEADER_PATHS: [&str; 5] = [
    protocol::RULES,
    protocol::ALERTS,
    protocol::ALERTMANAGERS,
    protocol::RECEIVERS,
    protocol::REVIEW_SILENCE,
];

/// The number of requests that are served at a time. One tenant gets all but one of a queue's threads.
const USER_THREADS: usize = 3;
const CLUSTER_CONTROLLER_THREADS: usize = 1;
const TENANT_CONTROLLER_THREADS: usize = 2;
/// The memory for the regular expressions of a request: a master's limit for a query, and their caches.
const REGEX_BYTES_MAX: usize = 24 * MIB;

/// The node service of monitoring.
#[derive(Clone)]
pub(crate) struct NodeQueries {
    storage: Storage,
    scraper: Scraper,
    rules: Arc<RuleStatus>,
    queues: Queues,
}

/// The part of a request that is needed before it is queued.
#[derive(Deserialize)]
struct Priority {
    #[serde(default)]
    is_for_controller: bool,
    #[serde(default)]
    tenant: String,
}

#[async_trait]
impl NodeService for NodeQueries {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        if path == protocol::TEST_RECEIVERS {
            return encode(&test_receivers(&self.rules).await?).map(full_body);
        }

        let Priority { is_for_controller, tenant } = decode(&body)?;
        let turn = self.queues.acquire(&tenant_with_id(&tenant), is_for_controller).await;

        let this = self.clone();
        let path = path.to_owned();
        let answer = spawn_for_request(move || {
            let _turn = turn;
            this.answer(&path, &body)
        });
        answer.await.map_err(Status::internal)?.map(full_body)
    }
}

impl NodeQueries {
    pub(crate) fn new(storage: Storage, scraper: Scraper, rules: Arc<RuleStatus>) -> Self {
        let queues = Queues {
            users: Turns::new(USER_THREADS),
            cluster_controllers: Turns::new(CLUSTER_CONTROLLER_THREADS),
            tenant_controllers: Turns::new(TENANT_CONTROLLER_THREADS),
        };
        Self { storage, scraper, rules, queues }
    }

    fn answer(&self, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        let storage = &self.storage;
        match path {
            protocol::SAMPLES => {
                Ok(protocol::encode_samples(&self.select(&CompiledRequest::decode(body)?)?))
            }
            protocol::SERIES => {
                list(&CompiledRequest::decode(body)?, |one, limits| storage.series(one, limits))
            }
            protocol::LABEL_NAMES => {
                let request = CompiledRequest::decode(body)?;
                list(&request, |one, limits| storage.label_names(one, limits))
            }
            protocol::LABEL_VALUES => {
                let request = CompiledRequest::decode(body)?;
                list(&request, |one, limits| storage.label_values(&request.label, one, limits))
            }
            protocol::TARGETS => {
                let items = self.scraper.targets(&decode::<StatusRequest>(body)?.visibility);
                encode(&Listing { items, warnings: Vec::new() })
            }
            protocol::METADATA => {
                let StatusRequest { visibility, parameters, .. } = decode(body)?;
                let metric = parameters.iter().find(|it| it.0 == "metric" && !it.1.is_empty());
                let items = self.scraper.metadata(&visibility, metric.map(|it| it.1.as_str()));
                encode(&Listing { items, warnings: Vec::new() })
            }
            _ => self.rule_status(path, body),
        }
    }

    fn rule_status(&self, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        if !LEADER_PATHS.contains(&path) {
            return Err(Status::no_such_path());
        }
        if !self.rules.is_active() {
            return Err(Status::unavailable("the leader has not loaded the rules yet"));
        }

        let StatusRequest { visibility, parameters, .. } = decode(body)?;
        let visible = |namespace: Option<&str>| visibility.contains(namespace.unwrap_or(""));
        encode(&match path {
            protocol::RULES => self
                .rules
                .rules(&parameters, &visible)
                .map_err(|error| Status::bad_request(error.to_string()))?,
            protocol::ALERTS => {
                let state = parameters.iter().find(|it| it.0 == "only_state");
                self.rules.alerts(state.map(|it| it.1.as_str()), &visible)
            }
            protocol::RECEIVERS => json!(receiver_states(&self.rules)),
            protocol::REVIEW_SILENCE => {
                let value = |wanted: &str| {
                    let pair = parameters.iter().find(|(name, _)| name == wanted);
                    pair.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
                };
                let home = value("namespace").unwrap_or(alerting::NAMESPACE);
                json!(review_silence(&self.rules, home, value("silence").unwrap_or(""), &visible))
            }
            _ => self.rules.alertmanagers(),
        })
    }

    fn select(&self, request: &CompiledRequest) -> Result<Samples> {
        let mut limits = request.limits.clone();
        let mut samples = Samples::default();
        for selection in &request.selections {
            let Selected { items, warnings } =
                self.storage.select(selection, &limits).map_err(|it| refusal(&it, request))?;
            limits.samples = limits.samples.saturating_sub(protocol::count_samples(&items));
            limits.series = limits.series.saturating_sub(items.len());
            samples.by_selection.push(items);
            samples.warnings.extend(warnings);
        }
        Ok(samples)
    }
}

/// Encodes the union of what `find` returns for each selection.
fn list<T: Ord + Serialize>(
    request: &CompiledRequest,
    find: impl Fn(&Selection, &SelectLimits) -> std::result::Result<Selected<T>, SelectError>,
) -> Result<Vec<u8>> {
    let limits = &request.limits;
    let mut items = BTreeSet::new();
    let mut warnings = Vec::new();

    for selection in &request.selections {
        let found = find(selection, limits).map_err(|error| refusal(&error, request))?;
        items.extend(found.items);
        warnings.extend(found.warnings);
        if items.len() > limits.series {
            return Err(refusal(&SelectError::TooManySeries(limits.series), request));
        }
    }

    encode(&Listing { items: items.into_iter().collect(), warnings })
}

/// A [`SelectRequest`] in the terms of the storage.
struct CompiledRequest {
    selections: Vec<Selection>,
    label: String,
    limits: SelectLimits,
}

impl CompiledRequest {
    fn decode(body: &[u8]) -> Result<Self> {
        let request: SelectRequest = decode(body)?;
        let deadline = Instant::now() + Duration::from_millis(request.timeout_millis);
        let mut limits = SelectLimits::new(request.series_max, request.samples_max, deadline);
        limits.restrictions = request.restrictions;

        let resource = Resource::Bytes("memory for its regular expressions");
        let mut compiler = Compiler::new(Charge::standalone(resource, REGEX_BYTES_MAX)).for_scans();
        let mut selections = Vec::new();
        for text in request.selections {
            let selection = text.compile(&mut compiler);
            selections.push(selection.map_err(|error| limit_exceeded(error.to_string()))?);
        }

        Ok(Self { selections, label: request.label, limits })
    }
}

fn refusal(error: &SelectError, request: &CompiledRequest) -> Status {
    limit_exceeded(match error {
        SelectError::TooManySeries(_) => protocol::too_many_series(request.limits.series),
        SelectError::TooManySamples(_) => protocol::too_many_samples(request.limits.samples),
        other => other.to_string(),
    })
}

fn limit_exceeded(text: String) -> Status {
    Status::failure(422, protocol::LIMIT_EXCEEDED, text)
}

/// A request that this release cannot decode leaves the node out of the result, rather than failing it.
fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(Status::internal)
}

/// Measures the JSON first, so that the buffer of a large listing never has to grow.
fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut json = Vec::with_capacity(json_size(value));
    serde_json::to_writer(&mut json, value).map_err(Status::internal)?;
    Ok(json)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_selections_of_a_request_have_one_budget() {
        let selection = |length: usize| {
            let matcher = json!(["a", "Regex", format!(r"\pL{{{length}}}")]);
            json!({"start": 0, "end": 1, "matchers": [matcher], "visibility": "All"})
        };
        let request = json!({
            "selections": Vec::from_iter((30..100).map(selection)), "label": "", "series_max": 1,
            "samples_max": 1, "timeout_millis": 1000, "is_for_controller": false,
        });

        let refused = CompiledRequest::decode(request.to_string().as_bytes()).err().unwrap();
        assert_eq!(refused.code, 422);
        assert!(refused.message.contains("more than 24 MiB"), "{refused}");
    }
}
