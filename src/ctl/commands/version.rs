//! `ctl version`: prints the client and server versions.

use clap::Args;
use serde::Deserialize;

use crate::ctl::output;
use crate::ctl::session::Session;
use crate::ctl::view;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServerVersion {
    git_version: String,
}

/// Arguments of `ctl version`.
#[derive(Args, Clone, Debug)]
pub struct Version {
    /// Print only the client version, without contacting the server
    #[arg(long)]
    client: bool,
}

impl Version {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let client = crate::object::version::git_version();
        output::print(&format!("Client Version: {client}\n"))?;
        if !self.client {
            let server = session.json("/version", "application/json").await?;
            let server: ServerVersion = view::read(&server);
            output::print(&format!("Server Version: {}\n", server.git_version))?;
        }
        Ok(0)
    }
}
