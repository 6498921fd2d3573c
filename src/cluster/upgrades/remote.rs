//! A master's view of the cluster's hosts, and its calls to their upgrade services.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Limited};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::protocol::{
    self, Chunk, InstallRequest, Received, Report, ReportRequest, StageRequest, Staged,
};
use super::state::Host;
use crate::api::masters::records;
use crate::api::objects::SharedObjects;
use crate::api::storage;
use crate::certificates::member;
use crate::cluster::membership::tunnel::registry::NodeRegistry;
use crate::interfaces::fan_out::NODE_SERVICE_PREFIX;
use crate::interfaces::node::full_body;
use crate::object::node_identity::IDENTITY_KEY;
use crate::object::{Status, Value, meta};
use crate::store::{KeyRange, Keyspace, Store};

const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a call that reads or writes a whole archive.
const WORK_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of a chunk. It is shorter than that of the API request that may have brought it.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(45);
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// The length at which a host's explanation is cut, because it is stored.
const REASON_CHARS_MAX: usize = 2000;

#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// The host would refuse the call again.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unavailable(String),
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        if status.code == protocol::REFUSED {
            Self::Refused(shorten(&status.message))
        } else {
            Self::Unavailable(shorten(&status.message))
        }
    }
}

pub(super) fn shorten(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

/// The hosts of the cluster, according to this master's copy of the store.
#[derive(Clone)]
pub(crate) struct Hosts {
    pub(crate) store: Store,
    pub(crate) objects: SharedObjects,
    pub(crate) tunnels: Arc<NodeRegistry>,
}

impl Hosts {
    pub(super) fn masters(&self) -> Vec<Host> {
        let records = records::list(&self.store);
        let members = self.store.members();

        let current = records.into_iter().filter(|(id, _)| members.contains(*id));
        current
            .map(|(id, it)| Host { name: it.name, member: Some(id), ..Host::default() })
            .collect()
    }

    /// Returns the masters and the agents.
    pub(super) fn all(&self) -> Vec<Host> {
        let masters = self.masters();
        let prefix = storage::key("nodes", "", "", "");
        let range = KeyRange::prefix(prefix.clone());
        let view = self.store.view(Keyspace::Kubernetes);

        let mut hosts = masters.clone();
        for entry in view.range(&range, None) {
            let name = String::from_utf8_lossy(&entry.key[prefix.len()..]).into_owned();
            if !masters.iter().any(|master| master.name == name) || self.is_agent(&name) {
                hosts.push(Host { name, ..Host::default() });
            }
        }
        hosts
    }

    fn node(&self, name: &str) -> Option<Arc<Value>> {
        self.objects.get("nodes", "", "", name)
    }

    /// Returns whether a Node is bound to an agent's key.
    fn is_agent(&self, name: &str) -> bool {
        let path = ["metadata", "annotations", IDENTITY_KEY];
        self.node(name).is_some_and(|node| !meta::text(&node, &path).is_empty())
    }

    pub(super) fn contains(&self, host: &Host) -> bool {
        match host.member {
            Some(id) => self.store.members().contains(id),
            None => self.node(&host.name).is_some(),
        }
    }

    pub(super) fn is_node_ready(&self, host: &Host) -> bool {
        let Some(node) = self.node(&host.name) else { return false };
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    }

    pub(super) async fn report(
        &self,
        host: &Host,
        request: &ReportRequest,
    ) -> Result<Report, CallError> {
        let report: Report =
            self.call(host, protocol::REPORT, encode(request)?, REPORT_TIMEOUT).await?;

        if report.member != host.member {
            return Err(CallError::Unavailable("another host answers under its name".to_owned()));
        }
        Ok(report)
    }

    /// Sends a chunk, and returns the offset at which the host wants the next one.
    pub(super) async fn send(&self, host: &Host, chunk: &Chunk) -> Result<u64, CallError> {
        let body = chunk.encode().map_err(Status::internal)?;
        let received: Received = self.call(host, protocol::RECEIVE, body, CHUNK_TIMEOUT).await?;
        Ok(received.bytes)
    }

    pub(super) async fn stage(
        &self,
        host: &Host,
        request: &StageRequest,
    ) -> Result<Staged, CallError> {
        self.call(host, protocol::STAGE, encode(request)?, WORK_TIMEOUT).await
    }

    pub(super) async fn install(
        &self,
        host: &Host,
        request: &InstallRequest,
    ) -> Result<(), CallError> {
        self.call(host, protocol::INSTALL, encode(request)?, WORK_TIMEOUT).await
    }

    pub(super) async fn clean(&self, host: &Host) -> Result<(), CallError> {
        self.call(host, protocol::CLEAN, Bytes::new(), REPORT_TIMEOUT).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        host: &Host,
        path: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<T, CallError> {
        let response = tokio::time::timeout(timeout, self.exchange(host, path, body)).await;
        let response = response.map_err(|_| Status::timeout("it does not respond"))??;
        Ok(serde_json::from_slice(&response).map_err(Status::internal)?)
    }

    async fn exchange(&self, host: &Host, path: &str, body: Bytes) -> Result<Bytes, CallError> {
        let uri = format!("{NODE_SERVICE_PREFIX}{}{path}", protocol::NODE_SERVICE);
        let request = Request::post(uri).body(full_body(body)).map_err(Status::internal)?;

        // A master without a node is registered under its user name.
        let name = host.member.map_or_else(|| host.name.clone(), member::user);
        let aliases = std::slice::from_ref(&host.name);
        let Some(response) = self.tunnels.call_if_connected(&name, aliases, request).await? else {
            return Err(CallError::Unavailable("it is not connected".to_owned()));
        };
        if !response.status().is_success() {
            return Err(Status::no_such_path().into());
        }

        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(body.map_err(|error| Status::unavailable(error.to_string()))?.to_bytes())
    }
}

fn encode(request: &impl Serialize) -> Result<Bytes, Status> {
    serde_json::to_vec(request).map(Bytes::from).map_err(Status::internal)
}
