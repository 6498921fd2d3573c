//! Keeps two machines from running on copies of one data directory.
//!
//! A process is refused only when another one with its identity answers at that moment. No stored state and
//! no timeout decides it, so a machine without a running copy is never locked out. The masters only pass the
//! processes' [`Claim`]s on (`tunnel::claims`): when one starts, and when a node opens a second tunnel. Both
//! processes then compare the same two claims. Nothing is sent or written at rest.
//!
//! A refusal is kept in the data directory. Otherwise the copy, which systemd restarts for ever, would take
//! over at the original's next reboot.

mod machine;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::tunnel::claims;
use super::tunnel::node::Credentials;
use crate::certificates::{read_secret, write_secret};
use crate::client::{SharedClient, Target};
use crate::interfaces::fan_out::{NodeService, NodeServices};
use crate::interfaces::node::{NodeBody, full_body};
use crate::object::Gvr;
use crate::object::status::Status;
use crate::reconcile::{EventType, Recorder, job_events};
use crate::stdx::ids;
use crate::stdx::net::sockets;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::retry::Retry;

/// Holds the refused identity in its first line, and then the reason.
const REFUSAL_FILE: &str = "refused-as-copy";
/// How long a start waits for masters that do not answer. Traffic waits too, so it is short unless the
/// directory has come from another machine.
const PATIENCE: Duration = Duration::from_secs(1);
const NEWCOMER_PATIENCE: Duration = Duration::from_secs(6);
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// An agent on new hardware yields to the old hardware for this long, since a machine is usually turned off
/// to be cloned. Later it has the newer data, and the old machine is the one that was started by mistake.
const NEWCOMER_PERIOD: Duration = Duration::from_secs(600);

/// What only one machine may be.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Subject {
    Agent {
        node: String,
    },
    /// A restore or a recovery makes a new cluster, and so no copy.
    Master {
        member: String,
        cluster: String,
    },
}

impl fmt::Display for Subject {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent { node } => write!(out, "node {node}"),
            Self::Master { member, cluster } => write!(out, "master {member} of cluster {cluster}"),
        }
    }
}

/// A process's case for being its subject. The lesser claim wins, so the order of the fields is part of the
/// protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Claim {
    subject: Subject,
    /// Whether the data directory has recently come from another machine.
    is_newcomer: bool,
    is_starting: bool,
    started_millisecond: i64,
    process: String,
    /// For messages.
    address: String,
}

impl Claim {
    fn competes_with(&self, other: &Self) -> bool {
        self.subject == other.subject && self.process != other.process
    }
}

/// This process, as one that may have a copy or be one.
pub(crate) struct Claimant {
    claim: Mutex<Claim>,
    directory: PathBuf,
    /// They fail when this process is refused.
    tasks: Tasks,
}

impl Claimant {
    /// Fails if `directory`, whose lock the caller holds, has been refused before.
    pub(crate) fn open(
        subject: Subject,
        address: std::net::IpAddr,
        directory: &Path,
        tasks: &Tasks,
    ) -> anyhow::Result<Arc<Self>> {
        let refusal = read_secret(&directory.join(REFUSAL_FILE))?.unwrap_or_default();
        if let Some(reason) = refusal.strip_prefix(&format!("{subject}\n")) {
            anyhow::bail!("{}", reason.trim_end());
        }

        let claim = Claim {
            subject,
            is_newcomer: machine::has_changed(directory),
            is_starting: true,
            started_millisecond: jiff::Timestamp::now().as_millisecond(),
            process: ids::uid(),
            address: address.to_string(),
        };
        let directory = directory.to_owned();
        Ok(Arc::new(Self { claim: Mutex::new(claim), directory, tasks: tasks.clone() }))
    }

    pub(crate) fn is_newcomer(&self) -> bool {
        self.claim.lock().is_newcomer
    }

    fn is_starting(&self) -> bool {
        self.claim.lock().is_starting
    }

    /// Fails if one of `masters` reaches a process with a better claim. They are asked again for as long as
    /// this process is starting.
    pub(crate) async fn check(
        self: &Arc<Self>,
        mut masters: Vec<String>,
        credentials: Credentials,
    ) -> anyhow::Result<()> {
        // The process that a reload replaces has been through this.
        if sockets::are_shared_with_predecessor() {
            return Ok(());
        }

        masters.sort();
        masters.dedup();

        let (asked, first_round) = tokio::sync::oneshot::channel();
        let this = self.clone();
        let rounds = async move {
            this.ask(&masters, &credentials).await;
            let _ = asked.send(());

            let mut retry = Retry::every(ASK_INTERVAL);
            retry.sleep().await;
            while this.is_starting() {
                this.ask(&masters, &credentials).await;
                retry.sleep().await;
            }
        };
        let stop = self.tasks.stop_token();
        self.tasks.spawn_once("search for copies", async move {
            stop.run_until_cancelled(rounds).await;
        });

        let patience = if self.is_newcomer() { NEWCOMER_PATIENCE } else { PATIENCE };
        let _ = tokio::time::timeout(patience, first_round).await;
        self.tasks.failure().map_or(Ok(()), |reason| Err(anyhow::Error::msg(reason)))
    }

    async fn ask(&self, masters: &[String], credentials: &Credentials) {
        let own = self.claim.lock().clone();
        let encoded = serde_json::json!(own);
        let mut answers = FuturesUnordered::new();
        for url in masters {
            answers.push(claims::present(url, credentials, &encoded));
        }

        while let Some(rivals) = answers.next().await {
            let mut rivals = rivals.iter().filter_map(|it| Claim::deserialize(it).ok());
            if let Some(winner) = rivals.find(|rival| own.competes_with(rival) && *rival < own) {
                return self.yield_to(&winner);
            }
        }
    }

    fn yield_to(&self, winner: &Claim) {
        let Claim { subject, address, .. } = winner;
        let file = self.directory.join(REFUSAL_FILE);
        let reason = format!(
            "this machine is a copy of {subject}, which was found running at {address}. Run \
             `clusterd uninstall` here, which also stops any pods, and join under another name. If \
             this machine is to replace the other, turn that off for good and delete {}",
            file.display()
        );

        if let Err(error) = write_secret(&file, &format!("{subject}\n{reason}\n")) {
            tracing::warn!(%error, "failed to record that this machine is a copy");
        }
        self.tasks.fail(reason);
    }

    /// Ends the start, and answers the claims of other processes from now on.
    pub(crate) fn defend(
        self: &Arc<Self>,
        node: &str,
        services: &NodeServices,
        recorder: Recorder,
    ) {
        self.claim.lock().is_starting = false;

        let defender = Defender { claimant: self.clone(), node: node.to_owned(), recorder };
        services.insert(claims::SERVICE, Arc::new(defender));
    }

    /// Makes this machine the data directory's own.
    pub(crate) fn settle(&self) {
        if std::mem::take(&mut self.claim.lock().is_newcomer) {
            machine::record(&self.directory);
        }
    }

    /// Settles after [`NEWCOMER_PERIOD`], but not without a master: the original may be running unseen.
    pub(crate) fn settle_later(self: Arc<Self>, node: &str, client: SharedClient) {
        let node = Target::object(&Gvr::new("", "v1", "nodes"), "", node);
        let tasks = self.tasks.clone();
        let stop = tasks.stop_token();

        tasks.spawn_once("settling on this machine", async move {
            let mut retry = Retry::every(NEWCOMER_PERIOD);
            while self.is_newcomer() && retry.wait(&stop).await.is_ok() {
                if let Some(Ok(_)) = stop.run_until_cancelled(client.get(&node)).await {
                    self.settle();
                }
            }
        });
    }
}

/// Takes another process's claim, or null, and answers with this one's.
struct Defender {
    claimant: Arc<Claimant>,
    node: String,
    recorder: Recorder,
}

impl Defender {
    fn report(&self, copy: &Claim) {
        let message = format!(
            "The machine at {} is a copy of node {}, and was refused. Run `clusterd uninstall` \
             there, and join it under another name",
            copy.address, self.node
        );
        tracing::warn!("{message}");

        let node = job_events::node_reference(&self.node);
        self.recorder.event(&node, EventType::Warning, "NodeCloned", message);
    }
}

#[async_trait]
impl NodeService for Defender {
    async fn handle(&self, _path: &str, body: Bytes) -> Result<NodeBody, Status> {
        let rival: Option<Claim> = serde_json::from_slice(&body)
            .map_err(|error| Status::bad_request(format!("invalid claim: {error}")))?;
        let own = self.claimant.claim.lock().clone();

        match rival.filter(|rival| own.competes_with(rival)) {
            Some(rival) if rival < own => self.claimant.yield_to(&rival),
            Some(rival) => self.report(&rival),
            None => {}
        }
        Ok(full_body(serde_json::to_vec(&own).map_err(Status::internal)?))
    }
}
