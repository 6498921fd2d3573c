//! The reasons for which a pod's claims cannot be prepared or unprepared. They appear in its events.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error("the pod is terminating")]
    Terminating,
    #[error("the ResourceClaim for {0:?} has not been created yet")]
    NotCreated(String),
    #[error("cannot use ResourceClaim {claim}: {cause:#}")]
    Unusable { claim: String, cause: anyhow::Error },
    #[error("ResourceClaim {0} is not prepared for this pod")]
    NotPrepared(String),
    // Upstream's e2e suite expects these words.
    #[error(
        "old ResourceClaim with same name {claim} and different UID {uid} still exists on this node; \
         waiting until its pods have stopped"
    )]
    Replaced { claim: String, uid: String },
    #[error(
        "ResourceClaim {0} still has other devices on this node; waiting until its earlier pods have \
         stopped"
    )]
    Reallocated(String),
    #[error("DRA driver {0} is not registered; check that its kubelet plugin runs on this node")]
    NotRegistered(String),
    #[error("DRA driver {driver} does not listen on {}; check its kubelet plugin", socket.display())]
    NotRunning { driver: String, socket: PathBuf },
    #[error("the call to DRA driver {driver} failed: {cause:#}")]
    Call { driver: String, cause: anyhow::Error },
    #[error("DRA driver {driver} failed for ResourceClaim {claim}: {message}")]
    Refused { driver: String, claim: String, message: String },
    #[error("cannot write the checkpoint of claims: {0:#}")]
    Checkpoint(anyhow::Error),
}
