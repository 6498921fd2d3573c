//! The log API of a master, `/clusterd/v1/logs/` (docs/reference/logs.md). It asks all nodes and merges
//! their replies.
//!
//! The master only determines what the caller may read. The nodes add that to the query, so that counts
//! and field values reveal nothing either.

mod follow;
mod node;
mod parameters;
mod protocol;
mod results;

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use follow::Follower;
use http::{Method, Response, StatusCode, header};
use parameters::{Buckets, MILLISECOND, count};
use protocol::{Access, Cursor, Operation, Request, Selection};
use results::{Payer, Replies, render};
use serde_json::{Value, json};

use super::entry::{SECOND, unix_nanos};
use super::query::Query;
use crate::interfaces::fan_out::FanOut;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{
    HttpService, Parameters, ServiceRequest, SharedHttpService, json_response, stream_body,
};
use crate::object::status::{Result, Status};
use crate::reconcile::Informers;
use crate::stdx::budget::{Pool, Tenant, Turns};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::blocking::spawn_blocking;

const ENTRIES_MAX: usize = 5000;
const CONTEXT_ENTRIES_MAX: usize = 1000;
const BUCKETS_MAX: usize = 1000;
const VALUES_MAX: usize = 1000;
/// The size of the entries that all nodes together return for one page.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// The range of a histogram without `start`.
const HISTOGRAM_RANGE: i64 = 3600 * SECOND;
/// How many queries are parsed at once.
const PARSERS_MAX: usize = 2;

pub(crate) fn service(
    fan_out: FanOut,
    informers: Informers,
    clock: SharedClock,
) -> SharedHttpService {
    let parsers = Turns::new(PARSERS_MAX);
    Arc::new(LogService { fan_out, informers, clock, parsers, memory: results::memory_pool() })
}

/// Returns the revision of the last event that each reachable node has stored.
pub(super) async fn stored_event_revisions(fan_out: &FanOut) -> Vec<u64> {
    let replies = results::ask(fan_out, fan_out.nodes(), &Request::EventRevision, None).await;
    replies.unwrap_or_default().by_node.iter().map(|(_, reply)| reply.event_revision).collect()
}

fn bytes_per_node(nodes: usize) -> usize {
    PAGE_BYTES / nodes.max(1)
}

struct LogService {
    fan_out: FanOut,
    informers: Informers,
    clock: SharedClock,
    parsers: Turns,
    memory: Pool,
}

#[async_trait]
impl HttpService for LogService {
    fn prefix(&self) -> &'static str {
        "/clusterd/v1/logs"
    }

    fn is_long_running(&self, path: &str) -> bool {
        path == "/follow"
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        if ![Method::GET, Method::POST].contains(&request.method) {
            return Err(Status::failure(405, "MethodNotAllowed", "use GET, or POST with a form"));
        }

        let parameters = &request.parameters;
        let now = unix_nanos(self.clock.now());
        let user = &request.caller.user;
        let tenant = Tenant::caller(&user.name, &user.groups);
        let selection = Selection {
            access: Access::of(&request.caller, &self.informers).await?,
            query: parameters.get("query").to_owned(),
            start: parameters::time(parameters, "start", now)?.unwrap_or(i64::MIN),
            end: parameters::time(parameters, "end", now)?.unwrap_or(i64::MAX),
            payer: (tenant != Tenant::System).then(|| tenant.to_string()),
        };

        if selection.start > selection.end {
            return Err(Status::bad_request("the start time is after the end time"));
        }

        let highlight = self.check_query(&tenant, selection.query.clone()).await?;
        match request.path.as_str() {
            "/search" => self.search(selection, parameters, highlight).await,
            "/histogram" => self.histogram(selection, parameters, now).await,
            "/values" => self.values(selection, parameters).await,
            "/context" => self.context(selection, parameters).await,
            "/follow" => self.follow(selection, &request, highlight).await,
            _ => Err(Status::no_such_path()),
        }
    }
}

/// Builds and serializes a response on a blocking thread.
async fn respond(
    replies: Replies,
    build: impl FnOnce(&Replies) -> Value + Send + 'static,
) -> Result<Response<NodeBody>> {
    let json = spawn_blocking(move || replies.finish(build(&replies)).to_string());
    Ok(json_response(StatusCode::OK, json.await.map_err(Status::internal)?))
}

impl LogService {
    /// Parses a query on a blocking thread, since it may have regular expressions. Returns its highlights.
    async fn check_query(&self, tenant: &Tenant, query: String) -> Result<BTreeSet<String>> {
        let turn = self.parsers.acquire(tenant).await;
        let parsed = spawn_blocking(move || {
            let _turn = turn;
            Query::parse(&query).map(|query| query.highlights())
        });

        let parsed = parsed.await.map_err(Status::internal)?;
        parsed.map_err(|error| Status::bad_request(format!("invalid query: {error}")))
    }

    async fn ask_all(&self, selection: Selection, operation: Operation) -> Result<Replies> {
        self.ask(self.fan_out.nodes(), selection, operation).await
    }

    async fn ask(
        &self,
        nodes: Vec<String>,
        selection: Selection,
        operation: Operation,
    ) -> Result<Replies> {
        let payer = Payer { memory: self.memory.clone(), tenant: selection.tenant() };
        results::ask(&self.fan_out, nodes, &Request::Read(selection, operation), Some(payer)).await
    }

    fn page(&self, is_forward: bool, after: Option<Cursor>, entries_max: usize) -> Operation {
        let bytes_max = bytes_per_node(self.fan_out.nodes().len());
        Operation::Search { is_forward, after, entries_max, bytes_max }
    }

    async fn search(
        &self,
        selection: Selection,
        parameters: &Parameters,
        highlight: BTreeSet<String>,
    ) -> Result<Response<NodeBody>> {
        let limit = count(parameters, "limit", 100, 1..=ENTRIES_MAX)?;
        let is_forward = match parameters.get("direction") {
            "" | "backward" => false,
            "forward" => true,
            _ => return Err(Status::bad_request("direction must be backward or forward")),
        };

        let page = self.page(is_forward, Cursor::parse(parameters.get("cursor"))?, limit);
        respond(self.ask_all(selection, page).await?, move |replies| {
            let (entries, next) = replies.merge(is_forward, limit);
            let mut response = json!({"highlight": highlight});
            response["entries"] = render(entries);
            if let Some(next) = next {
                response["next"] = next.format().into();
            }
            response
        })
        .await
    }

    async fn histogram(
        &self,
        mut selection: Selection,
        parameters: &Parameters,
        now: i64,
    ) -> Result<Response<NodeBody>> {
        if selection.end == i64::MAX {
            selection.end = now.max(selection.start);
        }
        if selection.start == i64::MIN {
            selection.start = (selection.end - HISTOGRAM_RANGE).max(0);
        }

        let buckets_max = count(parameters, "buckets", 60, 1..=BUCKETS_MAX)?;
        let Buckets { origin, step, count: buckets } =
            parameters::buckets(selection.start, selection.end, buckets_max);

        let replies =
            self.ask_all(selection, Operation::Histogram { origin, step, buckets }).await?;
        respond(replies, move |replies| {
            let mut counts = vec![0; buckets];
            let mut errors = vec![0; buckets];
            for (_, reply) in &replies.by_node {
                counts.iter_mut().zip(&reply.counts).for_each(|(sum, count)| *sum += count);
                errors.iter_mut().zip(&reply.errors).for_each(|(sum, count)| *sum += count);
            }
            json!({"start": origin / MILLISECOND, "step": step / MILLISECOND,
                "total": counts.iter().sum::<u64>(), "counts": counts, "errors": errors})
        })
        .await
    }

    async fn values(
        &self,
        selection: Selection,
        parameters: &Parameters,
    ) -> Result<Response<NodeBody>> {
        let field = parameters.get("field").to_owned();
        if field.is_empty() {
            return Err(Status::bad_request("field must name a field, such as pod or label.app"));
        }

        let operation = Operation::Values { field, count_max: VALUES_MAX };
        respond(self.ask_all(selection, operation).await?, |replies| {
            let values = BTreeSet::from_iter(replies.by_node.iter().flat_map(|(_, it)| &it.values));
            json!({"values": Vec::from_iter(values.into_iter().take(VALUES_MAX))})
        })
        .await
    }

    async fn context(
        &self,
        selection: Selection,
        parameters: &Parameters,
    ) -> Result<Response<NodeBody>> {
        let (node, sequence) = parameters::parse_id(parameters.get("id"))?;
        let before = count(parameters, "before", 20, 0..=CONTEXT_ENTRIES_MAX)?;
        let after = count(parameters, "after", 20, 0..=CONTEXT_ENTRIES_MAX)?;

        let operation = Operation::Context { sequence, before, after };
        let nodes = Vec::from_iter(self.fan_out.nodes().into_iter().filter(|known| *known == node));
        let replies = self.ask(nodes, selection, operation).await?;

        if replies.warnings.is_empty()
            && replies.by_node.iter().all(|(_, it)| it.entries.is_empty())
        {
            let message = "the log entry does not exist, or you may not read it";
            return Err(Status::failure(404, "NotFound", message));
        }

        respond(replies, |replies| json!({"entries": render(replies.merge(true, usize::MAX).0)}))
            .await
    }

    async fn follow(
        &self,
        selection: Selection,
        request: &ServiceRequest,
        highlight: BTreeSet<String>,
    ) -> Result<Response<NodeBody>> {
        let tail = count(&request.parameters, "tail", 0, 0..=ENTRIES_MAX)?;
        let replies = self.ask_all(selection.clone(), self.page(false, None, tail)).await?;

        let fan_out = self.fan_out.clone();
        let informers = self.informers.clone();
        let follower =
            Follower::new(fan_out, informers, request.caller.clone(), selection, &replies);

        let first = spawn_blocking(move || {
            let mut first = json!({"highlight": highlight});
            let (entries, next) = replies.merge(false, tail);
            first["entries"] = render(entries.into_iter().rev());
            if let Some(next) = next {
                first["next"] = next.format().into();
            }
            replies.finish(first)
        });

        let lines = follower.into_lines(first.await.map_err(Status::internal)?);
        let response = Response::builder().header(header::CONTENT_TYPE, "application/x-ndjson");
        response.body(stream_body(lines)).map_err(Status::internal)
    }
}
