//! Replaces the CAs and the service account key of a running cluster (docs/reference/certificates.md).
//!
//! # Guarantees
//!
//! - A stage begins only when every host has confirmed the one before, except the agents that the
//!   administrator leaves behind. So no other host meets a certificate that it does not trust yet.
//! - Masters reload one at a time, the leader last, and only when `membership::restart_safety` allows it.
//! - A node gets a new certificate for one key only. A second key halts the rotation ([`node_endpoint`]).
//! - Every step can be repeated, so a new leader or a restarted host goes on.
//!
//! # Assumptions
//!
//! - The masters' hosts are not compromised. Old credentials may be, and they work until `DropOld`.
//! - Programs in pods read their CAs and tokens again within the grace period ([`pods`]).
//!
//! # States
//!
//! | stage | signs | trusted | once the hosts have confirmed |
//! |---|---|---|---|
//! | `Check` | old | old | deletes join tokens and makes keys; a silent host ends it as `Refused` instead |
//! | `TrustBoth` | old | both | waits for the pods' grace period |
//! | `Reissue` | new | both | waits for it again, and for the administrator if asked to pause |
//! | `DropOld` | new | new | ends as `Complete` |
//!
//! `commands::rotate_ca` starts it through [`endpoint`], [`plan`] decides each step, and
//! `certificates::replacement` has the keys of each stage. [`credentials`] ends those that are API objects.
//!
//! The state is in the store (`api::masters::ca_rotation`). At each stage the leader ([`coordinator`]) lets
//! the masters go one by one and then signals the agents. A host writes its new files, reloads itself and
//! confirms ([`master`], [`agent`]). A new process has no connection and no cached credential from before,
//! and its kubelet rewrites the tokens of all pods.
//!
//! At rest, each master watches one key of the store, and an agent only the Node that it watches anyway.

pub(crate) mod agent;
pub(crate) mod coordinator;
pub(crate) mod credentials;
pub(crate) mod endpoint;
pub(crate) mod hosts;
pub(crate) mod master;
pub(crate) mod node_endpoint;
mod plan;
pub(crate) mod pods;

use std::time::Duration;

use jiff::Timestamp;

use crate::api::masters::ca_rotation as state;
use crate::certificates::replacement::Stage;
use crate::certificates::request::SigningRequest;
use crate::certificates::{self, Pki};
use crate::cluster::membership::self_reload::ReloadError;
use crate::object::Status;
use crate::stdx::tasks::Policy;
use crate::stdx::tasks::backoff::Backoff;
use crate::store::{self, KeyRange, Keyspace, Store, Watcher};

/// How a host repeats a step that has failed, such as a reload with a bad configuration.
const RETRY: Policy =
    Policy::Restart(Backoff::new(Duration::from_secs(1), Duration::from_secs(30)));

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Api(Box<Status>),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error(transparent)]
    Pki(#[from] certificates::Error),
    #[error("cannot reload: {0}")]
    Reload(#[from] ReloadError),
    #[error("invalid response from the master: {0}")]
    Response(#[from] serde_json::Error),
    #[error("cannot make a certificate request: {0}")]
    Request(Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    /// Returns whether an election has cut a request short. Reloading a leader causes one.
    fn is_interruption(&self) -> bool {
        matches!(self, Self::Api(status) if matches!(status.code, 503 | 504))
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Api(Box::new(status))
    }
}

/// Wakes a task when the rotation's state changes. Create it before the first read.
struct StateChanges(Watcher);

impl StateChanges {
    fn watch(store: &Store) -> Result<Self, Error> {
        Ok(Self(store.watch(Keyspace::Internal, KeyRange::key(state::KEY), 0)?))
    }

    async fn next(&mut self) -> Result<(), Error> {
        self.0.next().await.ok_or(store::Error::Closed)??;
        Ok(())
    }
}

/// Why an approved CertificateSigningRequest is not signed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignError {
    #[error("the masters are dropping the old CA; request the certificate again in a minute")]
    DroppingOldCa,
    #[error("{0}")]
    Failed(String),
}

/// Signs a CertificateSigningRequest. While any master accepts old credentials, they may have made the
/// request, so it gets no client certificate from the new CA.
pub(crate) fn sign_request(
    store: &Store,
    pki: &Pki,
    request: &SigningRequest,
    usages: &[String],
    life: Duration,
    now: Timestamp,
) -> Result<String, SignError> {
    if !usages.iter().any(|usage| usage == "client auth") {
        return pki.ca().sign(request, usages, life, now).map_err(SignError::Failed);
    }

    let rotation =
        state::read_running(store).map_err(|status| SignError::Failed(status.message))?;
    if rotation.is_some_and(|it| it.stage == Stage::DropOld && !it.are_masters_done) {
        return Err(SignError::DroppingOldCa);
    }
    pki.ca_for_requested_clients().sign(request, usages, life, now).map_err(SignError::Failed)
}
