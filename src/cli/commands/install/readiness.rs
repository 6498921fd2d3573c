//! Reloads or restarts the installed service and waits until it is ready, with progress messages.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use http_body_util::Full;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::Instant;

use super::unit;
use crate::cli::commands::configuration::RoleOptions;
use crate::cli::reload;
use crate::client::http::Http;
use crate::client::kubeconfig;
use crate::config::ServerOptions;
use crate::stdx::tasks::Tasks;

const READY_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How much of the journal is shown after a failure.
const FAILURE_LOG_LINES: usize = 30;

/// Reloads the service. Restarts it instead if it is stopped, or of a release without reloads.
pub(super) async fn reload_or_restart(role: &RoleOptions, data_dir: &Path) -> anyhow::Result<()> {
    match reload::command::reload(data_dir).await {
        Ok(summary) => println!("{summary}"),
        Err(error) if error.needs_restart() => restart_and_wait(role).await?,
        Err(error) => anyhow::bail!(
            "{error}\nThe new executable and settings are installed, and the next start uses them. Run this \
             command again with other ones, or run `systemctl restart clusterd`"
        ),
    }
    Ok(())
}

/// Restarts the service and waits for it and its node. Prints the journal if that fails.
pub(super) async fn restart_and_wait(role: &RoleOptions) -> anyhow::Result<()> {
    let since = jiff::Timestamp::now().as_second();
    let started_at = Instant::now();
    println!("Starting {}", unit::NAME);

    let ready = async {
        restart().await?;
        match role {
            RoleOptions::Server(server) if !server.disable_agent => wait_for_node(server).await,
            // An agent notifies systemd only when its node is ready.
            _ => Ok(()),
        }
    };

    let progress = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let last_line = journal(since, 1).await;
            println!("Waiting for {} s: {}", started_at.elapsed().as_secs(), last_line.trim());
        }
    };

    let result = tokio::select! {
        result = tokio::time::timeout(READY_TIMEOUT, ready) => result,
        never = progress => never,
    };

    let error = match result {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => anyhow::anyhow!("it is not ready after {} s", READY_TIMEOUT.as_secs()),
    };

    eprintln!("\nThe end of the journal:\n{}", journal(since, FAILURE_LOG_LINES).await);
    anyhow::bail!(
        "the service is installed, but {error:#}. It keeps trying: follow it with `journalctl -u \
         clusterd -f`, run this command again with other flags, or remove it with `clusterd uninstall`"
    )
}

/// Returns when the service has notified systemd that it is ready, or has exited.
async fn restart() -> anyhow::Result<()> {
    let mut command = Command::new("systemctl");
    command.args(["restart", unit::NAME]).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.context("systemctl cannot be run")?;

    let reason = String::from_utf8_lossy(&output.stderr);
    let reason = reason.lines().next().unwrap_or_default().trim_end_matches('.');
    anyhow::ensure!(output.status.success(), "it did not start: {reason}");
    Ok(())
}

async fn wait_for_node(server: &ServerOptions) -> anyhow::Result<()> {
    let access = kubeconfig::load(&server.write_kubeconfig, None)?;
    let agent = concat!("clusterd-install/", env!("CARGO_PKG_VERSION"));
    let http = Http::new(&access, agent, Tasks::new())?;
    let path = format!("/api/v1/nodes/{}", server.node_name()?);

    let mut last_message = String::new();
    loop {
        // Errors are expected until the node has registered.
        let body = http.call(http::Request::get(&path).body(Full::default())?).await;
        let node: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();

        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        if let Some(ready) = conditions.find(|condition| condition["type"] == "Ready") {
            if ready["status"] == "True" {
                return Ok(());
            }

            let message = ready["message"].as_str().unwrap_or_default();
            // A network plug-in is installed through the running cluster.
            if message.starts_with("network is not ready") {
                println!("The node becomes ready once a network plug-in is installed: {message}");
                return Ok(());
            }
            if message != last_message {
                println!("Waiting for the node: {message}");
                message.clone_into(&mut last_message);
            }
        }

        tokio::time::sleep(NODE_POLL_INTERVAL).await;
    }
}

/// Returns the last `lines` that the service has logged since the Unix time `since`.
async fn journal(since: i64, lines: usize) -> String {
    let mut command = Command::new("journalctl");
    command.args(["--unit", unit::NAME, "--no-pager", "--quiet", "--output=cat"]);
    command.args([format!("--since=@{since}"), format!("--lines={lines}")]);
    match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(error) => format!("cannot run journalctl: {error}\n"),
    }
}
