//! Asks nodes about images, room, files and sockets, and tells whether a node takes a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde::Serialize;

use super::error::{Error, Result};
use crate::interfaces::fan_out::{FanOut, Gathered, NodeCall};
use crate::model::predicates::untolerated;
use crate::model::request_path::{PodSockets, SOCKET_SERVICE, Socket};
use crate::model::stack::node_calls::{Answer, ImageAction, NODE_SERVICE, Question};
use crate::model::stack::pods;
use crate::reconcile::Object;
use crate::stdx::budget::MIB;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a deployment waits for any node to answer. After a restart, nodes need time to connect.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

async fn call(
    fan_out: &FanOut,
    nodes: &[String],
    (service, timeout): (&'static str, Duration),
    body: &impl Serialize,
) -> Gathered {
    let body = serde_json::to_vec(body).unwrap_or_default().into();
    let call = NodeCall { service, path: "", body, timeout, bytes_max: 4 * MIB };
    fan_out.gather_from(nodes.to_vec(), &call).await.unwrap_or_default()
}

async fn send(fan_out: &FanOut, nodes: &[String], question: &Question) -> Gathered {
    let may_pull = matches!(question, Question::Image(image)
        if matches!(image.action, ImageAction::Pull | ImageAction::Get { .. }));
    let timeout = if may_pull { PULL_TIMEOUT } else { ANSWER_TIMEOUT };
    call(fan_out, nodes, (NODE_SERVICE, timeout), question).await
}

fn answers(gathered: &Gathered) -> BTreeMap<String, Answer> {
    let responses = gathered.responses.iter();
    responses
        .filter_map(|(node, json)| Some((node.clone(), serde_json::from_slice(json).ok()?)))
        .collect()
}

/// Asks once, and returns the answers by node.
pub(super) async fn ask(
    fan_out: &FanOut,
    nodes: &[String],
    question: &Question,
) -> BTreeMap<String, Answer> {
    answers(&send(fan_out, nodes, question).await)
}

/// Asks until at least one of the nodes answers.
pub(super) async fn insist(
    fan_out: &FanOut,
    nodes: &[String],
    question: &Question,
) -> Result<BTreeMap<String, Answer>> {
    let started = tokio::time::Instant::now();
    loop {
        let gathered = send(fan_out, nodes, question).await;
        let answers = answers(&gathered);
        if !answers.is_empty() || nodes.is_empty() {
            return Ok(answers);
        }

        if started.elapsed() > PATIENCE {
            let cause =
                gathered.failures.first().map_or(String::new(), |failure| format!(": {failure}"));
            return Err(Error::Refused(format!("no node answers{cause}")));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the sockets on which a pod can be reached from outside, or `None` if its node does not tell.
pub(super) async fn sockets(fan_out: &FanOut, pod: &Pod) -> Option<Vec<Socket>> {
    if pod.spec.as_ref()?.host_network == Some(true) {
        return None;
    }

    let node = [pods::node(pod).to_owned()];
    let mut gathered = call(fan_out, &node, (SOCKET_SERVICE, ANSWER_TIMEOUT), &[pod.uid()]).await;
    let (_, json) = gathered.responses.pop()?;

    let all = serde_json::from_slice::<PodSockets>(&json).ok()?.remove(pod.uid())?;
    Some(all.into_iter().filter(|socket| !socket.address.ip().is_loopback()).collect())
}

pub(super) fn tcp_ports(sockets: &[Socket]) -> BTreeSet<u16> {
    sockets.iter().filter(|socket| !socket.is_udp).map(|socket| socket.address.port()).collect()
}

pub(super) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns why a node takes no new pod with the tolerations of `pod`. A cordoned node has a taint too.
pub(super) fn refusal(node: &Node, pod: &Pod) -> Option<String> {
    let taints = node.spec.as_ref()?.taints.as_deref()?;
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());

    let taint = untolerated(taints, tolerations.unwrap_or_default(), &["NoSchedule", "NoExecute"])?;
    Some(format!("the node {} takes no pods, because it has the taint {}", node.name(), taint.key))
}
