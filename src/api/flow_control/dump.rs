//! The tables under `/debug/api_priority_and_fairness/`, with upstream's columns.

use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tabwriter::TabWriter;

use super::FlowControl;
use super::config::Config;
use super::queue_set::{ESTIMATED_SECONDS, LimitResponse, Queue, Rejection, Request};
use crate::api::query::Query;
use crate::object::GroupVersion;

const PREFIX: &str = "/debug/api_priority_and_fairness/";
/// A level may have millions of queues. Idle ones are listed only up to this index.
const IDLE_QUEUES_MAX: u32 = 1024;

const LEVEL_COLUMNS: &str = "PriorityLevelName ActiveQueues IsIdle IsQuiescing WaitingRequests \
    ExecutingRequests DispatchedRequests RejectedRequests TimedoutRequests CancelledRequests";
const QUEUE_COLUMNS: &str = "PriorityLevelName Index PendingRequests ExecutingRequests SeatsInUse \
    NextDispatchR InitialSeatsSum MaxSeatsSum TotalWorkSum";
/// `FlowDistingsher` is upstream's spelling.
const REQUEST_COLUMNS: &str = "PriorityLevelName FlowSchemaName QueueIndex RequestIndexInQueue \
    FlowDistingsher ArriveTime InitialSeats FinalSeats AdditionalLatency StartTime";
const DETAIL_COLUMNS: &str = "UserName Verb APIPath Namespace Name APIVersion Resource SubResource";

fn row(cells: &[&dyn Display]) -> String {
    let cells = cells.iter().map(|cell| cell.to_string().replace(char::is_control, "?"));
    cells.collect::<Vec<_>>().join(",\t")
}

fn header(columns: &str) -> String {
    columns.replace(' ', ",\t")
}

impl FlowControl {
    /// Returns the table for `path`, or `None` if it is not the path of one.
    pub(crate) fn dump(&self, path: &str, query: &str) -> Option<String> {
        let config = self.config.load();
        let rows = match path.strip_prefix(PREFIX)? {
            "dump_priority_levels" => level_rows(&config),
            "dump_queues" => queue_rows(&config),
            "dump_requests" => {
                let has_details = !Query::parse(query).get("includeRequestDetails").is_empty();
                self.request_rows(&config, has_details)
            }
            _ => return None,
        };

        let mut table = TabWriter::new(Vec::new()).minwidth(8).padding(1);
        writeln!(table, "{}", rows.join("\n")).ok()?;
        String::from_utf8(table.into_inner().ok()?).ok()
    }

    fn request_rows(&self, config: &Config, has_details: bool) -> Vec<String> {
        let mut rows = vec![match has_details {
            true => header(&format!("{REQUEST_COLUMNS} {DETAIL_COLUMNS}")),
            false => header(REQUEST_COLUMNS),
        }];

        let origin = self.clock.now() - self.clock.monotonic();
        let time = |at: Duration| (origin + at).to_string();

        for level in &config.levels {
            let state = level.state.lock();
            let mut requests: Vec<_> = state.queue_set.requests.iter().collect();
            requests.sort_by_key(|(id, request)| (request.queue, **id));
            for (id, Request { info, seats, queue, arrived, started, .. }) in requests {
                let waiting = queue.and_then(|index| state.queue_set.queues.get(&index));
                let position = waiting.and_then(|queue| queue.waiting.binary_search(id).ok());

                let route = &info.route;
                let mut line = row(&[
                    &level.name,
                    &info.schema.name,
                    &queue.map_or(-1, i64::from),
                    &position.map_or(-1, |position| position as i64),
                    &info.schema.distinguisher(&info.user, route),
                    &time(*arrived),
                    seats,
                    &0,
                    &"0s",
                    &started.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), time),
                ]);

                if has_details {
                    let gvr = route.gvr.as_ref();
                    let version =
                        gvr.map(|it| GroupVersion::new(&it.group, &it.version).to_string());
                    line = line
                        + ",\t"
                        + &row(&[
                            &info.user.name,
                            &route.verb,
                            &info.uri.path(),
                            &route.namespace,
                            &route.name,
                            &version.unwrap_or_default(),
                            &gvr.map_or("", |gvr| gvr.resource.as_str()),
                            &route.subresource,
                        ]);
                }
                rows.push(line);
            }
        }

        rows
    }
}

fn level_rows(config: &Config) -> Vec<String> {
    let mut rows = vec![header(LEVEL_COLUMNS)];
    for level in &config.levels {
        let mut dispatched = 0;
        let mut rejected = 0;
        let mut cancelled = 0;
        for schema in config.schemas.iter().filter(|schema| schema.level.name == level.name) {
            let counts = schema.stats.rejected.each_ref().map(|it| it.load(Ordering::Relaxed));
            dispatched += schema.stats.dispatched.load(Ordering::Relaxed);
            rejected += counts.iter().sum::<u64>();
            cancelled += counts[Rejection::TimeOut as usize];
        }

        let state = level.state.lock();
        let lengths = state.queue_set.queues.values().map(|queue| queue.waiting.len());
        let waiting: usize = lengths.clone().sum();
        let all = state.queue_set.requests.len();

        // As upstream, a request that has waited for too long counts as cancelled.
        rows.push(row(&[
            &level.name,
            &lengths.filter(|length| *length > 0).count(),
            &(all == 0),
            &state.is_quiescing,
            &waiting,
            &(all - waiting),
            &dispatched,
            &rejected,
            &0,
            &cancelled,
        ]));
    }

    rows
}

fn queue_rows(config: &Config) -> Vec<String> {
    let mut rows = vec![header(QUEUE_COLUMNS)];
    let idle = Queue::default();

    for level in &config.levels {
        let state = level.state.lock();
        let listed = match state.response {
            LimitResponse::Queue { queues, .. } => queues.min(IDLE_QUEUES_MAX),
            _ => 0,
        };

        let active = &state.queue_set.queues;
        for index in (0..listed).chain(active.range(listed..).map(|(index, _)| *index)) {
            let queue = active.get(&index).unwrap_or(&idle);
            rows.push(row(&[
                &level.name,
                &index,
                &queue.waiting.len(),
                &queue.running,
                &queue.running_seats,
                &format!("{:.8}ss", queue.next_round),
                &queue.waiting_seats,
                &queue.waiting_seats,
                &format!("{:.8}ss", f64::from(queue.waiting_seats) * ESTIMATED_SECONDS),
            ]));
        }
    }

    rows
}
