//! Asks the masters to renew a certificate that has expired. `membership::expired_certificate` answers.
//!
//! An agent never gives up only because the masters are down, since they may start after it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::certificates::ClientTlsOptions;
use crate::cluster::membership::outage::MasterOutageTracker;
use crate::cluster::membership::tunnel::claims::{read_line, write_line};
use crate::cluster::membership::tunnel::node::connect_to_master;
use crate::interfaces::node::Connection;
use crate::object::Value;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

pub(crate) const ALPN: &[u8] = b"clusterd-renewal/1";

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Answer {
    Certificate(String),
    Refused(String),
}

/// Returns a new certificate in PEM. Waits while no master answers, and fails if one refuses.
pub(super) async fn renew(
    masters: &[String],
    expired: &ClientTlsOptions,
    request: String,
) -> anyhow::Result<String> {
    let request = Value::from(request);
    let mut retry = Retry::new(RETRY);
    let mut outage = MasterOutageTracker::default();

    loop {
        let mut refusal = None;
        for url in masters {
            match ask(url, expired, &request).await {
                Ok(Answer::Certificate(pem)) => return Ok(pem),
                Ok(Answer::Refused(reason)) => refusal = Some(reason),
                // The master belongs to another cluster or has another date.
                Err(error) if is_tls_error(&error) => refusal = Some(format!("{url}: {error}")),
                Err(error) => outage.log("failed to renew the expired certificate", url, &error),
            }
        }

        match refusal {
            Some(reason) => anyhow::bail!(reason),
            None => retry.sleep().await,
        }
    }
}

fn is_tls_error(error: &anyhow::Error) -> bool {
    let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    inner.is_some_and(|inner| inner.is::<rustls::Error>())
}

async fn ask(url: &str, expired: &ClientTlsOptions, request: &Value) -> anyhow::Result<Answer> {
    let stream = timeout(CONNECT_TIMEOUT, connect_to_master(url, expired, &[ALPN])).await??;
    let mut stream: Connection = Box::new(stream);

    write_line(&mut stream, request).await?;
    let answer = timeout(EXCHANGE_TIMEOUT, read_line(&mut stream)).await??;
    Ok(serde_json::from_value(answer)?)
}
