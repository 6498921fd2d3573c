//! Runs a server or an agent, and replaces its process without a gap (docs/reference/reload.md).
//!
//! # Guarantees
//!
//! - Nothing stops until the executable on disk has accepted the configuration and the data format.
//! - Listening sockets stay open. The old ingress and DNS serve their last tables until the new ones have
//!   loaded theirs, and API connections wait in the backlog.
//! - No other component runs twice: the old ones stop before the new process starts.
//! - If the new process does not become ready, the running executable and settings are started again.
//!
//! # Assumptions
//!
//! - Both processes speak the same version of [`channel`], though they may be of different releases.
//! - A supervisor restarts the service if a process dies during the handover. Nothing falls back then.
//!
//! # States of the old process
//!
//! | state | what happens | on failure | module |
//! |---|---|---|---|
//! | serving | waits for a request | | [`command`], [`control`] |
//! | checking | the executable on disk validates | refuses, and serves on | [`preflight`] |
//! | stopping | resigns, and stops all but the data plane | | [`role`] |
//! | starting | the new process gets the sockets | falls back | [`successor`], [`launch`] |
//! | handing over | the new process becomes the service | exits | [`handover`], [`service`] |
//! | draining | finishes open connections | closes them after a minute | [`handover`] |
//! | keeping | the first process stays for a supervisor other than systemd | | [`keeper`] |
//!
//! Upgrades, CA rotations and [`node_address`] reload through `membership::self_reload`. Sockets are
//! inherited in `stdx::net::sockets`, and `stdx::tasks::data_plane` has the tasks that go on serving.
//! `stdx::net::handover` ends the API's connections.

mod channel;
pub(crate) mod command;
mod control;
mod handover;
mod keeper;
mod launch;
pub(crate) mod node_address;
mod preflight;
mod role;
mod service;
mod stop_requests;
mod successor;

use std::ffi::OsString;

use futures::future::LocalBoxFuture;

pub(crate) use self::control::record_process;
pub(crate) use self::launch::{Launch, started_executable};
pub(crate) use self::role::Role;
pub(crate) use self::service::Service;

/// Returns the command that `arguments` select, if it is one that only clusterd itself starts.
pub(crate) fn internal_command(
    arguments: &[OsString],
) -> Option<LocalBoxFuture<'_, anyhow::Result<i32>>> {
    match arguments.get(1)?.to_str()? {
        preflight::COMMAND => Some(Box::pin(preflight::main(arguments))),
        keeper::COMMAND => Some(Box::pin(keeper::main())),
        _ => None,
    }
}
