//! The scheduler: assigns pods to nodes.
//!
//! Pending pods wait in the [`queue`]. [`cycle::schedule`] is a function of the pod and the [`cluster`]
//! cache. The pod is *assumed* on the selected node at once and bound asynchronously, so the next cycle
//! never waits for the store. [`plugins`] filter and score nodes and report failures with upstream's
//! messages. If no node fits, [`preemption`] looks for lower-priority victims. The pods of a queued Job
//! are placed all together or not at all (`gangs`). `devices` allocates ResourceClaims. A `config` file can
//! add `extenders`, and a `profile` for each scheduler name. `rebalance` spreads the running pods of
//! workloads that ask for it by an annotation.
//!
//! # Performance
//! - In a large cluster, a pod without preferences is scored on a sample of the nodes (`cycle::sample`).
//! - Only pending pods are decoded in full. Bound replicas share one entry (`cluster::assigned`).
//! - Node resources are stored in columns ([`cluster::table`]).
//! - Equivalent pods share plugin results, and only changed nodes are evaluated again ([`class`]).
//! - Matching pods are counted incrementally ([`cluster::groups`]), and the affinity terms of assigned
//!   pods are indexed by label ([`cluster::terms`]). Their sums by topology domain are cached
//!   (`cluster::domain_counts`).
//!
//! # Adding a plugin
//! Add a file in `plugins/` that implements [`framework::Plugin`], and a line in `plugins/mod.rs` and in
//! `config/plugin_sets.rs`.
//!
//! # Failure handling
//! - If a binding fails, the assumed pod is forgotten and requeued with backoff.
//! - A crash loses nothing: the durable state is `spec.nodeName`, `status.nominatedNodeName` and the
//!   status of claims.
//! - An unschedulable pod is retried after an event that matters to a plugin that rejected it, or after
//!   [`queue::UNSCHEDULABLE_MAX`].
//! - While victims terminate, their resources stay reserved for the nominated pod
//!   ([`cluster::nominated`]).

mod advice;
mod affinity;
pub(crate) mod class;
pub mod cluster;
pub(crate) mod config;
mod consultation;
pub mod cycle;
pub(crate) mod cycle_state;
mod device_binding;
mod device_events;
mod devices;
mod diagnosis;
mod event_handlers;
mod extenders;
pub mod framework;
mod gangs;
pub(crate) mod metrics;
pub(crate) mod options;
mod placement;
pub mod plugins;
pub mod pod;
mod pre_bind;
pub(crate) mod preemption;
mod profile;
pub(crate) mod queue;
pub(crate) mod rebalance;
pub mod run;
mod sparse;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod verdict;
mod volume_binding;
mod volumes;
mod writes;
