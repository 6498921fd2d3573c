//! Asks nodes for their routes and sockets. What a node does not tell in time stays unchecked.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};

use super::facts::Facts;
use super::trace::PodsByNode;
use crate::interfaces::fan_out::{FanOut, Gathered, NodeCall};
use crate::interfaces::service::Namespaces;
use crate::model::request_path::{
    PodSockets, ROUTE_SERVICE, RouteQuery, SOCKET_SERVICE, TABLE_PATH, TRAFFIC_PATH, Traffic, Url,
};
use crate::object::status::{Result, Status};
use crate::observability::diagnosis::inquiry::{Inquiry, compute};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::stdx::budget::MIB;

/// The time limit for each of the three rounds of requests to nodes: traffic, table and sockets.
const TIMEOUT: Duration = Duration::from_secs(2);
const ROUTE_BYTES_MAX: usize = 32 * MIB;
/// The memory that a decoded table takes for each byte of its JSON. Structs are much smaller than maps.
const TABLE_BYTES_PER_JSON_BYTE: usize = 3;
const SOCKET_BYTES_MAX: usize = 4 * MIB;
const CONCURRENT_CALLS_MAX: usize = 32;

pub(super) async fn read_routes(
    inquiry: &Inquiry,
    facts: &mut Facts,
    url: Option<Url>,
) -> Result<()> {
    let namespaces: BTreeSet<_> = facts.routes().map(|it| it.metadata.namespace.clone()).collect();
    if namespaces.is_empty() {
        return Ok(());
    }

    let query = RouteQuery { namespaces: Namespaces::Only(namespaces), url };
    let mut call = NodeCall {
        service: ROUTE_SERVICE,
        path: TRAFFIC_PATH,
        body: serde_json::to_vec(&query).map_err(Status::internal)?.into(),
        timeout: TIMEOUT,
        bytes_max: ROUTE_BYTES_MAX,
    };

    let fan_out = &inquiry.context.fan_out;
    let mut nodes = fan_out.nodes();
    nodes.retain(|node| !is_silent(facts, node));
    for (node, json) in fan_out.gather_from(nodes, &call).await.unwrap_or_default().responses {
        let traffic = serde_json::from_slice::<Traffic>(&json).ok().filter(|it| it.objects > 0);
        facts.traffic.extend(traffic.map(|traffic| (node, traffic)));
    }

    // The serving nodes have equal tables, unless one of them lags.
    let fullest = facts.traffic.iter().max_by_key(|(_, traffic)| traffic.objects);
    let nodes = Vec::from_iter(fullest.map(|(node, _)| node.clone()));
    call.path = TABLE_PATH;

    let mut gathered = match fan_out.gather_from(nodes, &call).await {
        Err(invalid_url) if invalid_url.code == 400 => return Err(invalid_url),
        other => other.unwrap_or_default(),
    };
    if let Some((_, json)) = gathered.responses.pop() {
        inquiry.pay_for_answer(json.len() * TABLE_BYTES_PER_JSON_BYTE)?;
        facts.table = compute(move || serde_json::from_slice(&json).ok()).await?;
    }
    Ok(())
}

pub(super) async fn read_sockets(inquiry: &Inquiry, facts: &mut Facts, pods: PodsByNode) {
    let mut calls = Vec::new();
    for (node, uids) in pods {
        if !is_silent(facts, &node) {
            calls.push(ask_for_sockets(inquiry.context.fan_out.clone(), node, uids).boxed());
        }
    }

    let answers = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS_MAX);
    let mut answers = answers.take_until(tokio::time::sleep(TIMEOUT)).boxed();
    while let Some(Gathered { responses, failures }) = answers.next().await {
        for (_, json) in responses {
            facts.sockets.extend(serde_json::from_slice::<PodSockets>(&json).unwrap_or_default());
        }
        for failure in failures {
            facts.socket_errors.insert(failure.node.clone(), failure.to_string());
        }
    }
}

/// Returns the TCP ports on which a pod accepts connections from outside, or `None` if its node does not
/// tell.
pub(in crate::observability::diagnosis) async fn open_ports(
    inquiry: &Inquiry,
    pod: &Item,
) -> Option<BTreeSet<u16>> {
    // The host's other sockets are not the caller's business.
    if pod.spec.host_network || pod.spec.node_name.is_empty() {
        return None;
    }

    let node = pod.spec.node_name.clone();
    let uid = pod.metadata.uid.clone();
    let fan_out = inquiry.context.fan_out.clone();
    let (_, json) = ask_for_sockets(fan_out, node, [uid.clone()].into()).await.responses.pop()?;

    let sockets = serde_json::from_slice::<PodSockets>(&json).ok()?.remove(&uid)?;
    let open = sockets.iter().filter(|it| !it.is_udp && !it.address.ip().is_loopback());
    Some(open.map(|socket| socket.address.port()).collect())
}

async fn ask_for_sockets(fan_out: FanOut, node: String, uids: BTreeSet<String>) -> Gathered {
    let call = NodeCall {
        service: SOCKET_SERVICE,
        path: "",
        body: serde_json::to_vec(&uids).unwrap_or_default().into(),
        timeout: TIMEOUT,
        bytes_max: SOCKET_BYTES_MAX,
    };
    fan_out.gather_from(vec![node], &call).await.unwrap_or_default()
}

/// Whether a node has stopped reporting, so that waiting for it would only delay the diagnosis.
fn is_silent(facts: &Facts, node: &str) -> bool {
    let node = facts.inventory.get(Kind::NODE, "", node).found();
    node.is_some_and(|node| node.condition_with("Ready", "Unknown").is_some())
}
