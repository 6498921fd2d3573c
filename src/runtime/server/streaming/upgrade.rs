//! The handshakes: which protocol a client offers, and the answer that switches to it.
//!
//! Why plain texts for some refusals: clients print them after "unable to upgrade connection", so
//! they are upstream's.

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::client::node::{NodeBody, full_body};
use crate::object::status::{Result, Status};

/// The token of SPDY in `Upgrade`.
const SPDY: &str = "SPDY/3.1";
/// Which of the protocols over SPDY a client knows, and which was chosen.
const STREAM_PROTOCOL: &str = "x-stream-protocol-version";
/// Which protocols over SPDY we know, when none is common.
const ACCEPTED_PROTOCOLS: &str = "x-accepted-stream-protocol-versions";

/// What a connection can become.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// Messages.
    WebSocket,
    /// Streams.
    Spdy,
}

/// What a request wants its connection to become, if anything we know.
pub fn wanted(headers: &HeaderMap) -> Option<Upgrade> {
    let offered = listed(headers, header::UPGRADE.as_str());
    let named = |token: &str| offered.iter().any(|value| value.eq_ignore_ascii_case(token));
    if named("websocket") {
        Some(Upgrade::WebSocket)
    } else if named(SPDY) {
        Some(Upgrade::Spdy)
    } else {
        None
    }
}

/// The names in a header that lists them.
fn listed(headers: &HeaderMap, name: &str) -> Vec<String> {
    let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    let names = texts.flat_map(|text| text.split(',')).map(|name| name.trim().to_owned());
    names.filter(|name| !name.is_empty()).collect()
}

/// The subprotocols that a WebSocket client offers.
pub fn websocket_protocols(headers: &HeaderMap) -> Vec<String> {
    listed(headers, header::SEC_WEBSOCKET_PROTOCOL.as_str())
}

/// The answer that turns a connection into a WebSocket.
pub fn to_websocket(headers: &HeaderMap, protocol: &str) -> Result<Response<NodeBody>> {
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY) else {
        return Err(Status::bad_request("missing Sec-WebSocket-Key"));
    };
    let mut response = switching("websocket");
    let accept = derive_accept_key(key.as_bytes());
    let accept = HeaderValue::from_str(&accept).map_err(Status::internal)?;
    response.headers_mut().insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    if !protocol.is_empty() {
        let protocol = HeaderValue::from_str(protocol).map_err(Status::internal)?;
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

fn switching(to: &'static str) -> Response<NodeBody> {
    let mut response = Response::new(full_body(""));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static(to));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response
}

/// The answer that turns a connection into SPDY with the client's first protocol among `known`, and
/// that protocol; `None` when the answer refuses.
pub fn to_spdy(
    headers: &HeaderMap,
    known: &[&'static str],
) -> (Response<NodeBody>, Option<&'static str>) {
    if !headers.contains_key(STREAM_PROTOCOL) {
        let text = format!(
            "unable to upgrade: header X-Stream-Protocol-Version does not exist in request with \
             {} headers",
            headers.keys_len()
        );
        return (refusal(StatusCode::BAD_REQUEST, text), None);
    }
    let offered = listed(headers, STREAM_PROTOCOL);
    let common = offered.iter().find_map(|offer| known.iter().find(|name| *name == offer));
    let Some(protocol) = common else {
        let text = format!(
            "unable to upgrade: unable to negotiate protocol: client supports [{}], server \
             accepts [{}]",
            offered.join(" "),
            known.join(" ")
        );
        let mut response = refusal(StatusCode::FORBIDDEN, text);
        for name in known {
            response.headers_mut().append(ACCEPTED_PROTOCOLS, HeaderValue::from_static(name));
        }
        return (response, None);
    };
    let mut response = switching(SPDY);
    response.headers_mut().insert(STREAM_PROTOCOL, HeaderValue::from_static(protocol));
    (response, Some(protocol))
}

/// A refusal in plain text.
pub fn refusal(code: StatusCode, text: impl Into<String>) -> Response<NodeBody> {
    let mut response = Response::new(full_body(text.into() + "\n"));
    *response.status_mut() = code;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clients_first_common_protocol_wins() {
        let mut headers = HeaderMap::new();
        headers.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
        assert_eq!(wanted(&headers), Some(Upgrade::Spdy));
        let known = ["v4.channel.k8s.io", "v3.channel.k8s.io"];
        assert_eq!(to_spdy(&headers, &known).0.status(), 400);
        for offer in ["v9.channel.k8s.io", "v3.channel.k8s.io, v4.channel.k8s.io"] {
            headers.append(STREAM_PROTOCOL, HeaderValue::from_static(offer));
        }
        let (response, protocol) = to_spdy(&headers, &known);
        assert_eq!((response.status().as_u16(), protocol), (101, Some("v3.channel.k8s.io")));
        assert_eq!(response.headers()[STREAM_PROTOCOL], "v3.channel.k8s.io");
        let (response, protocol) = to_spdy(&headers, &["portforward.k8s.io"]);
        assert_eq!((response.status().as_u16(), protocol), (403, None));
        assert_eq!(response.headers()[ACCEPTED_PROTOCOLS], "portforward.k8s.io");
    }
}
