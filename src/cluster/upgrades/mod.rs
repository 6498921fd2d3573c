//! Upgrades the whole cluster to another release, one host at a time, and rolls that back.
//!
//! # Guarantees
//!
//! - No host is changed before all, except skipped agents, have accepted the release and a snapshot
//!   has been saved.
//! - Masters go first, and last in a rollback. The leader is the last of the masters.
//! - A master restarts only when `membership::restart_safety` allows it, and no host during a CA rotation.
//! - A host with trusted keys installs only a release that one of them has signed.
//! - No host goes to a release before the previous one, or comes from one (`object::oldest_release`).
//! - The first failure stops the upgrade. A host whose new process fails its trial puts the old file back.
//! - Progress is in the store, so a new leader goes on. A restored cluster does not.
//!
//! # Assumptions
//!
//! - Both releases can run in one cluster: new formats wait for the cluster version (`store::version`).
//! - A host can replace its executable, and has a supervisor that restarts it after a crash.
//!
//! # States of a host
//!
//! ```text
//! Pending --staged--> Installing --passed its trial, Node as ready as before--> Done
//!    |                    |
//!    +--------------------+--refused, failed its trial or timed out-----------> Failed
//!    +--------------------+--removed from the cluster-------------------------> Skipped
//!    +--an unreachable agent, with --skip-unavailable-------------------------> Skipped
//!    +--runs the release already----------------------------------------------> Done
//! ```
//!
//! The plan is `Running` until a host has `Failed`, or none is left and it is `Complete`. A rollback is a new
//! plan, in which each host that was changed is `Pending` again.
//!
//! # Modules
//!
//! The command is `commands::upgrade`, and `roles::upgrade` undoes a trial that a crash has interrupted.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | [`release`] | everywhere | a release's checksums and signature, and which keys a host trusts |
//! | [`endpoint`], [`preflight`] | any master | the command's API, and the checks before a start |
//! | [`hidden_data`] | any master | the data that a rollback would hide |
//! | [`state`] | masters | the plan and each host's progress, in the store |
//! | [`plan`], [`driver`] | the leader | which host is next and what to do with it, and doing it |
//! | [`protocol`], [`remote`] | masters | requests to the hosts, through their tunnels |
//! | [`host`], [`archives`] | each host | receives, verifies and stages a release |
//! | [`installer`], [`executable`] | a child of each host | swaps the file, reloads, and undoes a failure |
//! | [`installing_host`] | the staged executable | refuses to be installed by a release that is too old |
//!
//! The masters call the hosts, so a host watches nothing, and no API object can start an installation.
//! Archives stay out of Raft. Every master has a copy, so that any leader can continue.

mod archives;
pub(crate) mod driver;
pub(crate) mod endpoint;
pub(crate) mod executable;
mod hidden_data;
pub(crate) mod host;
pub(crate) mod installer;
pub(crate) mod installing_host;
mod plan;
pub(crate) mod preflight;
pub(crate) mod protocol;
pub(crate) mod release;
pub(crate) mod remote;
pub(crate) mod state;
