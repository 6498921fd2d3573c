//! Streaming to and from containers, shared by `exec`, `attach`, `cp` and `port-forward`.

pub(super) mod local;
pub(super) mod remote_command;
pub(super) mod terminal;
