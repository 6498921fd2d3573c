//! The command line, and the administrative subcommands, each in a module of its name.
//!
//! | module | purpose |
//! |---|---|
//! | [`cli`], [`help`], `flag_reference` | the list of subcommands, their help, and the generated reference |
//! | [`configuration`] | parses a command line together with the files of [`crate::config`] |
//! | [`host`], [`host_options`], [`inventory`] | this host's role, its settings, and what clusterd has made |
//!
//! `server` and `agent` are in [`crate::roles`]. [`crate::cli::ctl`] and [`crate::cli::reload`] have their
//! own folders.

pub(crate) mod acme;
pub(crate) mod backup;
pub mod certificate;
pub mod check;
pub(crate) mod cli;
pub(crate) mod configuration;
pub mod encryption;
#[cfg(test)]
pub(crate) mod flag_reference;
pub(crate) mod help;
pub(crate) mod host;
pub mod host_options;
pub mod install;
mod inventory;
#[cfg(test)]
mod manual_examples;
pub mod member;
pub mod migration;
mod output;
mod recovery_kit;
mod rotate_ca;
mod shared_settings;
pub mod snapshot;
pub mod support_bundle;
pub mod token;
pub mod uninstall;
pub mod upgrade;
pub(crate) mod volume_pool;
