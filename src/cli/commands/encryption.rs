//! `clusterd encryption`: shows and rotates the masters' encryption keys.

use bytes::Bytes;
use clap::{Args, Subcommand};
use http::{Method, Request};
use http_body_util::Full;
use serde_json::json;

use super::output::{Output, align_columns};
use crate::cli::ctl::GlobalFlags;
use crate::cluster::membership::encryption::{MasterEncryptionStatus, PATH};
use crate::object::Value;

/// The arguments of `clusterd encryption`.
#[derive(Args, Debug)]
pub struct Command {
    #[command(flatten)]
    global: GlobalFlags,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    action: EncryptionSubcommand,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
enum EncryptionSubcommand {
    /// Show each master's current key and whether older keys are still in use
    Status,
    /// Generate a new key on each master and re-encrypt all data in the background
    Rotate,
}

/// Runs the subcommand and returns the exit code.
pub async fn run(options: Command) -> anyhow::Result<i32> {
    let agent = concat!("clusterd-encryption/", env!("CARGO_PKG_VERSION"));
    let http = options.global.client(agent)?;

    let method =
        if options.action == EncryptionSubcommand::Rotate { Method::POST } else { Method::GET };
    let request = Request::builder().method(method).uri(PATH).body(Full::new(Bytes::new()))?;
    let response: Value = serde_json::from_slice(&http.call(request).await?)?;

    options.output.print(&format_status_table(&response)?, &to_json(&response)?)?;
    Ok(0)
}

fn format_status_table(response: &Value) -> anyhow::Result<String> {
    let masters: Vec<MasterEncryptionStatus> = serde_json::from_value(response["masters"].clone())?;

    let mut lines = vec!["MASTER\tKEY\tSINCE\tSTATE".to_owned()];
    for report in masters {
        let state = match (response["order"] == *report.request_id, report.settled) {
            (false, _) => "has to rotate",
            (true, false) => "writes older rows anew",
            (true, true) => "all data under this key",
        };
        lines.push(format!("{}\t{}\t{}\t{state}", report.name, report.key, report.since));
    }

    align_columns(&lines)
}

fn to_json(response: &Value) -> anyhow::Result<Value> {
    let reports: Vec<MasterEncryptionStatus> = serde_json::from_value(response["masters"].clone())?;
    let master = |report: MasterEncryptionStatus| {
        let state = match (response["order"] == *report.request_id, report.settled) {
            (false, _) => "rotationPending",
            (true, false) => "reencrypting",
            (true, true) => "complete",
        };
        json!({"name": report.name, "keyId": report.key, "keyCreatedAt": report.since, "state": state})
    };

    Ok(json!({"masters": reports.into_iter().map(master).collect::<Value>()}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_show_the_rotation_state() {
        let since = "2026-01-01T00:00:00Z";
        for (request_id, settled, cell, state) in [
            ("old", true, "has to rotate", "rotationPending"),
            ("new", false, "writes older rows anew", "reencrypting"),
            ("new", true, "all data under this key", "complete"),
        ] {
            let report = json!({"name": "m", "order": request_id, "key": "k", "since": since, "settled": settled});
            let response = json!({"order": "new", "masters": [report]});
            assert!(format_status_table(&response).unwrap().trim_end().ends_with(cell));
            let master = json!({"name": "m", "keyId": "k", "keyCreatedAt": since, "state": state});
            assert_eq!(to_json(&response).unwrap(), json!({"masters": [master]}));
        }
    }
}
