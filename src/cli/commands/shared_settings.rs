//! What `clusterd backup` and `clusterd acme` have in common: their requests, and the wait for the masters.

use std::time::Duration;

use anyhow::bail;
use http::{Request, header};
use http_body_util::Full;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::client::http::Http;
use crate::config::cluster_settings::sharing::MasterState;

/// How long a command waits for the masters, or for their first result.
const PATIENCE: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Posts a command to the endpoint at `path`, whose last segment is the name of the subcommand.
pub(super) async fn send<T: DeserializeOwned>(
    client: &Http,
    path: &str,
    command: &impl Serialize,
) -> anyhow::Result<T> {
    let request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
    match client.call(request.body(Full::new(serde_json::to_vec(command)?.into()))?).await {
        Ok(response) => Ok(serde_json::from_slice(&response)?),
        Err(status) if status.code >= 500 => Err(status.into()),
        Err(status) => bail!(status.message),
    }
}

/// Waits until every master runs with the shared settings. `progress` asks for the masters' states.
pub(super) async fn wait_for_masters(
    progress: impl AsyncFn() -> anyhow::Result<Vec<MasterState>>,
) -> anyhow::Result<()> {
    eprintln!("Configuring the masters. Each reloads once, and pods keep running.");
    let masters = repeat_until_done(async || require_reports(progress().await?)).await?;

    for master in masters {
        if let Some(error) = master.error {
            bail!("master {}: {error}", master.name);
        }
    }
    Ok(())
}

fn require_reports(masters: Vec<MasterState>) -> anyhow::Result<Vec<MasterState>> {
    match masters.iter().find(|master| !master.has_reported) {
        Some(master) => {
            bail!("master {} is down. It takes the settings once it runs again", master.name)
        }
        None => Ok(masters),
    }
}

pub(super) async fn repeat_until_done<T>(
    attempt: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        sleep(POLL_INTERVAL).await;
        let result = attempt().await;
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
    }
}
