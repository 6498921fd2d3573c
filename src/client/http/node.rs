//! The client of an agent. A master serves thousands of them, so each uses one connection, asks for
//! node feeds and backs off when it is told to. A command can ask for one connection too.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use rand::Rng;

use super::{Http, watch_events};
use crate::client::kubeconfig::Access;
use crate::client::node_feed::projection::Projection;
use crate::client::node_feed::reader::Replicas;
use crate::client::node_feed::{CONTENT_TYPE, HEADER, VERSION};
use crate::client::{Client, ListOptions, Target, Watch};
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
        Ok(Self { feeds: Some(Replicas::default()), ..http })
    }

    /// Makes later requests share one connection. `count` is how many large responses are open at once.
    pub(crate) fn share_connection_between(&self, count: usize) {
        self.inner.share_between(count);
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

    /// Sends a watch request that asks for a feed, and reads the response in either format.
    pub(super) async fn watch_feed(
        &self,
        feeds: &Replicas,
        feed: Projection,
        target: &Target,
        options: &ListOptions,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Watch> {
        request.headers_mut().insert(HEADER, HeaderValue::from_static(VERSION));
        let (headers, body) = self.open_stream(request).await?;
        if headers.get(header::CONTENT_TYPE).is_none_or(|format| format != CONTENT_TYPE) {
            return Ok(watch_events(body));
        }

        let resume = options.resource_version.parse().ok().filter(|_| !options.send_initial_events);
        let expired = match feeds.read(feed, resume, body) {
            Ok(watch) => return Ok(watch),
            Err(expired) => expired,
        };

        // A master without quorum resumes watches but cannot list. Report that instead of the 410, or the
        // caller would alternate between this request and the watch cache.
        self.list(target, &ListOptions { limit: 1, ..ListOptions::default() }).await?;
        Err(expired)
    }
}

/// Returns the feed that can serve a watch, if it selects all objects of a kind that has one.
pub(super) fn feed_for_watch(target: &Target, options: &ListOptions) -> Option<Projection> {
    let filters = [&target.name, &options.label_selector, &options.field_selector];
    let selects_all = target.namespace.is_none() && filters.iter().all(|filter| filter.is_empty());
    Projection::of(&target.gvr).filter(|_| selects_all)
}

/// Returns `Retry-After` plus up to a half, so that rejected nodes do not return together.
fn retry_delay(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    let delay = Duration::from_secs(seconds).min(RETRY_AFTER_MAX);
    Some(delay.mul_f64(rand::rng().random_range(1.0..1.5)))
}
