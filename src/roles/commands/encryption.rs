//! `clusterd encryption`: shows and rotates the masters' encryption keys.

use std::io::Write;

use bytes::Bytes;
use clap::{Args, Subcommand};
use http::{Method, Request};
use http_body_util::Full;

use crate::client::http::Http;
use crate::ctl::Global;
use crate::membership::encryption::{PATH, Report};
use crate::object::Value;
use crate::object::status::Status;
use crate::stdx::tasks::Tasks;

/// The arguments of `clusterd encryption`.
#[derive(Args, Debug)]
pub struct Command {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
enum Action {
    /// Show each master's current key and whether older keys are still in use
    Status,
    /// Generate a new key on each master and re-encrypt all data in the background
    Rotate,
}

/// Runs the subcommand and returns the exit code.
pub async fn run(options: Command) -> anyhow::Result<i32> {
    let agent = concat!("clusterd-encryption/", env!("CARGO_PKG_VERSION"));
    let http = Http::new(&options.global.access()?, agent, Tasks::new())?;
    let method = if options.action == Action::Rotate { Method::POST } else { Method::GET };
    let request = Request::builder().method(method).uri(PATH).body(Full::new(Bytes::new()))?;
    let response: Value = serde_json::from_slice(&http.call(request).await?)?;
    std::io::stdout().write_all(table(&response)?.as_bytes())?;
    Ok(0)
}

fn table(response: &Value) -> anyhow::Result<String> {
    let masters: Vec<Report> = serde_json::from_value(response["masters"].clone())?;
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "MASTER\tKEY\tSINCE\tSTATE")?;
    for report in masters {
        let state = match (response["order"] == *report.order, report.settled) {
            (false, _) => "has to rotate",
            (true, false) => "writes older rows anew",
            (true, true) => "all data under this key",
        };
        writeln!(table, "{}\t{}\t{}\t{state}", report.name, report.key, report.since)?;
    }
    Ok(String::from_utf8(table.into_inner()?)?)
}
