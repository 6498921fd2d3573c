//! The scheduler: which node runs which pod.
//!
//! A pod waits in the [`queue`]; [`cycle::schedule`] is a function of the pod and the [`cluster`];
//! the winner is *assumed* there at once and bound by a request of its own, so that the next
//! decision never waits for the store. [`plugins`] filter and score, and each explains its own
//! refusal in upstream's words. Where nothing fits, [`preemption`] looks for pods that matter less.
//!
//! # Why it is fast
//! - What pods are compared with lies in columns ([`cluster::table`]).
//! - Equal pods share their answers; only nodes that changed are asked again ([`class`]).
//! - "How many such pods are in this zone" is counted as pods come and go ([`cluster::groups`]), and
//!   the affinity terms of running pods are found by the labels that they name ([`cluster::terms`]).
//!
//! # Adding a plug-in
//! One file in `plugins/` that implements [`framework::Plugin`], and one line in `plugins::all`.
//!
//! # What happens when …
//! - a bind is refused: the assumption is forgotten and the pod goes back with back-off;
//! - the process dies: nothing is lost, the truth is `spec.nodeName` and `status.nominatedNodeName`
//!   in the store;
//! - nothing fits: the pod waits until an event that may help one of the plug-ins that refused it,
//!   and at the latest [`queue::UNSCHEDULABLE_MAX`];
//! - a preempted pod takes long to end: the node stays kept for the one that waits
//!   ([`cluster::nominated`]).

pub mod class;
pub mod cluster;
pub mod cycle;
pub mod cycle_state;
mod event_handlers;
pub mod framework;
pub mod plugins;
pub mod pod;
pub mod preemption;
pub mod queue;
pub mod run;
#[cfg(test)]
mod testing;
mod volumes;
mod writes;

#[doc(hidden)]
pub use cycle_state as trial;
