//! Reads the logs of a few containers from their nodes.
//!
//! A log is read only if the caller may read it, and only a bounded part of it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;

use super::container::Container;
use crate::interfaces::node::full_body;
use crate::interfaces::service::Permission;
use crate::object::time;
use crate::observability::diagnosis::inquiry::Inquiry;
use crate::observability::diagnosis::inventory::{Inventory, Item};

/// The most logs of one namespace that are read for hints.
const LOGS_MAX: usize = 8;
/// The most logs of one pod that are read if only causes are wanted.
const LOGS_PER_FAILURE: usize = 2;
/// The size limit of a log request. A node cuts off the end of a longer answer, and the end matters most.
const BYTES_MAX: usize = 128 * 1024;
/// The most lines of a log that the rules see.
const LINES_MAX: usize = 300;
/// A program logs an error shortly before it answers the request.
const LEAD_SECONDS: u64 = 3;
/// An error that a server kept logging in this time before its requests began to fail is not their cause.
const BEFORE_FAILURE_SECONDS: i64 = 30;
const TIMEOUT: Duration = Duration::from_secs(3);

/// Logs by [`key`].
pub(super) type Logs = BTreeMap<String, String>;

pub(super) struct Wanted {
    node: String,
    /// The container, as [`key`] names it.
    container: String,
    /// The log's name in [`Logs`].
    key: String,
    query: String,
}

pub(super) fn key(container: &Container<'_>) -> String {
    let pod = &container.pod.metadata;
    format!("{}/{}/{}", pod.namespace, pod.name, container.name)
}

fn key_before_failure(container: &Container<'_>) -> String {
    format!("{} before", key(container))
}

/// Returns what a container has logged shortly before its requests began to fail, in lower case.
pub(super) fn before_failure(
    logs: &Logs,
    container: &Container<'_>,
    request: &super::Request,
) -> String {
    let Some(log) = logs.get(&key_before_failure(container)) else { return String::new() };
    let Some(onset) = request.onsets.get(&container.pod.metadata.name) else {
        return String::new();
    };
    let end = onset.as_second().saturating_sub_unsigned(LEAD_SECONDS);

    let earlier = log.split_inclusive('\n').filter_map(|line| {
        let (timestamp, text) = line.split_once(' ')?;
        (time::parse(timestamp)?.as_second() < end).then_some(text)
    });
    earlier.collect::<String>().to_ascii_lowercase()
}

/// Chooses the logs to read. In each pod, those of the failing and the unready containers come first.
pub(super) fn wanted(
    inventory: &Inventory,
    pods: &[&Item],
    request: &super::Request,
) -> Vec<Wanted> {
    let per_pod = if request.is_thorough { LOGS_MAX } else { LOGS_PER_FAILURE };

    let wanted = pods.iter().flat_map(|pod| {
        let error_age = request.error_age(pod);
        let mut containers = request.containers(pod);
        containers.sort_by_cached_key(|container| {
            (container.blames_previous_run.is_none(), container.is_ready())
        });

        let log = |container: &Container<'_>, name: String, query: String| Wanted {
            node: pod.spec.node_name.clone(),
            container: key(container),
            key: name,
            query,
        };
        let current = containers.iter().filter_map(|container| {
            Some(log(container, key(container), query(container, error_age)?))
        });
        let mut wanted: Vec<Wanted> = current.take(per_pod).collect();

        if error_age.is_some()
            && let Some(onset) = request.onsets.get(&pod.metadata.name)
            && let Some(container) = containers.first()
        {
            let seconds = inventory.age(Some(*onset)).max(0) + BEFORE_FAILURE_SECONDS;
            let query = format!("sinceSeconds={seconds}&timestamps=true");
            wanted.push(log(container, key_before_failure(container), query));
        }
        wanted
    });
    wanted.take(LOGS_MAX).collect()
}

/// Returns the parameters for the part of a log that bears on the container's state, if it has one.
fn query(container: &Container<'_>, error_age: Option<u64>) -> Option<String> {
    let is_running = container.status()?.state.running.is_some();

    let query = match (container.failed_exit(), error_age) {
        (Some(_), _) if is_running => "tailLines=100&previous=true".to_owned(),
        (Some(_), _) => "tailLines=100".to_owned(),
        (None, Some(age)) if is_running => format!("sinceSeconds={}", age + LEAD_SECONDS),
        (None, None) if is_running => "tailLines=40&sinceSeconds=600".to_owned(),
        // Some programs end with the code 0 after an error.
        (None, _) if container.blames_previous_run.is_some() => "tailLines=40".to_owned(),
        (None, _) => return None,
    };
    Some(query)
}

pub(super) async fn read(inquiry: &Inquiry, namespace: &str, wanted: Vec<Wanted>) -> Logs {
    if !inquiry.caller.namespaces(Permission::GET_POD_LOGS).contains(namespace) {
        return Logs::new();
    }

    let logs = join_all(wanted.iter().map(|log| timeout(TIMEOUT, read_one(inquiry, log)))).await;
    wanted
        .into_iter()
        .zip(logs)
        .filter_map(|(wanted, log)| Some((wanted.key, log.ok()??)))
        .collect()
}

async fn read_one(inquiry: &Inquiry, wanted: &Wanted) -> Option<String> {
    let Wanted { node, container, query, .. } = wanted;
    let path = format!("/containerLogs/{container}?{query}&limitBytes={BYTES_MAX}");
    let request = Request::get(path).body(full_body("")).ok()?;

    let response = inquiry.context.fan_out.call_one(node, request).await.ok()?;
    if !response.status().is_success() {
        return None;
    }

    let body = Limited::new(response.into_body(), BYTES_MAX).collect().await.ok()?;
    let log = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    Some(log.split_inclusive('\n').take(LINES_MAX).map(without_colours).collect())
}

/// Removes the escape sequences that colour a line, which would split its words.
pub(super) fn without_colours(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        let rest = part.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == ';');
        plain += rest.strip_prefix('m').unwrap_or(part);
    }
    plain
}
