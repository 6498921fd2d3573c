//! Looks for signs of life of the hosts that miss the leader's probes, from every master.
//!
//! A broken link between the leader and one host therefore does not count as the host's death.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::detector::Detector;
use super::echo;
use crate::cluster::membership::tunnel::directory::ClusterDirectory;
use crate::interfaces::fan_out::{FanOut, NodeCall, NodeService};
use crate::interfaces::node::{NodeBody, full_body};
use crate::object::status::{Result, Status};

pub(super) const SERVICE: &str = "hosts";
/// The request is a JSON list of node names, and the response is [`Signs`].
const PATH: &str = "/v1/examine";
const NODES_MAX: usize = 256;
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// How long a master waits for a host, and the leader for that master.
const HOST_TIMEOUT: Duration = Duration::from_millis(600);
const MASTER_TIMEOUT: Duration = Duration::from_millis(900);

/// What has answered on a host. A later variant says more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Sign {
    Kernel,
    Clusterd,
}

/// The signs of life by node name.
pub(super) type Signs = BTreeMap<String, Sign>;

pub(super) struct Witness {
    pub(super) directory: Arc<ClusterDirectory>,
    pub(super) detector: Arc<Mutex<Detector>>,
}

impl Witness {
    /// Returns what any master sees of these nodes.
    pub(super) async fn ask_all_masters(&self, nodes: &[String]) -> Signs {
        if nodes.is_empty() {
            return Signs::new();
        }

        let (mut signs, others) = tokio::join!(self.examine(nodes), self.ask_other_masters(nodes));
        for (node, sign) in others.into_iter().flatten() {
            let best = signs.entry(node).or_insert(sign);
            *best = sign.max(*best);
        }
        signs
    }

    async fn ask_other_masters(&self, nodes: &[String]) -> Vec<Signs> {
        let call = NodeCall {
            service: SERVICE,
            path: PATH,
            body: serde_json::json!(nodes).to_string().into(),
            timeout: MASTER_TIMEOUT,
            bytes_max: RESPONSE_BYTES_MAX,
        };

        let fan_out = FanOut::new(self.directory.clone());
        let gathered = fan_out.gather_from(self.directory.other_masters(), &call).await;
        let gathered = gathered.inspect_err(|error| {
            tracing::debug!(%error, "failed to ask the other masters about silent hosts");
        });

        let responses = gathered.unwrap_or_default().responses;
        responses.iter().filter_map(|(_, body)| serde_json::from_slice(body).ok()).collect()
    }

    /// Asks the nodes' kernels and, through the tunnels, their clusterd. Only addresses from which a node has
    /// connected to this master are probed.
    async fn examine(&self, nodes: &[String]) -> Signs {
        let addresses: Vec<_> =
            nodes.iter().map(|node| self.detector.lock().address_of(node)).collect();
        let kernels = echo::ping(addresses.iter().flatten().copied().collect(), HOST_TIMEOUT);

        let registry = &self.directory.registry;
        let tunnels = join_all(nodes.iter().map(|node| registry.answers(node, HOST_TIMEOUT)));
        let (replies, tunnels) = tokio::join!(kernels, tunnels);
        // The routine probes report a socket that cannot be opened.
        let answered = replies.unwrap_or_default().answered;

        let mut signs = Signs::new();
        for ((node, address), tunnel_answers) in nodes.iter().zip(addresses).zip(tunnels) {
            if tunnel_answers {
                signs.insert(node.clone(), Sign::Clusterd);
            } else if address.is_some_and(|address| answered.contains(&address)) {
                signs.insert(node.clone(), Sign::Kernel);
            }
        }
        signs
    }
}

#[async_trait]
impl NodeService for Witness {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        if path != PATH {
            return Err(Status::no_such_path());
        }

        let mut nodes: Vec<String> = serde_json::from_slice(&body)
            .map_err(|error| Status::bad_request(format!("invalid list of nodes: {error}")))?;
        nodes.truncate(NODES_MAX);

        let signs = self.examine(&nodes).await;
        Ok(full_body(serde_json::to_vec(&signs).map_err(Status::internal)?))
    }
}
