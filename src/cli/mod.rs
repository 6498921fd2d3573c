//! The program as its user sees it: the commands, and the process that runs them.
//!
//! [`ctl`] is only a client of the API. [`commands`] has the commands that act on the local host.

pub(crate) mod commands;
pub(crate) mod ctl;
pub(crate) mod process;
pub(crate) mod reload;
