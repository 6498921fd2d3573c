//! `--pod-network cni`: pods get their interface and addresses from CNI plug-ins.
//!
//! `conflist` reads the configuration, `plugin` runs one program, and `chain` runs a command on all of them.
//! `attachment` records each ADD on disk before it starts, so that a DEL follows whatever happens.
//! `network` is the kubelet's side, and `upkeep` the background work: readiness, CHECK and GC.
//!
//! Our NetworkPolicy rules need what the built-in pod network provides: all of a pod's packets pass the
//! host's IP hooks, with the pod's own addresses. `wiring` verifies the first, and `rules` enforces the
//! second. A pod for which that is impossible does not start, unless our enforcement is turned off.

mod attachment;
mod capabilities;
mod chain;
mod conflist;
mod host;
mod network;
mod pin;
mod plugin;
mod pod_rules;
mod rules;
mod sandbox;
#[cfg(test)]
mod tests;
mod upkeep;
mod wiring;

pub(crate) use attachment::DIRECTORY;
pub(crate) use host::{describe_configuration, detach_all, list_attachments};
pub(super) use host::{leave, prepare_host};
pub(super) use network::CniNetwork;
pub(super) use rules::{inventory, remove};
pub(super) use upkeep::start;
