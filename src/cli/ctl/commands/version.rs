//! `ctl version`: prints the client and server versions.

use clap::Args;
use serde_json::json;

use crate::cli::ctl::output;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::object::{Value, meta};

/// Arguments of `ctl version`.
#[derive(Args, Clone, Debug)]
pub struct Version {
    /// Print only the client version, without contacting the server
    #[arg(long)]
    client: bool,
    /// Output format
    #[arg(long, short = 'o', value_name = "FORMAT", value_parser = ["json", "yaml"])]
    output: Option<String>,
}

impl Version {
    pub async fn run(&self, global: &GlobalFlags) -> anyhow::Result<i32> {
        let client = crate::object::version::git_version();

        if let Some(format) = &self.output {
            let mut versions = json!({"clientVersion": {"gitVersion": client}});
            if !self.client {
                versions["serverVersion"] = server_version(global).await?;
            }
            output::print_data(&output::serialize(&versions, format.parse()?)?)?;
            return Ok(0);
        }

        output::print(&format!("Client Version: {client}\n"))?;
        if !self.client {
            let server = server_version(global).await?;
            output::print(&format!("Server Version: {}\n", meta::text(&server, &["gitVersion"])))?;
        }
        Ok(0)
    }
}

async fn server_version(global: &GlobalFlags) -> anyhow::Result<Value> {
    Ok(Session::open(global)?.json("/version", "application/json").await?)
}
