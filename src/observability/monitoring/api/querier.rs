//! Runs queries over the data of all nodes.
//!
//! A query holds a turn from its parsing until its result is rendered, which bounds the memory and the
//! threads of all queries together.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Namespace;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::prefetch::Prefetched;
use super::protocol::{self, Listing, NODE_SERVICE, SelectRequest, SelectionText, StatusRequest};
use super::queues::{Queues, tenant_id};
use crate::interfaces::fan_out::{
    FanOut, Gathered, NodeCall, NodeFailure, PARTIAL_RESULT, partial_warnings,
};
use crate::object::Status;
use crate::observability::monitoring::promql::{self, Limits, Output, Query, Steps};
use crate::observability::monitoring::query_error::QueryError;
use crate::observability::monitoring::rules::{self, InstantResult};
use crate::observability::monitoring::scope::Scope;
use crate::observability::monitoring::storage::{
    Restrictions, Selected, Selection, Series, Visibility, merge_series,
};
use crate::reconcile::Informers;
use crate::reconcile::informer::CacheSync;
use crate::stdx::budget::{Turn, Turns, spawn_for_request};

type Result<T> = std::result::Result<T, QueryError>;

/// A node that takes longer is left out of the result.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of queries that run at a time in each queue.
const QUERIES_MAX: usize = 4;
const SERIES_MAX: usize = 250_000;
/// A query that is confined to namespaces gets this fraction of the limits on series, samples and bytes.
const CONFINED_DIVISOR: usize = 4;
/// The size limit of the nodes' responses is this, plus [`BYTES_PER_SAMPLE_MAX`] for each permitted sample.
const LABEL_BYTES_MAX: usize = 64 * 1024 * 1024;
const BYTES_PER_SAMPLE_MAX: usize = 10;
/// A user decodes only one set of responses beyond this size at a time.
const LARGE_RESPONSES_BYTES: usize = 1024 * 1024;
const NODE_WARNINGS_MAX: usize = 10;

/// Runs queries on a master.
#[derive(Clone)]
pub(crate) struct ClusterQuerier {
    pub(super) fan_out: FanOut,
    informers: Informers,
    samples_max: usize,
    is_for_controller: bool,
    queues: Queues,
    large_decodes: Turns,
}

/// The turn and the deadline of a running query.
#[derive(Clone)]
pub(super) struct RunningQuery {
    _turn: Arc<Turn>,
    scope: Arc<Scope>,
    deadline: Instant,
}

/// The nodes' responses to one request, which may have been for several queries.
pub(super) struct NodeResponses {
    pub(super) gathered: Arc<Gathered>,
    /// The positions of one query's selections in the request.
    pub(super) positions: Range<usize>,
}

impl RunningQuery {
    /// Runs `work` on a blocking thread, which stops if the caller gives up, and keeps the turn until then.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let running = self.clone();
        let result = spawn_for_request(move || {
            let _running = running;
            work()
        });
        result.await.map_err(Status::internal)?
    }

    /// Parses a query. The caller does not wait for that beyond the deadline.
    pub(super) async fn parse(&self, text: String) -> Result<Arc<Query>> {
        let parsed = self.compute(move || {
            promql::parse_with(&text, &mut promql::query_compiler())
                .map_err(|error| QueryError::invalid_parameter("query", error))
        });
        match tokio::time::timeout(self.time_left(), parsed).await {
            Ok(query) => query.map(Arc::new),
            Err(_) => Err(QueryError::Timeout),
        }
    }

    pub(super) fn node_timeout(&self) -> Duration {
        node_timeout(self.time_left())
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Returns the time for the nodes. Some is left to evaluate what the others sent if one hangs.
pub(super) fn node_timeout(time_left: Duration) -> Duration {
    NODE_TIMEOUT.min(time_left * 3 / 4)
}

/// Returns the part of a limit that a query gets.
pub(super) fn share_of(limit: usize, scope: &Scope) -> usize {
    if scope.is_confined { limit.div_ceil(CONFINED_DIVISOR) } else { limit }
}

impl ClusterQuerier {
    pub(crate) fn new(fan_out: FanOut, informers: Informers, samples_max: usize) -> Self {
        let queues = Queues {
            users: Turns::new(QUERIES_MAX),
            cluster_controllers: Turns::new(QUERIES_MAX),
            tenant_controllers: Turns::new(QUERIES_MAX),
        };
        let large_decodes = Turns::with_share(QUERIES_MAX, 1);
        let fan_out = fan_out.probing();
        Self { fan_out, informers, samples_max, is_for_controller: false, queues, large_decodes }
    }

    /// Returns a querier whose queries do not queue behind those of users.
    pub(crate) fn for_controllers(&self) -> Self {
        Self { is_for_controller: true, ..self.clone() }
    }

    /// Waits for a turn, for at most half of the query's time.
    pub(super) async fn begin(&self, scope: &Scope) -> Result<RunningQuery> {
        let deadline = Instant::now() + scope.timeout;
        let turn = self.queues.acquire(&scope.tenant, self.is_for_controller);
        let Ok(turn) = tokio::time::timeout(scope.timeout / 2, turn).await else {
            let status = Status::too_many_requests("too many queries are running: try again", 1);
            return Err(status.into());
        };

        Ok(RunningQuery { _turn: Arc::new(turn), scope: Arc::new(scope.clone()), deadline })
    }

    /// Evaluates a query. If nodes are missing from the result, the output is partial, and its warnings
    /// name them.
    pub(crate) async fn query(
        &self,
        query: Arc<Query>,
        steps: Steps,
        scope: &Scope,
    ) -> Result<Output> {
        self.evaluate(&self.begin(scope).await?, query, steps, identity).await
    }

    /// Like [`Self::query`], for a query that is not parsed yet.
    pub(crate) async fn query_text(
        &self,
        text: &str,
        steps: Steps,
        scope: &Scope,
    ) -> Result<Output> {
        let running = self.begin(scope).await?;
        let query = running.parse(text.to_owned()).await?;
        self.evaluate(&running, query, steps, identity).await
    }

    /// `finish` gets the output on the thread that has computed it, which saves two changes of thread.
    pub(super) async fn evaluate<T: Send + 'static>(
        &self,
        running: &RunningQuery,
        query: Arc<Query>,
        steps: Steps,
        finish: impl FnOnce(Output) -> T + Send + 'static,
    ) -> Result<T> {
        let selections = query.selections(steps, &running.scope.visibility)?;
        let count = selections.len();
        let gathered = match count {
            0 => Gathered::default(),
            _ => self.select(running, protocol::SAMPLES, selections, "").await?,
        };

        let _turn = self.turn_to_decode(running, &gathered).await?;
        let responses = NodeResponses { gathered: Arc::new(gathered), positions: 0..count };
        self.evaluate_responses(running, query, steps, vec![responses], finish).await
    }

    /// Waits until the user's other large query has ended, if these responses are large too.
    async fn turn_to_decode(
        &self,
        running: &RunningQuery,
        gathered: &Gathered,
    ) -> Result<Option<Turn>> {
        let bytes: usize = gathered.responses.iter().map(|(_, bytes)| bytes.len()).sum();
        if self.is_for_controller || bytes <= LARGE_RESPONSES_BYTES {
            return Ok(None);
        }

        let turn = self.large_decodes.acquire(&running.scope.tenant);
        let turn = tokio::time::timeout(running.time_left(), turn).await;
        turn.map(Some).map_err(|_| QueryError::Timeout)
    }

    pub(super) async fn evaluate_responses<T: Send + 'static>(
        &self,
        running: &RunningQuery,
        query: Arc<Query>,
        steps: Steps,
        responses: Vec<NodeResponses>,
        finish: impl FnOnce(Output) -> T + Send + 'static,
    ) -> Result<T> {
        let samples_max = share_of(self.samples_max, &running.scope);
        let series_max = share_of(SERIES_MAX, &running.scope);
        let limits = Limits { samples_max, deadline: running.deadline };

        let evaluate = move || {
            let (data, mut warnings) = merge_samples(responses, series_max, samples_max)?;
            let mut output = query.evaluate(steps, data, &limits)?;
            output.is_partial = !warnings.is_empty();
            warnings.append(&mut output.warnings);
            output.warnings = warnings;
            Ok(finish(output))
        };
        running.compute(evaluate).await
    }

    /// Returns the union of what the nodes list at `path` for `selections`.
    pub(super) async fn list<T: Ord + DeserializeOwned + Send + 'static>(
        &self,
        running: &RunningQuery,
        path: &'static str,
        selections: Vec<Selection>,
        label: &str,
    ) -> Result<Selected<T>> {
        let gathered = self.select(running, path, selections, label).await?;
        let _turn = self.turn_to_decode(running, &gathered).await?;
        let series_max = share_of(SERIES_MAX, &running.scope);

        let merge = move || {
            let Selected { items, warnings } = concatenate::<T>(gathered);
            let unique: BTreeSet<T> = items.into_iter().collect();
            if unique.len() > series_max {
                return Err(QueryError::Execution(protocol::too_many_series(series_max)));
            }
            Ok(Selected { items: unique.into_iter().collect(), warnings })
        };
        running.compute(merge).await
    }

    /// Returns the scrapers' entries at `path`, from all nodes.
    pub(super) async fn scraper_status<T: DeserializeOwned + Send + 'static>(
        &self,
        running: &RunningQuery,
        path: &'static str,
        request: &StatusRequest,
    ) -> Result<Selected<T>> {
        let gathered =
            self.fan_out.gather(&self.call(path, request, running.node_timeout())?).await?;
        running.compute(move || Ok(concatenate(gathered))).await
    }

    /// Returns the leader's JSON at `path`.
    pub(super) async fn rule_status(
        &self,
        path: &'static str,
        request: &StatusRequest,
    ) -> Result<Bytes> {
        let leader =
            self.fan_out.leader().ok_or_else(|| rules_unavailable("there is no leader"))?;

        let call = self.call(path, request, NODE_TIMEOUT)?;
        let Gathered { mut responses, failures } =
            self.fan_out.gather_from(vec![leader], &call).await?;
        match failures.first() {
            Some(failure) => Err(rules_unavailable(failure)),
            None => Ok(responses.pop().unwrap_or_default().1),
        }
    }

    async fn select(
        &self,
        running: &RunningQuery,
        path: &'static str,
        selections: Vec<Selection>,
        label: &str,
    ) -> Result<Gathered> {
        let timeout = running.node_timeout();
        let call = self.select_call(&running.scope, path, selections, label, timeout).await?;
        Ok(self.fan_out.gather(&call).await?)
    }

    pub(super) async fn select_call(
        &self,
        scope: &Scope,
        path: &'static str,
        selections: Vec<Selection>,
        label: &str,
        timeout: Duration,
    ) -> Result<NodeCall> {
        let created = self.creation_times(scope, timeout).await?;
        let request = SelectRequest {
            selections: selections.into_iter().map(SelectionText::from).collect(),
            label: label.to_owned(),
            series_max: share_of(SERIES_MAX, scope),
            samples_max: share_of(self.samples_max, scope),
            // A selection that is too slow must fail the query, rather than leave its node out.
            timeout_millis: (timeout * 9 / 10).as_millis() as u64,
            is_for_controller: self.is_for_controller,
            tenant: tenant_id(&scope.tenant),
            restrictions: Restrictions { created, writers: scope.writers.clone() },
        };

        let call = self.call(path, &request, timeout)?;
        Ok(NodeCall { bytes_max: share_of(call.bytes_max, scope), ..call })
    }

    /// Returns from when a confined query may read each of its namespaces. A permission in a namespace does
    /// not cover a deleted namespace of the same name.
    async fn creation_times(
        &self,
        scope: &Scope,
        timeout: Duration,
    ) -> Result<BTreeMap<String, i64>> {
        let names = match &scope.visibility {
            Visibility::Only(names) if scope.is_confined => names,
            _ => return Ok(BTreeMap::new()),
        };

        let namespaces = self.informers.of::<Namespace>();
        if tokio::time::timeout(timeout, namespaces.synced()).await.is_err() {
            return Err(Status::unavailable("the namespaces are not loaded yet").into());
        }

        let mut times = BTreeMap::new();
        for name in names {
            let namespace = namespaces.get("", name);
            let created = namespace.as_ref().and_then(|it| it.metadata.creation_timestamp.as_ref());
            times.insert(name.clone(), created.map_or(i64::MAX, |time| time.0.as_millisecond()));
        }
        Ok(times)
    }

    fn call(
        &self,
        path: &'static str,
        request: &impl Serialize,
        timeout: Duration,
    ) -> Result<NodeCall> {
        let body = serde_json::to_vec(request).map_err(Status::internal)?.into();
        let bytes_max = LABEL_BYTES_MAX + self.samples_max * BYTES_PER_SAMPLE_MAX;
        Ok(NodeCall { service: NODE_SERVICE, path, body, timeout, bytes_max })
    }
}

#[async_trait]
impl rules::Querier for ClusterQuerier {
    async fn instant(&self, query: Arc<Query>, time: i64, scope: &Scope) -> Result<InstantResult> {
        self.query(query, Steps::instant(time), scope).await.map(rule_result)
    }

    async fn prefetch(
        &self,
        queries: Vec<Arc<Query>>,
        time: i64,
        scope: &Scope,
    ) -> Option<Arc<dyn rules::Querier>> {
        Some(Arc::new(Prefetched::fetch(self, queries, time, scope).await?))
    }
}

pub(super) fn rule_result(output: Output) -> InstantResult {
    InstantResult { is_partial: output.is_partial, value: output.value }
}

fn rules_unavailable(reason: impl std::fmt::Display) -> QueryError {
    QueryError::Other(Status::unavailable(format!("cannot read the rules: {reason}")))
}

/// What is missing from a result.
struct Gaps {
    failures: Vec<NodeFailure>,
    node_warnings: BTreeSet<String>,
}

impl Gaps {
    fn new(failures: Vec<NodeFailure>) -> Self {
        Self { failures, node_warnings: BTreeSet::new() }
    }

    fn add_warnings(&mut self, node: &str, warnings: &[String]) {
        let named = warnings.iter().map(|text| format!("{PARTIAL_RESULT}node {node:?}: {text}"));
        self.node_warnings.extend(named);
    }

    fn add_invalid_response(&mut self, node: String, error: impl std::fmt::Display) {
        let status = Status::unavailable(format!("its response is invalid: {error}"));
        self.failures.push(NodeFailure { node, status });
    }

    fn into_warnings(self) -> Vec<String> {
        let mut warnings = partial_warnings(&self.failures);
        warnings.extend(self.node_warnings.into_iter().take(NODE_WARNINGS_MAX));
        warnings
    }
}

/// Decodes the nodes' responses, and returns the merged series of each selection and the warnings.
fn merge_samples(
    responses: Vec<NodeResponses>,
    series_max: usize,
    samples_max: usize,
) -> Result<(Vec<Vec<Series>>, Vec<String>)> {
    let mut gaps = Gaps::new(Vec::new());
    let mut by_node = Vec::new();
    let mut selections = 0;
    for NodeResponses { gathered, positions } in responses {
        selections = positions.len();
        let Gathered { responses, failures } = Arc::try_unwrap(gathered).unwrap_or_else(|shared| {
            Gathered { responses: shared.responses.clone(), failures: shared.failures.clone() }
        });
        gaps.failures.extend(failures);
        by_node.extend(responses.into_iter().map(|(node, bytes)| (node, bytes, positions.clone())));
    }

    let mut by_selection: Vec<Vec<Series>> = vec![Vec::new(); selections];
    let mut sample_count = 0;
    let mut series_count = 0;
    for (node, bytes, positions) in by_node {
        let samples = match protocol::decode_samples(&bytes, positions, samples_max) {
            Ok(samples) => samples,
            Err(error) => {
                gaps.add_invalid_response(node, error);
                continue;
            }
        };
        gaps.add_warnings(&node, &samples.warnings);

        for (all, series) in by_selection.iter_mut().zip(samples.by_selection) {
            sample_count += protocol::count_samples(&series);
            series_count += series.len();
            all.extend(series);
        }

        if sample_count > samples_max {
            return Err(QueryError::Execution(protocol::too_many_samples(samples_max)));
        }
        if series_count > series_max {
            return Err(QueryError::Execution(protocol::too_many_series(series_max)));
        }
    }

    Ok((by_selection.into_iter().map(merge_series).collect(), gaps.into_warnings()))
}

/// Decodes the nodes' listings into one.
fn concatenate<T: DeserializeOwned>(gathered: Gathered) -> Selected<T> {
    let mut items = Vec::new();
    let mut gaps = Gaps::new(gathered.failures);
    for (node, bytes) in gathered.responses {
        match serde_json::from_slice::<Listing<T>>(&bytes) {
            Ok(listing) => {
                gaps.add_warnings(&node, &listing.warnings);
                items.extend(listing.items);
            }
            Err(error) => gaps.add_invalid_response(node, error),
        }
    }
    Selected { items, warnings: gaps.into_warnings() }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::interfaces::fan_out::NodeService;
    use crate::interfaces::fan_out::testing::local_fan_out;
    use crate::interfaces::node::{NodeBody, full_body};
    use crate::observability::monitoring::storage::Sample;
    use crate::stdx::budget::Tenant;
    use crate::stdx::clock::SystemClock;
    use crate::stdx::tasks::Tasks;

    pub(in crate::observability::monitoring::api) fn informers() -> Informers {
        Informers::new(FakeServer::new(SystemClock::shared()).client(), &Tasks::new())
    }

    /// A node that has one series, with a sample at each of these times.
    struct MockNode(Vec<i64>);

    #[async_trait]
    impl NodeService for MockNode {
        async fn handle(&self, _: &str, _: Bytes) -> std::result::Result<NodeBody, Status> {
            let samples = self.0.iter().map(|time| Sample { time: *time, value: 1.0 }).collect();
            let series = Series { labels: [("__name__", "up")].into_iter().collect(), samples };
            let samples =
                protocol::Samples { by_selection: vec![vec![series]], warnings: Vec::new() };
            Ok(full_body(protocol::encode_samples(&samples)))
        }
    }

    fn querier(samples_max: usize) -> ClusterQuerier {
        let node = |times: Vec<i64>| Some(Arc::new(MockNode(times)) as Arc<dyn NodeService>);
        let nodes = vec![("a", node(vec![1, 2, 3])), ("b", node(vec![3, 4])), ("c", None)];
        ClusterQuerier::new(local_fan_out(NODE_SERVICE, nodes), informers(), samples_max)
    }

    async fn count_samples(querier: &ClusterQuerier) -> Result<Output> {
        let query = Arc::new(promql::parse("count_over_time(up[1m])").unwrap());
        querier.query(query, Steps::instant(10), &Scope::cluster()).await
    }

    #[tokio::test]
    async fn equal_series_are_merged_and_the_sample_limit_covers_all_nodes() {
        let output = count_samples(&querier(100)).await.unwrap();
        assert!(
            matches!(&output.value, promql::Value::Vector(it) if it.len() == 1 && it[0].1 == 4.0)
        );
        assert_eq!(output.warnings, ["partial result: node \"c\" is not connected"]);
        assert!(output.is_partial);
        let refused = count_samples(&querier(4)).await.err().unwrap();
        assert!(refused.to_string().contains("more than 4 samples"), "{refused}");
    }

    #[tokio::test(start_paused = true)]
    async fn users_cannot_take_the_permits_of_controllers() {
        let querier = querier(100);
        let cluster = Scope::cluster();
        let mut running = Vec::new();
        for _ in 0..QUERIES_MAX {
            running.push(querier.begin(&cluster).await.unwrap());
        }

        assert_eq!(querier.begin(&cluster).await.err().unwrap().code_and_type().0, 429);
        assert!(querier.for_controllers().begin(&cluster).await.is_ok());

        running.pop();
        assert!(querier.begin(&cluster).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_cannot_take_the_turns_of_the_others() {
        let querier = querier(100);
        let greedy = Scope { tenant: Tenant::user("greedy"), ..Scope::cluster() };
        let mut running = Vec::new();
        while let Ok(query) = querier.begin(&greedy).await {
            running.push(query);
        }

        let other = Scope { tenant: Tenant::user("other"), ..Scope::cluster() };
        assert_eq!(running.len(), QUERIES_MAX - 1);
        assert!(querier.begin(&other).await.is_ok());
    }
}
