//! The peer handshake: mutual TLS, then one JSON request and one JSON response.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::{ALPN, Peers, wire};
use crate::api::masters::records::MemberRecord;
use crate::certificates::member;
use crate::certificates::{self, ClientTlsOptions, Leaf};
use crate::object::oldest_release::{self, TooOld};
use crate::stdx::encoding::format;
use crate::stdx::net::connector;
use crate::stdx::net::ip::join_host_port;

/// TCP connect timeout. It is short because masters are expected to be close to each other.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the TLS and peer handshakes together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a starting master waits before it stops, after a peer reports that this master's cluster was
/// replaced by a restore or recovery. Reaching a running member of its own cluster in that time cancels
/// the stop. It is shorter than the election timeout, so that two starting masters cannot elect a leader
/// in the meantime.
const SUPERSEDED_GRACE: Duration = Duration::from_millis(500);

/// The handshake message that both sides send.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) cluster: String,
    /// Whether the sender has finished startup, which shows that its cluster is still running.
    #[serde(default, rename = "serves")]
    is_serving: bool,
    /// The newest cluster version that the sender supports.
    supports: Option<u32>,
    #[serde(flatten)]
    pub(super) record: MemberRecord,
}

impl Hello {
    fn supported_version(&self) -> u32 {
        self.supports.unwrap_or(format::INITIAL)
    }

    /// Fails if the sender's release is too old to run beside this one.
    pub(super) fn check_release(&self) -> Result<(), TooOld> {
        oldest_release::check_supported_version(self.supported_version())
    }
}

/// The response to a [`Hello`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HelloResponse {
    #[serde(rename = "greeting")]
    Hello(Hello),
    /// The connecting master has been removed from the cluster.
    Removed,
    /// The responder belongs to another cluster, which may have replaced the caller's through a restore
    /// or recovery.
    #[serde(rename = "foreign")]
    ClusterMismatch {
        cluster: String,
        #[serde(rename = "went_on")]
        supersedes_caller: bool,
    },
    /// The handshake was rejected. Holds the reason.
    #[serde(rename = "refused")]
    Rejected(String),
}

/// The peer has the same CA but a different cluster ID.
#[derive(Debug, thiserror::Error)]
#[error(
    "the peer belongs to cluster {theirs}, this master to {own}: one of them was created by \
     `clusterd member recover` or `clusterd snapshot restore` and supersedes the other. On the \
     superseded master, move `store` out of the data directory and join again"
)]
pub(super) struct ClusterMismatch {
    pub(super) theirs: String,
    pub(super) own: String,
}

impl Peers {
    fn build_hello(&self) -> Hello {
        let is_serving = self.serving.load(Ordering::Acquire);
        let cluster = self.own.cluster.clone();
        let record = self.own.record.clone();
        Hello { cluster, is_serving, supports: Some(format::SUPPORTED), record }
    }

    /// Rejects a peer whose release is too old to run beside this one, or to read the cluster's data.
    fn check_version(&self, peer: &Hello) -> anyhow::Result<()> {
        peer.check_release()?;

        if let Some((store, _)) = self.started.get() {
            store.check_member_version(peer.supported_version())?;
        }
        Ok(())
    }

    /// Connects to a peer and performs the handshake. `id` is the expected member ID, or `None` for any.
    /// The ID is checked last: a restore assigns new member IDs, so a peer with an unexpected ID may be
    /// the one to report that this cluster was replaced.
    pub(super) async fn connect(
        &self,
        to: &MemberRecord,
        id: Option<u64>,
    ) -> anyhow::Result<(TlsStream<TcpStream>, MemberRecord)> {
        let (_, pki) = self.started.get().context("peer transport is not started")?;
        let (host, port) =
            to.host_port().with_context(|| format!("invalid peer URL {:?}", to.url))?;
        let connecting = timeout(CONNECT_TIMEOUT, connector::dial((&*host, port)));
        let tcp = connecting.await.with_context(|| {
            format!("timed out connecting to {}", join_host_port(&host, port))
        })??;

        let identity = Some(pki.identity(Leaf::Member)?);
        let config = ClientTlsOptions { ca_pem: pki.ca().pem().to_owned(), identity };
        let config = certificates::client_config(&config, &[ALPN])?;

        let handshake = async {
            let mut stream =
                connector::start_tls(config, ServerName::try_from(member::ANY)?, tcp).await?;
            let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let other = presented.and_then(member::of_certificate);
            let other = other.context("the server did not present a member certificate")?;

            wire::write(&mut stream, &serde_json::to_vec(&self.build_hello())?).await?;
            let response = wire::read(&mut stream, &AtomicBool::default()).await?;

            match serde_json::from_slice(&response)? {
                HelloResponse::Rejected(reason) => anyhow::bail!(reason),
                HelloResponse::ClusterMismatch { cluster, supersedes_caller } => {
                    let mismatch =
                        ClusterMismatch { theirs: cluster, own: self.own.cluster.clone() };
                    if supersedes_caller && !self.serving.load(Ordering::Acquire) {
                        self.stop_if_superseded(&to.url, &mismatch).await;
                    }
                    anyhow::bail!(mismatch)
                }
                HelloResponse::Removed => {
                    self.stop_as_removed();
                    anyhow::bail!("this master was removed")
                }
                HelloResponse::Hello(hello) => {
                    self.check_version(&hello)?;
                    self.cluster_is_live.fetch_or(hello.is_serving, Ordering::AcqRel);
                    anyhow::ensure!(
                        self.book.update_from_peer(other, hello.record.clone()),
                        "the peer was removed from the cluster"
                    );
                    let is_expected = id.is_none_or(|id| id == other);
                    anyhow::ensure!(is_expected, "the peer has an unexpected member ID");
                    Ok((stream, hello.record))
                }
            }
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await.context("peer handshake timed out")?
    }

    /// Stops this master during startup because the cluster of the peer at `url` has replaced its own
    /// through a restore or recovery. Otherwise two old masters could form a quorum and serve stale data.
    /// The master keeps running if its own cluster is still serving: the other cluster is then a mistake
    /// or a test restore.
    async fn stop_if_superseded(&self, url: &str, mismatch: &ClusterMismatch) {
        tokio::time::sleep(SUPERSEDED_GRACE).await;
        if !self.cluster_is_live.load(Ordering::Acquire) {
            self.tasks.fail(format!(
                "{url} is a master of another cluster, which supersedes this one: {mismatch}. To \
                 keep this cluster instead, stop that master first"
            ));
        }
    }

    /// Returns the URL of the process that is known to be running as this member.
    fn live_url_of(&self, id: u64) -> Option<String> {
        if id == self.own.id {
            return Some(self.own.record.url.clone());
        }

        let link = self.links.read().get(&id).cloned()?;
        link.up.load(Ordering::Acquire).then(|| link.announced_url.read().clone())
    }

    /// Returns the response to a peer's handshake, including the reason for a rejection.
    pub(super) fn respond_to_hello(
        &self,
        id: u64,
        hello: Result<&Hello, &serde_json::Error>,
    ) -> HelloResponse {
        let hello = match hello {
            Ok(hello) => hello,
            Err(error) => {
                return HelloResponse::Rejected(format!("invalid peer handshake: {error}"));
            }
        };

        if self.own.cluster != hello.cluster {
            let supersedes_caller = self.own.former_clusters.contains(&hello.cluster);
            return HelloResponse::ClusterMismatch {
                cluster: self.own.cluster.clone(),
                supersedes_caller,
            };
        }

        // A master that has moved gets in as soon as the connection to its old address has timed out.
        if let Some(url) = self.live_url_of(id).filter(|url| *url != hello.record.url) {
            return HelloResponse::Rejected(format!("this member is still connected at {url}"));
        }

        if !self.book.update_from_peer(id, hello.record.clone()) {
            return HelloResponse::Removed;
        }
        if let Err(reason) = self.check_version(hello) {
            return HelloResponse::Rejected(reason.to_string());
        }
        HelloResponse::Hello(self.build_hello())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_wire_format_matches_earlier_releases() {
        let hello = json!({"cluster": "c", "serves": true, "supports": 1, "name": "m", "url": "u"});
        for message in [
            json!({"greeting": hello}),
            json!("removed"),
            json!({"foreign": {"cluster": "c", "went_on": true}}),
            json!({"refused": "reason"}),
        ] {
            let parsed: HelloResponse = serde_json::from_value(message.clone()).unwrap();
            assert_eq!(serde_json::to_value(parsed).unwrap(), message);
        }
    }
}
