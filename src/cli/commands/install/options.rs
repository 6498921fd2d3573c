//! The arguments of `clusterd install`.

use std::ffi::OsString;
use std::path::Path;

use clap::{Args, ValueEnum};

use crate::cli::commands::host;

/// The arguments of `clusterd install`.
#[derive(Args, Debug)]
pub struct InstallOptions {
    /// Install even if `clusterd check` reports failures
    #[arg(long)]
    pub(super) skip_checks: bool,
    /// What to run on this host
    #[arg(value_enum)]
    pub(super) role: Role,
    /// Flags of `clusterd server` or `clusterd agent`, to be saved in the configuration file
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) flags: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    /// A master that also runs pods
    Server,
    /// A worker node
    Agent,
}

impl Role {
    pub(super) fn from_data_dir(data_dir: &Path) -> Option<Self> {
        host::Role::from_data_dir(data_dir).map(|role| match role {
            host::Role::Server => Self::Server,
            host::Role::Agent => Self::Agent,
        })
    }

    pub(super) fn subcommand(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }
}
