//! Selects the samples of several rules with one request per node.
//!
//! The leader is left out and is asked again for each rule, because it stores the results of the rules before
//! that one. It also has the series about API objects, which are too many to hold for all rules at once.

use std::convert::identity;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;

use super::protocol;
use super::querier::{ClusterQuerier, NodeResponses, node_timeout, rule_result, share_of};
use crate::interfaces::fan_out::Gathered;
use crate::observability::monitoring::promql::{Output, Query, Steps};
use crate::observability::monitoring::query_error::QueryError;
use crate::observability::monitoring::rules::{InstantResult, Querier};
use crate::observability::monitoring::scope::Scope;

/// The size limit of all responses together.
const BYTES_MAX: usize = 64 * 1024 * 1024;

/// The other nodes' responses for some queries at one time.
pub(super) struct Prefetched {
    querier: ClusterQuerier,
    leader: String,
    /// The positions of each query's selections in the request.
    queries: Vec<(Arc<Query>, Range<usize>)>,
    others: Arc<Gathered>,
}

impl Prefetched {
    /// Returns `None` if there is nothing to fetch, or if the queries together pass a limit.
    pub(super) async fn fetch(
        querier: &ClusterQuerier,
        queries: Vec<Arc<Query>>,
        time: i64,
        scope: &Scope,
    ) -> Option<Self> {
        let leader = querier.fan_out.leader()?;
        let mut nodes = querier.fan_out.nodes();
        nodes.retain(|node| *node != leader);
        if nodes.is_empty() {
            return None;
        }

        let mut selections = Vec::new();
        let mut positions = Vec::new();
        for query in queries {
            let own = query.selections(Steps::instant(time), &scope.visibility).unwrap_or_default();
            if !own.is_empty() {
                positions.push((query, selections.len()..selections.len() + own.len()));
                selections.extend(own);
            }
        }
        if selections.is_empty() {
            return None;
        }

        let timeout = node_timeout(scope.timeout);
        let call = querier.select_call(scope, protocol::SAMPLES, selections, "", timeout);
        let mut call = call.await.ok()?;
        call.bytes_max = share_of(BYTES_MAX, scope);

        let others = Arc::new(querier.fan_out.paced().gather_from(nodes, &call).await.ok()?);
        Some(Self { querier: querier.clone(), leader, queries: positions, others })
    }

    async fn query(
        &self,
        query: Arc<Query>,
        steps: Steps,
        scope: &Scope,
    ) -> Result<Output, QueryError> {
        let querier = &self.querier;
        let Some((_, positions)) = self.queries.iter().find(|it| Arc::ptr_eq(&it.0, &query)) else {
            return querier.query(query, steps, scope).await;
        };

        let running = querier.begin(scope).await?;
        let selections = query.selections(steps, &scope.visibility)?;
        let timeout = running.node_timeout();
        let call = querier.select_call(scope, protocol::SAMPLES, selections, "", timeout).await?;

        let own = querier.fan_out.gather_from(vec![self.leader.clone()], &call).await?;
        let responses = vec![
            NodeResponses { gathered: Arc::new(own), positions: 0..positions.len() },
            NodeResponses { gathered: self.others.clone(), positions: positions.clone() },
        ];
        querier.evaluate_responses(&running, query, steps, responses, identity).await
    }
}

#[async_trait]
impl Querier for Prefetched {
    async fn instant(
        &self,
        query: Arc<Query>,
        time: i64,
        scope: &Scope,
    ) -> Result<InstantResult, QueryError> {
        self.query(query, Steps::instant(time), scope).await.map(rule_result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;

    use super::*;
    use crate::interfaces::fan_out::NodeService;
    use crate::interfaces::fan_out::testing::local_fan_out;
    use crate::interfaces::node::{NodeBody, full_body};
    use crate::object::Status;
    use crate::observability::monitoring::api::querier::tests::informers;
    use crate::observability::monitoring::promql;
    use crate::observability::monitoring::promql::Value;
    use crate::observability::monitoring::storage::{Sample, Series};

    /// Has one series of each metric, whose value is the length of the metric's name.
    struct MockNode {
        name: &'static str,
        selections_max: usize,
        requests: AtomicUsize,
    }

    #[async_trait]
    impl NodeService for MockNode {
        async fn handle(&self, _: &str, body: Bytes) -> Result<NodeBody, Status> {
            self.requests.fetch_add(1, Ordering::Relaxed);
            let request: protocol::SelectRequest = serde_json::from_slice(&body).unwrap();
            if request.selections.len() > self.selections_max {
                return Err(Status::failure(422, protocol::LIMIT_EXCEEDED, "too much"));
            }
            let series = |selection: &protocol::SelectionText| {
                let metric = selection.matchers[0].2.as_str();
                let labels = [("__name__", metric), ("node", self.name)].into_iter().collect();
                vec![Series {
                    labels,
                    samples: vec![Sample { time: 1, value: metric.len() as f64 }],
                }]
            };
            let by_selection = request.selections.iter().map(series).collect();
            let samples = protocol::Samples { by_selection, warnings: Vec::new() };
            Ok(full_body(protocol::encode_samples(&samples)))
        }
    }

    /// Returns a querier for the leader, one other node and one that is unreachable.
    fn cluster(selections_max: usize) -> (ClusterQuerier, [Arc<MockNode>; 2]) {
        let nodes = ["a", "b"]
            .map(|name| Arc::new(MockNode { name, selections_max, requests: AtomicUsize::new(0) }));
        let services = nodes.iter().map(|it| (it.name, Some(it.clone() as Arc<dyn NodeService>)));
        let fan_out =
            local_fan_out(protocol::NODE_SERVICE, services.chain([("c", None)]).collect());
        (ClusterQuerier::new(fan_out, informers(), 100), nodes)
    }

    fn queries() -> Vec<Arc<Query>> {
        let texts = ["x + xxx", "vector(1)", "sum(xxxxx)"];
        texts.into_iter().map(|text| Arc::new(promql::parse(text).unwrap())).collect()
    }

    #[tokio::test]
    async fn only_the_leader_is_asked_for_each_rule_and_results_are_the_same() {
        let (querier, nodes) = cluster(3);
        let queries = queries();
        let all = &Scope::cluster();
        let prefetched = querier.prefetch(queries.clone(), 10, all).await.unwrap();
        let mut results = Vec::new();
        for query in &queries {
            results.push(prefetched.instant(query.clone(), 10, all).await.unwrap());
        }
        assert_eq!(nodes.each_ref().map(|it| it.requests.load(Ordering::Relaxed)), [2, 1]);
        assert!(results[2].is_partial);
        assert!(matches!(&results[2].value, Value::Vector(sum) if sum[0].1 == 10.0));
        for (query, result) in queries.into_iter().zip(results) {
            assert_eq!(querier.instant(query, 10, all).await.unwrap(), result);
        }
    }

    #[tokio::test]
    async fn rules_that_pass_a_limit_together_are_not_prefetched() {
        assert!(cluster(2).0.prefetch(queries(), 10, &Scope::cluster()).await.is_none());
    }
}
