//! A node's answers to the masters, from its storage, its scraper and, on the leader, its rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::protocol::{self, Listing, Samples, SelectRequest, StatusRequest};
use crate::client::fan_out::NodeService;
use crate::client::node::{NodeBody, full_body};
use crate::monitoring::rules::RuleStatus;
use crate::monitoring::scrape::Scraper;
use crate::monitoring::storage::{SelectError, SelectLimits, Selected, Selection, Storage};
use crate::object::status::{Result, Status};

/// The number of requests that are served at a time for users, and for controllers.
const USER_THREADS: usize = 2;
const CONTROLLER_THREADS: usize = 1;

/// The node service of monitoring.
#[derive(Clone)]
pub(crate) struct NodeQueries {
    storage: Storage,
    scraper: Scraper,
    rules: Arc<RuleStatus>,
    user_threads: Arc<Semaphore>,
    controller_threads: Arc<Semaphore>,
}

/// The part of a request that is needed before it is queued. Decoding the rest compiles its regexes.
#[derive(Deserialize)]
struct Priority {
    #[serde(default)]
    is_for_controller: bool,
}

#[async_trait]
impl NodeService for NodeQueries {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        let threads = match decode::<Priority>(&body)?.is_for_controller {
            true => &self.controller_threads,
            false => &self.user_threads,
        };
        let permit = threads.clone().acquire_owned().await.map_err(Status::internal)?;
        let (this, path) = (self.clone(), path.to_owned());
        let answer = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            this.answer(&path, &body)
        });
        answer.await.map_err(Status::internal)?.map(full_body)
    }
}

impl NodeQueries {
    pub(crate) fn new(storage: Storage, scraper: Scraper, rules: Arc<RuleStatus>) -> Self {
        let user_threads = Arc::new(Semaphore::new(USER_THREADS));
        let controller_threads = Arc::new(Semaphore::new(CONTROLLER_THREADS));
        Self { storage, scraper, rules, user_threads, controller_threads }
    }

    fn answer(&self, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        let storage = &self.storage;
        match path {
            protocol::SAMPLES => Ok(protocol::encode_samples(&self.select(&decode(body)?)?)),
            protocol::SERIES => list(&decode(body)?, |one, limits| storage.series(one, limits)),
            protocol::LABEL_NAMES => {
                list(&decode(body)?, |one, limits| storage.label_names(one, limits))
            }
            protocol::LABEL_VALUES => {
                let request: SelectRequest = decode(body)?;
                list(&request, |one, limits| storage.label_values(&request.label, one, limits))
            }
            protocol::TARGETS => {
                let items = self.scraper.targets(&decode::<StatusRequest>(body)?.visibility);
                encode(&Listing { items, warnings: Vec::new() })
            }
            protocol::METADATA => {
                let StatusRequest { visibility, parameters } = decode(body)?;
                let metric = parameters.iter().find(|it| it.0 == "metric" && !it.1.is_empty());
                let items = self.scraper.metadata(&visibility, metric.map(|it| it.1.as_str()));
                encode(&Listing { items, warnings: Vec::new() })
            }
            _ => self.rule_status(path, body),
        }
    }

    fn rule_status(&self, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        if ![protocol::RULES, protocol::ALERTS, protocol::ALERTMANAGERS].contains(&path) {
            return Err(Status::no_such_path());
        }
        if !self.rules.is_active() {
            return Err(Status::unavailable("the leader has not loaded the rules yet"));
        }
        let StatusRequest { visibility, parameters } = decode(body)?;
        let visible = |namespace: Option<&str>| visibility.contains(namespace.unwrap_or(""));
        encode(&match path {
            protocol::RULES => {
                self.rules.rules(&parameters, &visible).map_err(Status::bad_request)?
            }
            protocol::ALERTS => self.rules.alerts(&visible),
            _ => self.rules.alertmanagers(),
        })
    }

    fn select(&self, request: &SelectRequest) -> Result<Samples> {
        let (mut limits, mut samples) = (limits_of(request), Samples::default());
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
    request: &SelectRequest,
    find: impl Fn(&Selection, &SelectLimits) -> std::result::Result<Selected<T>, SelectError>,
) -> Result<Vec<u8>> {
    let (limits, mut items, mut warnings) = (limits_of(request), BTreeSet::new(), Vec::new());
    for selection in &request.selections {
        let found = find(selection, &limits).map_err(|error| refusal(&error, request))?;
        items.extend(found.items);
        warnings.extend(found.warnings);
        if items.len() > limits.series {
            return Err(refusal(&SelectError::TooManySeries(limits.series), request));
        }
    }
    encode(&Listing { items: items.into_iter().collect(), warnings })
}

fn limits_of(request: &SelectRequest) -> SelectLimits {
    let deadline = Instant::now() + Duration::from_millis(request.timeout_millis);
    SelectLimits { series: request.series_max, samples: request.samples_max, deadline }
}

fn refusal(error: &SelectError, request: &SelectRequest) -> Status {
    let text = match error {
        SelectError::TooManySeries(_) => protocol::too_many_series(request.series_max),
        SelectError::TooManySamples(_) => protocol::too_many_samples(request.samples_max),
        SelectError::Timeout => error.to_string(),
    };
    Status::failure(422, protocol::LIMIT_EXCEEDED, text)
}

/// A request that this release cannot decode leaves the node out of the result, rather than failing it.
fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(Status::internal)
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(Status::internal)
}
