//! Asks the server for its diagnosis, for `ctl status` and `ctl why`.
//!
//! People run these commands when things are at their worst. So every request has a time limit, and a server
//! that cannot answer is a finding like any other.

pub(super) mod health;
pub(super) mod screen;
pub(super) mod text;

use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use clap::ValueEnum;
use serde_json::json;

use crate::cli::ctl::output::{self, OutputFormat};
use crate::cli::ctl::session::Session;
use crate::client::http::with_query;
use crate::model::finding::{Finding, PATH};
use crate::object::Value;
use crate::object::status::{ErrorOrigin, Result, Status};
use crate::stdx::encoding::duration;

/// The time for a response, unless `--request-timeout` is set.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The `--output` formats.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Format {
    Json,
    Yaml,
}

impl Format {
    pub(super) fn print(self, value: &Value) -> anyhow::Result<()> {
        let format = match self {
            Self::Json => OutputFormat::Json,
            Self::Yaml => OutputFormat::Yaml,
        };
        output::print_data(&output::serialize(value, format)?)
    }
}

pub(super) fn time_limit(session: &Session) -> Duration {
    session.http.timeout.unwrap_or(TIMEOUT)
}

pub(super) async fn get(session: &Session, path: &str) -> Result<Bytes> {
    let limit = time_limit(session);
    let started = Instant::now();

    // The client's own limit may end first, and it would call a slow server unreachable.
    match tokio::time::timeout(limit, session.bytes(path, "*/*")).await {
        Ok(result) if result.is_ok() || started.elapsed() < limit => result,
        _ => Err(Status::timeout(format!("no response within {}", duration::format(limit)))),
    }
}

/// Returns a report or an explanation as JSON, so that `--output` keeps the fields of a newer server.
pub(super) async fn request(
    session: &Session,
    endpoint: &str,
    query: &[(&str, &str)],
) -> anyhow::Result<Value> {
    match get(session, &with_query(format!("{PATH}/{endpoint}"), query)).await {
        Ok(body) => Ok(serde_json::from_slice(&body)?),
        Err(status) => Ok(json!({"findings": [explain_failure(status)?]})),
    }
}

/// Turns a failed request into the finding that the server is down. Any other failure is returned as an
/// error, because it says nothing about the cluster's health.
fn explain_failure(status: Status) -> anyhow::Result<Finding> {
    // A server refuses a path that it does not know to all but administrators.
    let is_unknown_path = status.message == Status::no_such_path().message
        || (status.code == 403 && status.message.contains(PATH));
    if is_unknown_path {
        bail!(
            "this server has no diagnosis: it is a test server or another \
             Kubernetes.\nInstead, try:\n  clusterd ctl alerts\n  clusterd ctl get \
             nodes,pods -A\n  clusterd ctl events -A --types Warning"
        );
    }
    if !matches!(status.code, 503 | 504) {
        return Err(status.into());
    }

    let unavailable =
        Finding::broken("ServerUnavailable", "The master cannot report the cluster's state.")
            .evidence(&status.message)
            .advice(
                "It needs a quorum, so check that more than half of the masters run and reach \
             each other. Pods keep running without one.",
            )
            .command("sudo journalctl -u clusterd -n 50");
    if status.origin != ErrorOrigin::Transport {
        return Ok(unavailable);
    }

    Ok(Finding {
        reason: "ServerUnreachable".to_owned(),
        summary: "No master can be reached from here.".to_owned(),
        advice: "Check the kubeconfig's address, and run the next command on each master: more \
                 than half of them must run. Pods keep running without them."
            .to_owned(),
        command: "sudo systemctl status clusterd".to_owned(),
        ..unavailable
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::error::transport_error;

    #[test]
    fn only_a_server_that_is_down_is_a_finding() {
        let refused = explain_failure(transport_error("connection refused")).unwrap();
        assert_eq!(refused.reason, "ServerUnreachable");
        assert_eq!(explain_failure(Status::timeout("late")).unwrap().reason, "ServerUnavailable");

        let old = explain_failure(Status::no_such_path()).unwrap_err();
        assert!(old.to_string().contains("a test server or another"));
        let missing = explain_failure(Status::failure(404, "NotFound", "no such pod"));
        assert!(missing.unwrap_err().is::<Status>());
    }
}
