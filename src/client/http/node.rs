//! The client of an agent. A master serves thousands of them, so each uses one connection and backs off
//! when it is told to.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use rand::Rng;

use super::Http;
use crate::client::kubeconfig::Access;
use crate::object::status::Result;
use crate::stdx::tasks::Tasks;

/// How often a request is repeated after a 429.
const THROTTLED_RETRIES_MAX: usize = 5;
/// The longest `Retry-After` that is honoured, so that a Lease is tried again before it expires.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);

impl Http {
    /// Creates the client of an agent.
    pub(crate) fn for_node(
        access: &Access,
        user_agent: &str,
        tasks: Tasks,
    ) -> anyhow::Result<Self> {
        let http = Self::new(access, user_agent, tasks)?;
        http.inner.offer_http2();
        Ok(Self { is_node: true, ..http })
    }

    /// Sends a request, and repeats it after a 429 with `Retry-After`, which means that it was not
    /// executed.
    pub(super) async fn send_until_admitted(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>> {
        for _ in 0..THROTTLED_RETRIES_MAX {
            let response = self.inner.send(request.clone()).await?;
            let is_throttled = response.status() == StatusCode::TOO_MANY_REQUESTS;
            let Some(delay) = retry_delay(response.headers()).filter(|_| is_throttled) else {
                return Ok(response);
            };
            drop(response);
            tokio::time::sleep(delay).await;
        }
        self.inner.send(request).await
    }
}

/// Returns `Retry-After` plus up to a half, so that rejected nodes do not return together.
fn retry_delay(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    let delay = Duration::from_secs(seconds).min(RETRY_AFTER_MAX);
    Some(delay.mul_f64(rand::rng().random_range(1.0..1.5)))
}
