//! The peer handshake: mutual TLS, then one JSON request and one JSON response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{ALPN, Peers, wire};
use crate::api::masters::records::Record;
use crate::api::pki::member;
use crate::api::pki::{self, Leaf, Pinned};
use crate::stdx::format;

/// How long a machine may take to accept a connection: it is near, or it is not there.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the handshake and the greeting may take.
const GREET_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a master that starts waits to hear one of its own cluster that serves, when another
/// cluster says that it went on from this one. Shorter than an election: two that start must not
/// hold one meanwhile.
const OWN_TIMEOUT: Duration = Duration::from_millis(500);

/// What masters tell each other first.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) cluster: String,
    /// It takes part already: its cluster lives.
    #[serde(default)]
    serves: bool,
    /// The newest cluster version that its release supports.
    supports: Option<u32>,
    #[serde(flatten)]
    pub(super) record: Record,
}

/// The answer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Welcome {
    Greeting(Greeting),
    /// You were a member once.
    Removed,
    /// I belong to this other cluster, which may have gone on from yours.
    Foreign {
        cluster: String,
        went_on: bool,
    },
    /// Why not.
    Refused(String),
}

/// Why masters of two clusters with the same keys have nothing to say to each other.
#[derive(Debug, thiserror::Error)]
#[error(
    "it belongs to cluster {theirs}, this one to {own}: one of them went on without the other \
     (`clusterd member recover`, `clusterd snapshot restore`) and counts; on the other move \
     `store` in the data directory away and join again"
)]
pub(super) struct Foreign {
    pub(super) theirs: String,
    pub(super) own: String,
}

impl Peers {
    fn greeting(&self) -> Greeting {
        let serves = self.arrived.load(Ordering::Acquire);
        let (cluster, record) = (self.own.cluster.clone(), self.own.record.clone());
        Greeting { cluster, serves, supports: Some(format::SUPPORTED), record }
    }

    /// Refuses a peer whose release could not read the cluster's data.
    fn check_version(&self, peer: &Greeting) -> Result<(), String> {
        let supports = peer.supports.unwrap_or(format::INITIAL);
        self.started.get().map_or(Ok(()), |(store, _)| store.admit_version(supports))
    }

    /// Connects and greets; `id` is who must answer, or `None` for any master. Another one is heard first,
    /// all the same: it may say that the cluster went on, with new numbers.
    pub(super) async fn call(
        &self,
        to: &Record,
        id: Option<u64>,
    ) -> anyhow::Result<(TlsStream<TcpStream>, u64)> {
        let (_, pki) = self.started.get().context("not started")?;
        let (host, port) = to.place().with_context(|| format!("{:?} is no URL", to.url))?;
        let connecting = timeout(CONNECT_TIMEOUT, TcpStream::connect((&*host, port)));
        let tcp = connecting.await.with_context(|| format!("{host}:{port} does not answer"))??;
        tcp.set_nodelay(true)?;
        let identity = Some(pki.identity(Leaf::Member)?);
        let config = Pinned { ca_pem: pki.ca().pem().to_owned(), identity };
        let config = pki::client_config(&config, &[ALPN])?;
        let greeted = async {
            let connector = TlsConnector::from(Arc::new(config));
            let mut stream = connector.connect(ServerName::try_from(member::ANY)?, tcp).await?;
            let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let other = shown.and_then(member::of_certificate);
            let other = other.context("who answers is no master")?;
            wire::write(&mut stream, &serde_json::to_vec(&self.greeting())?).await?;
            let answer = wire::read(&mut stream, &AtomicBool::default()).await?;
            match serde_json::from_slice(&answer)? {
                Welcome::Refused(why) => anyhow::bail!(why),
                Welcome::Foreign { cluster, went_on } => {
                    let told = Foreign { theirs: cluster, own: self.own.cluster.clone() };
                    if went_on && !self.arrived.load(Ordering::Acquire) {
                        self.give_way(&to.url, &told).await;
                    }
                    anyhow::bail!(told)
                }
                Welcome::Removed => {
                    self.retire();
                    anyhow::bail!("this master was removed")
                }
                Welcome::Greeting(greeting) => {
                    self.check_version(&greeting).map_err(anyhow::Error::msg)?;
                    self.lives.fetch_or(greeting.serves, Ordering::AcqRel);
                    anyhow::ensure!(self.book.meet(other, greeting.record), "it was removed");
                    let is_it = id.is_none_or(|id| id == other);
                    anyhow::ensure!(is_it, "who answers is not that master");
                    Ok((stream, other))
                }
            }
        };
        timeout(GREET_TIMEOUT, greeted).await.context("the greeting takes too long")?
    }

    /// Another cluster went on from this one, says the master at `url`, and this one only starts. It
    /// ends: two that have lost the others could serve what they know as a second cluster. But not
    /// where its own still lives: then the other is a mistake, or a copy to practise on.
    async fn give_way(&self, url: &str, told: &Foreign) {
        tokio::time::sleep(OWN_TIMEOUT).await;
        if !self.lives.load(Ordering::Acquire) {
            self.tasks.fail(format!(
                "{url} is a master of another cluster, which has gone on from this one: {told}. If \
                 this one counts after all, stop that one first"
            ));
        }
    }

    /// Answers a greeting; whom it refuses is told why.
    pub(super) fn welcome(
        &self,
        id: u64,
        greeting: Result<&Greeting, &serde_json::Error>,
    ) -> Welcome {
        let greeting = match greeting {
            Ok(greeting) => greeting,
            Err(error) => return Welcome::Refused(format!("no greeting of a master: {error}")),
        };
        if self.own.cluster != greeting.cluster {
            let went_on = self.own.former.contains(&greeting.cluster);
            return Welcome::Foreign { cluster: self.own.cluster.clone(), went_on };
        }
        if !self.book.meet(id, greeting.record.clone()) {
            return Welcome::Removed;
        }
        if let Err(why) = self.check_version(greeting) {
            return Welcome::Refused(why);
        }
        Welcome::Greeting(self.greeting())
    }
}
