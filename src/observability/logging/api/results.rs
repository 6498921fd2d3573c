//! Merges the nodes' replies, and renders entries as the API's JSON.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::protocol::{Cursor, Reply, Request};
use crate::interfaces::fan_out::{FanOut, NodeFailure, PARTIAL_RESULT, partial_warnings};
use crate::object::schema::decode::decoded_size;
use crate::object::status::{Result, Status};
use crate::observability::logging::entry::{Entry, source};
use crate::stdx::budget::{Charge, MIB, Pool, Resource, Tenant};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Maximum number of the nodes' own warnings in a response.
const WARNINGS_MAX: usize = 10;

/// The memory for the replies that one user's requests are decoding and rendering, and that of all users.
const MEMORY_SHARE: usize = 48 * MIB;
const MEMORY_TOTAL: usize = 8 * MEMORY_SHARE;

pub(super) fn memory_pool() -> Pool {
    Pool::new(Resource::Bytes("memory for log searches"), MEMORY_TOTAL, MEMORY_SHARE)
}

/// Who pays for decoding replies.
#[derive(Clone)]
pub(super) struct Payer {
    pub memory: Pool,
    pub tenant: Tenant,
}

impl Payer {
    /// Charges the replies twice: as entries, and as the response. A page is limited by the nodes, so a
    /// request that runs alone is always served.
    fn charge(&self, replies: &[(String, Bytes)]) -> Result<Charge> {
        let bytes: usize = replies.iter().map(|(_, json)| 2 * decoded_size(json)).sum();
        self.memory.charge(&self.tenant, bytes.min(MEMORY_SHARE)).map_err(|exceeded| {
            Status::too_many_requests(format!("too many log searches are running: {exceeded}"), 1)
        })
    }
}

/// The replies of the nodes that responded.
#[derive(Default)]
pub(super) struct Replies {
    pub by_node: Vec<(String, Reply)>,
    /// Why the result is incomplete.
    pub warnings: Vec<String>,
    _charge: Option<Charge>,
}

/// Asks nodes, and decodes their replies. Only small replies may come without a `payer`.
pub(super) async fn ask(
    fan_out: &FanOut,
    nodes: Vec<String>,
    request: &Request,
    payer: Option<Payer>,
) -> Result<Replies> {
    let gathered = fan_out.gather_from(nodes, &request.to_call()?).await?;
    let decode = move || -> Result<Replies> {
        let charge = payer.map(|it| it.charge(&gathered.responses)).transpose()?;

        let mut by_node = Vec::new();
        let mut warnings = Vec::new();
        let mut failures = gathered.failures;
        for (node, json) in gathered.responses {
            match serde_json::from_slice::<Reply>(&json) {
                Ok(reply) => {
                    let named = |warning| format!("{PARTIAL_RESULT}node {node:?}: {warning}");
                    warnings.extend(reply.warnings.iter().map(named));
                    by_node.push((node, reply));
                }
                Err(error) => failures.push(NodeFailure { node, status: Status::internal(error) }),
            }
        }

        warnings.truncate(WARNINGS_MAX);
        warnings.extend(partial_warnings(&failures));
        Ok(Replies { by_node, warnings, _charge: charge })
    };
    spawn_blocking(decode).await.map_err(Status::internal)?
}

impl Replies {
    /// Returns the first `limit` entries of all nodes, and where the next page starts if there is one.
    pub(super) fn merge(
        &self,
        is_forward: bool,
        limit: usize,
    ) -> (Vec<(&str, &Entry)>, Option<Cursor>) {
        let mut entries = Vec::new();
        let mut last_complete = HashSet::new();
        for (node, reply) in &self.by_node {
            entries.extend(reply.entries.iter().map(|entry| (node.as_str(), entry)));
            let last = reply.entries.last().filter(|_| reply.has_more);
            last_complete.extend(last.map(|last| (node.as_str(), last.sequence)));
        }

        entries.sort_by_key(|(_, entry)| (entry.time, entry.sequence));
        if !is_forward {
            entries.reverse();
        }

        // After the last entry of a node that has more, the merged order would have holes.
        let is_last =
            |(node, entry): &(&str, &Entry)| last_complete.contains(&(*node, entry.sequence));
        let length = entries.iter().position(is_last).map_or(limit, |last| limit.min(last + 1));
        let has_more = entries.len() > length || !last_complete.is_empty();
        entries.truncate(length);
        let last = entries.last().filter(|_| has_more);
        let next = last.map(|(_, entry)| Cursor { time: entry.time, sequence: entry.sequence });

        // A new leader stores events again if it could not ask the former one.
        let mut events = HashMap::new();
        entries.retain(|&(node, entry)| {
            entry.fields.get("source") != Some(source::EVENT)
                || *events.entry((entry.time, &entry.fields, &entry.message)).or_insert(node)
                    == node
        });
        (entries, next)
    }

    /// Adds `partial` and `warnings` to a response.
    pub(super) fn finish(&self, mut response: Value) -> Value {
        response["partial"] = json!(!self.warnings.is_empty());
        response["warnings"] = json!(self.warnings);
        response
    }
}

pub(super) fn render<'a>(entries: impl IntoIterator<Item = (&'a str, &'a Entry)>) -> Value {
    let render = |(node, entry): (&str, &Entry)| {
        let time = Timestamp::from_nanosecond(entry.time.into()).unwrap_or_default();
        let fields =
            Map::from_iter(entry.fields.iter().map(|(name, it)| (name.to_owned(), it.into())));
        let mut rendered = json!({"id": format!("{node}:{}", entry.sequence), "time": format!("{time:.9}"),
            "message": entry.message, "fields": fields});
        if let Some(level) = entry.level.name() {
            rendered["level"] = level.into();
        }
        rendered
    };
    entries.into_iter().map(render).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::observability::logging::entry::{Fields, Level};

    fn reply(node: &str, source: &str, times: &[i64], has_more: bool) -> (String, Reply) {
        let fields = Arc::new(Fields::new([("source", source)]));
        let entries = times.iter().map(|&time| Entry {
            sequence: time as u64,
            time,
            level: Level::Info,
            fields: fields.clone(),
            message: String::new(),
        });
        (node.to_owned(), Reply { entries: entries.collect(), has_more, ..Reply::default() })
    }

    fn merge(by_node: Vec<(String, Reply)>, limit: usize) -> (Vec<i64>, Option<i64>) {
        let replies = Replies { by_node, ..Replies::default() };
        let (entries, next) = replies.merge(false, limit);
        (entries.iter().map(|(_, entry)| entry.time).collect(), next.map(|next| next.time))
    }

    #[test]
    fn a_page_ends_where_a_node_has_more() {
        let replies = |has_more| {
            vec![
                reply("a", "container", &[9, 5], has_more),
                reply("b", "container", &[9, 1], false),
            ]
        };
        assert_eq!(merge(replies(false), 4), (vec![9, 9, 5, 1], None));
        assert_eq!(merge(replies(false), 2), (vec![9, 9], Some(9)));
        assert_eq!(merge(replies(true), 4), (vec![9, 9, 5], Some(5)));
    }

    #[test]
    fn an_event_that_two_leaders_stored_is_returned_once() {
        let replies =
            vec![reply("a", "event", &[2, 1], false), reply("b", "event", &[3, 2], false)];
        assert_eq!(merge(replies, 9), (vec![3, 2, 1], None));
    }
}
