//! The requests of `clusterd upgrade` to the masters.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::old_nodes;
use crate::cli::ctl::GlobalFlags;
use crate::client::http::Http;
use crate::cluster::upgrades::endpoint::{self, Command, PATH};
use crate::cluster::upgrades::protocol::{CHUNK_BYTES, ChunkHeader, Received};
use crate::cluster::upgrades::release::Archive;
use crate::cluster::upgrades::state::Upgrade;
use crate::object::{Status, Value, oldest_release};

/// How long a request is repeated while a host is unavailable, as it is during a restart.
const PATIENCE: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A little more than the API server's own timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);

pub(super) struct UpgradeClient(Http);

impl UpgradeClient {
    pub(super) fn new(flags: &GlobalFlags) -> anyhow::Result<Self> {
        Ok(Self(flags.client(concat!("clusterd-upgrade/", env!("CARGO_PKG_VERSION")))?))
    }

    /// Fails if the master or a node is too old for an upgrade of one host at a time.
    pub(super) async fn check_releases(&self, skip_unavailable: bool) -> anyhow::Result<()> {
        let version = self.call_with_retries(Method::GET, "/version", Bytes::new()).await?;
        oldest_release::check_master(&version)?;

        let nodes = self.call_with_retries(Method::GET, "/api/v1/nodes", Bytes::new()).await?;
        let nodes: Value = serde_json::from_slice(&nodes)?;
        let nodes = nodes["items"].as_array().into_iter().flatten();
        Ok(old_nodes::check(nodes, skip_unavailable)?)
    }

    pub(super) async fn latest(&self) -> anyhow::Result<Option<Upgrade>> {
        Ok(serde_json::from_slice(&self.call(Method::GET, PATH, Bytes::new()).await?)?)
    }

    /// Sends a command. All of them may be repeated.
    pub(super) async fn send<T: DeserializeOwned>(&self, command: &Command) -> anyhow::Result<T> {
        let body = Bytes::from(serde_json::to_vec(command)?);
        Ok(serde_json::from_slice(&self.call_with_retries(Method::POST, PATH, body).await?)?)
    }

    /// Sends the part of an archive that some master does not have.
    pub(super) async fn upload(&self, archive: &Archive, content: &[u8]) -> anyhow::Result<()> {
        let size = content.len() as u64;
        let mut offset = 0;

        while offset < size {
            let rest = &content[offset as usize..];
            let data = STANDARD.encode(&rest[..rest.len().min(CHUNK_BYTES)]);
            let header = ChunkHeader { archive: archive.clone(), size, offset };

            let received: Received = self.send(&Command::Upload { header, data }).await?;
            anyhow::ensure!(
                received.bytes > offset,
                "a master has lost a part of {}; is another upgrade being started?",
                archive.name
            );
            offset = received.bytes;
        }
        Ok(())
    }

    async fn call_with_retries(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Bytes> {
        let deadline = Instant::now() + PATIENCE;

        loop {
            match self.call(method.clone(), path, body.clone()).await {
                Ok(response) => return Ok(response),
                Err(status) if is_worth_repeating(&status) && Instant::now() < deadline => {}
                Err(status) => anyhow::bail!(status.message),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, Status> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Full::new(body)).map_err(Status::internal)?;

        match tokio::time::timeout(RESPONSE_TIMEOUT, self.0.call(request)).await {
            Ok(response) => response,
            Err(_) => Err(Status::timeout("the master does not respond")),
        }
    }
}

fn is_worth_repeating(status: &Status) -> bool {
    status.code == 503 || endpoint::is_temporary(status)
}
