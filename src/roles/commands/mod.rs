//! The administrative subcommands. `server`, `agent` and `ctl` have modules of their own.

pub mod certificate;
pub mod check;
pub mod encryption;
pub(super) mod host;
pub mod host_options;
pub mod install;
mod inventory;
pub mod member;
pub mod migration;
mod output;
mod rotate_ca;
pub mod snapshot;
pub mod support_bundle;
pub mod token;
pub mod uninstall;
pub mod upgrade;
