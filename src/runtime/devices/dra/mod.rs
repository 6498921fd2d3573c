//! The node's part of dynamic resource allocation (DRA): drivers prepare the devices of a pod's claims.
//!
//! [`drivers`] registers each driver's [`plugin`], and follows its presence and its devices' [`health`].
//! [`prepare`] runs before a pod's sandbox, and [`unprepare`] before the pod is reported as finished. Both
//! keep the records of [`manager`], which [`checkpoint`] stores. [`references`] tells which container gets
//! which device.

mod checkpoint;
mod drivers;
mod error;
mod health;
mod manager;
mod messages;
mod metrics;
mod plugin;
mod prepare;
mod references;
mod unprepare;

pub(in crate::runtime) use drivers::register_dra_plugin;
pub(super) use drivers::start;
pub(crate) use error::ClaimError;
pub(crate) use manager::ClaimManager;
pub(in crate::runtime) use prepare::prepare_claims;
pub(in crate::runtime) use references::is_backed_by_claim;
pub(super) use references::{ClaimedDevice, container_claims};
pub(in crate::runtime) use unprepare::{release_orphaned_claims, unprepare_claims};
