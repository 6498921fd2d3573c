//! The administrative subcommands. `server`, `agent` and `ctl` have modules of their own.

pub mod check;
pub mod encryption;
mod host;
mod inventory;
pub mod member;
mod output;
pub mod snapshot;
pub mod token;
pub mod uninstall;
