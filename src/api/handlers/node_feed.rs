//! Serves an agent's watch request from a shared feed, if it asks for one.

use std::time::Duration;

use futures::StreamExt;
use http::{HeaderMap, HeaderValue, header};
use rand::Rng;

use super::list;
use crate::api::body::{self, Reply};
use crate::api::query::Query;
use crate::api::state::Call;
use crate::api::watches::node_feed::Start;
use crate::client::node_feed::projection::Projection;
use crate::client::node_feed::{CONTENT_TYPE, HEADER, VERSION};
use crate::object::status::Result;
use crate::stdx::limits::WATCH_TIMEOUT_MIN;

/// Serves an authorized watch request as a feed. Returns `None` if it must be an ordinary watch.
pub(super) async fn serve(
    call: &Call,
    headers: &HeaderMap,
    query: &Query,
) -> Result<Option<Reply>> {
    if headers.get(HEADER).is_none_or(|version| version != VERSION) {
        return Ok(None);
    }
    let Some(projection) = Projection::of(&call.kind.gvr()) else { return Ok(None) };

    let options = query.list()?;
    let attributes = &call.attributes;
    let filters =
        [&attributes.namespace, &attributes.name, &options.label_selector, &options.field_selector];
    if !options.allow_bookmarks || filters.iter().any(|filter| !filter.is_empty()) {
        return Ok(None);
    }

    let version = options.resource_version.as_str();
    let start = match version.parse::<u64>() {
        _ if options.send_initial_events => {
            Start::Objects(list::view(call, version).await?.revision())
        }
        Ok(revision @ 1..) => Start::After(revision),
        _ => return Ok(None),
    };

    let api = &call.api;
    let feed =
        api.watches.node_feeds.get_or_start(projection, &call.kind.storage, &api.data, &api.tasks);

    let timeout = match options.timeout_seconds {
        0 => WATCH_TIMEOUT_MIN.mul_f64(rand::rng().random_range(1.0..2.0)),
        seconds => Duration::from_secs(seconds.min(24 * 60 * 60)),
    };
    let end = tokio::time::timeout(timeout, call.api.tasks.stop_token().cancelled_owned());

    let mut reply = Reply::new(body::stream(feed.subscribe(start).take_until(end)));
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    Ok(Some(reply))
}
