//! Serves `clusters/NAME/proxy/PATH`: a request to a member of the federation, through the hub.
//!
//! The member sees only the hub's service account, which may do everything. So [`permission`] decides on
//! the hub what the user may do, and only listed headers pass in either direction.

mod permission;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::upgrade::OnUpgrade;

use super::body::{self, Reply};
use super::context::Incoming;
use super::object_store::decode;
use super::router::Route;
use super::state::Api;
use super::state::member_clients::bad_gateway;
use super::state::slots::Permit;
use super::subresources::proxy::copy_upgraded_streams;
use super::{storage, virtual_resources};
use crate::object::federation::{CLUSTERS, GROUP, VERSION, ready_condition};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::limits::{REQUEST_BODY_BYTES_MAX, REQUEST_TIMEOUT};

/// How long a request waits for a member that is not ready.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(2);

/// The headers that pass in both directions. No credential or cookie is among them.
const FORWARDED_HEADERS: [&str; 16] = [
    "accept",
    "accept-encoding",
    "content-encoding",
    "content-type",
    "etag",
    "if-none-match",
    "retry-after",
    "sec-websocket-accept",
    "sec-websocket-extensions",
    "sec-websocket-key",
    "sec-websocket-protocol",
    "sec-websocket-version",
    "vary",
    "warning",
    "x-accepted-stream-protocol-versions",
    "x-stream-protocol-version",
];

/// Returns whether a request addresses the `proxy` subresource of a Cluster.
pub(super) fn serves(route: &Route) -> bool {
    route.subresource == "proxy"
        && route.namespace.is_empty()
        && route.verb != "watch"
        && route.gvr.as_ref().is_some_and(|gvr| {
            gvr.group == GROUP && gvr.version == VERSION && gvr.resource == CLUSTERS
        })
}

/// Serves a request that is authorized for `clusters/proxy`.
pub(super) async fn handle(api: &Arc<Api>, outer: Incoming) -> Result<Reply> {
    let cluster = outer.route.name.clone();
    let serving = tokio::time::timeout(REQUEST_TIMEOUT, serve(api, &cluster, outer)).await;
    serving.unwrap_or_else(|_| Err(bad_gateway(&cluster, "did not respond in time")))
}

async fn serve(api: &Arc<Api>, cluster: &str, outer: Incoming) -> Result<Reply> {
    let member = api.member_clients.get(&api.data, &api.tasks, cluster).await?;
    let mut inner = permission::authorize_inner_request(api, outer).await?;
    let is_stream = inner.route.verb == "watch" || inner.query.flag("follow");
    let permit = member.take_permit(&inner.attributes.user, is_stream)?;

    // The member would describe the hub's service account.
    if permission::is_self_review(&inner.route) {
        return Box::pin(virtual_resources::handle(api, inner)).await;
    }

    let client = inner.parts.extensions.remove::<OnUpgrade>();
    let request = member_request(inner, client.is_some()).await?;

    let key = storage::key(CLUSTERS, GROUP, "", cluster);
    let read_cluster = || decode(&api.data.cached().get(&key)?.value).ok();
    let sent = tokio::select! {
        sent = member.http.send(request) => sent.map_err(|status| status.message),
        message = wait_until_not_ready(&read_cluster) => Err(message),
    };
    let mut response = sent.map_err(|message| {
        bad_gateway(cluster, &format!("cannot be reached from the hub: {message}"))
    })?;
    check_response(cluster, response.status(), response.headers())?;

    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let mut reply = Response::new(body::full(""));
    *reply.status_mut() = response.status();
    *reply.headers_mut() = response_headers(response.headers(), is_upgrade);
    if is_upgrade {
        let streams = client.zip(response.extensions_mut().remove::<OnUpgrade>());
        let (client, server) =
            streams.ok_or_else(|| bad_gateway(cluster, "switched protocols unrequested"))?;
        copy_upgraded_streams(api, client, server);
    } else {
        *reply.body_mut() = response_body(api, response.into_body(), permit, is_stream);
    }
    Ok(reply)
}

/// Returns the message of a Cluster that is not ready, but only after the member has had time to respond. A
/// member that hangs would otherwise make each of a client's requests wait for its timeout.
async fn wait_until_not_ready(read_cluster: &(dyn Fn() -> Option<Value> + Sync)) -> String {
    loop {
        tokio::time::sleep(NOT_READY_TIMEOUT).await;
        let cluster = read_cluster().unwrap_or_default();
        let ready = ready_condition(&cluster);
        if ready["status"] == "False" {
            return meta::text(ready, &["message"]).to_owned();
        }
    }
}

async fn member_request(inner: Incoming, is_upgrade: bool) -> Result<Request<Full<Bytes>>> {
    let Incoming { parts, body, query, attributes, context, .. } = inner;
    let mut request = Request::new(Full::new(body::read(body, REQUEST_BODY_BYTES_MAX).await?));
    *request.method_mut() = parts.method;
    // Go drops parameters that it cannot parse, such as the field selector that was authorized. So the
    // member gets the query as it was understood here.
    let uri = format!("{}?{}", attributes.path, query.encode());
    let invalid = |_| Status::bad_request("the URL is too long or invalid");
    *request.uri_mut() = uri.trim_end_matches('?').parse().map_err(invalid)?;
    let headers = request.headers_mut();
    *headers = forwarded_headers(&parts.headers, is_upgrade);
    if let Ok(id) = HeaderValue::from_str(&context.id) {
        headers.insert("audit-id", id);
    }
    Ok(request)
}

fn forwarded_headers(from: &HeaderMap, is_upgrade: bool) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for name in FORWARDED_HEADERS {
        for value in from.get_all(name) {
            headers.append(name, value.clone());
        }
    }
    if let Some(protocol) = from.get(header::UPGRADE).filter(|_| is_upgrade) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocol.clone());
    }
    headers
}

/// Adds the headers that keep a member's scripts out of the dashboard's origin.
fn response_headers(from: &HeaderMap, is_upgrade: bool) -> HeaderMap {
    let mut headers = forwarded_headers(from, is_upgrade);
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers
}

/// Rejects a 401, which the client would blame on its own credential, and a redirect, which it would
/// follow with that credential.
fn check_response(cluster: &str, code: StatusCode, headers: &HeaderMap) -> Result<()> {
    if code == StatusCode::UNAUTHORIZED {
        let reason = "rejects the hub's credential: run `clusterd ctl cluster join` again";
        return Err(bad_gateway(cluster, reason));
    }
    if code.is_redirection() && headers.contains_key(header::LOCATION) {
        return Err(bad_gateway(cluster, "responded with a redirect, which is not permitted"));
    }
    Ok(())
}

/// Streams the member's response, and holds `permit` until it ends. A stream also ends at shutdown.
fn response_body(
    api: &Api,
    from: hyper::body::Incoming,
    permit: Permit,
    is_stream: bool,
) -> body::Body {
    let stop = api.tasks.stop_token();
    let end = async move {
        let _permit = permit;
        if is_stream { stop.cancelled().await } else { std::future::pending().await }
    };
    body::stream(from.map_err(std::io::Error::other).into_data_stream().take_until(end))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::router::route;
    use crate::object::federation::proxy_path;

    #[test]
    fn only_the_proxy_of_a_cluster_is_served() {
        let is_served = |path: &str| serves(&route(&http::Method::GET, path, false, None));
        assert!(is_served(&format!("{}/api/v1/pods", proxy_path("east"))));
        for path in ["clusters/a/status", "namespaces/n/clusters/a/proxy", "watch/clusters/a/proxy"]
        {
            assert!(!is_served(&format!("/apis/{GROUP}/{VERSION}/{path}")), "{path}");
        }
        assert!(!is_served("/api/v1/nodes/a/proxy"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_ends_soon_after_its_member_is_reported_as_not_ready() {
        for (lost_after, ends_after) in [(0, 2), (11, 12)] {
            let start = tokio::time::Instant::now();
            let read_cluster = || {
                let status = if start.elapsed().as_secs() < lost_after { "True" } else { "False" };
                let ready = json!({"type": "Ready", "status": status, "message": "no response"});
                Some(json!({"status": {"conditions": [ready]}}))
            };
            assert_eq!(wait_until_not_ready(&read_cluster).await, "no response");
            assert_eq!(start.elapsed().as_secs(), ends_after);
        }
    }

    #[test]
    fn credentials_and_cookies_are_not_forwarded() {
        let mut from = HeaderMap::new();
        for name in ["authorization", "cookie", "set-cookie", "impersonate-user", "x-remote-user"] {
            from.insert(name, HeaderValue::from_static("secret"));
        }
        from.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
        assert!(forwarded_headers(&from, false).is_empty());
        for version in ["v4.channel.k8s.io", "v3.channel.k8s.io"] {
            from.append("x-stream-protocol-version", HeaderValue::from_static(version));
        }
        let headers = forwarded_headers(&from, true);
        assert_eq!(headers[header::UPGRADE], "SPDY/3.1");
        assert_eq!(headers.len(), 4, "{headers:?}");
    }

    #[test]
    fn a_rejected_credential_and_a_redirect_become_bad_gateway() {
        let mut headers = HeaderMap::new();
        assert!(check_response("a", StatusCode::NOT_MODIFIED, &headers).is_ok());
        assert_eq!(check_response("a", StatusCode::UNAUTHORIZED, &headers).unwrap_err().code, 502);
        headers.insert(header::LOCATION, HeaderValue::from_static("https://other.test"));
        assert_eq!(check_response("a", StatusCode::FOUND, &headers).unwrap_err().code, 502);
    }
}
