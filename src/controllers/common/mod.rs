//! Helpers that several controllers share.

pub(super) mod admission;
pub(super) mod completion_indexes;
pub(super) mod conditions;
pub(super) mod controller_ref;
pub(crate) mod definition;
pub(super) mod duration;
pub(crate) mod failover;
pub(super) mod failure_backoff;
pub(super) mod first_pod;
pub(super) mod handlers;
pub(super) mod int_or_percent;
pub(super) mod node_addresses;
pub(super) mod own_updates;
pub(super) mod pod_budget;
pub(crate) mod pods;
pub(super) mod revisions;
pub(super) mod service_pods;
pub(super) mod workload;

/// Maximum number of pods created or deleted in one reconcile (upstream's `BurstReplicas`).
pub(super) const BURST_PODS: usize = 500;
