//! Extracts the audit ID, source IPs and other audit event fields from an HTTP request.

use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderMap, Request, header};

use super::Peer;
use crate::api::audit::{AuditRecord, AuditedRequest};
use crate::api::body::Body;
use crate::api::router::Route;
use crate::api::state::Api;
use crate::stdx::ids;

/// The header that carries the audit ID in requests and responses.
pub(super) const AUDIT_ID: &str = "audit-id";
const AUDIT_ID_BYTES_MAX: usize = 128;
/// The maximum length of a request's user agent and URI in an event, in characters.
const USER_AGENT_CHARS_MAX: usize = 1024;
const URI_CHARS_MAX: usize = 8 * 1024;
const FORWARDED_ADDRESSES_MAX: usize = 16;

/// Returns the audit ID that the client chose, or else a random one.
pub(super) fn audit_id(headers: &HeaderMap) -> String {
    let chosen = headers.get(AUDIT_ID).and_then(|value| value.to_str().ok());
    let chosen = chosen.filter(|id| (1..=AUDIT_ID_BYTES_MAX).contains(&id.len()));
    chosen.map_or_else(ids::uid, str::to_owned)
}

/// Creates the request's audit record, if there is an audit log.
pub(super) fn begin(
    api: &Api,
    peer: &Peer,
    request: &Request<Body>,
    audit_id: &str,
    route: &Route,
    long_running: bool,
) -> Option<Arc<AuditRecord>> {
    let log = api.audit_log.get()?;

    let agent = request.headers().get(header::USER_AGENT);
    let agent = String::from_utf8_lossy(agent.map_or(&[][..], |value| value.as_bytes()));
    let uri = request.uri().path_and_query().map_or("", |uri| uri.as_str());

    let request = AuditedRequest {
        audit_id: audit_id.to_owned(),
        uri: truncate(uri, URI_CHARS_MAX),
        route: route.clone(),
        source_ips: source_ips(request.headers(), peer.address),
        user_agent: truncate(&agent, USER_AGENT_CHARS_MAX),
        long_running,
    };
    Some(AuditRecord::new(log, request))
}

/// Returns whether the response is an object that this server built. The responses of streams, extension
/// API servers and non-resource paths may hold credentials in a form that redaction does not know.
pub(super) fn responds_with_api_object(api: &Api, route: &Route, long_running: bool) -> bool {
    !long_running
        && route.subresource != "log"
        && route.gvr.as_ref().is_some_and(|gvr| api.is_served(gvr))
}

fn truncate(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}...TRUNCATED", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the addresses in `X-Forwarded-For` and `X-Real-Ip`, and last the address of the connection,
/// which is the only one that the client cannot choose.
fn source_ips(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<IpAddr> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
    let forwarded = text("x-forwarded-for").split(',').take(FORWARDED_ADDRESSES_MAX);
    let mut all: Vec<IpAddr> = forwarded.filter_map(parse_address).collect();
    let real = parse_address(text("x-real-ip")).filter(|ip| !all.contains(ip));
    all.extend(real);
    if all.last() != peer.as_ref() {
        all.extend(peer);
    }
    all
}

fn parse_address(text: &str) -> Option<IpAddr> {
    Some(text.trim().parse::<IpAddr>().ok()?.to_canonical())
}
