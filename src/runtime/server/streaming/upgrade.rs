//! WebSocket and SPDY upgrade handshakes, including protocol negotiation.
//!
//! Some errors are plain text with upstream's wording, because clients print them after "unable to
//! upgrade connection".

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::interfaces::node::{NodeBody, full_body};
use crate::object::status::{Result, Status};
use crate::stdx::net::websocket;

/// The `Upgrade` header value for SPDY.
const SPDY: &str = "SPDY/3.1";
/// The header with the client's offered SPDY protocols, and with the server's choice.
const STREAM_PROTOCOL: &str = "x-stream-protocol-version";
/// The header that lists the supported protocols when negotiation fails.
const ACCEPTED_PROTOCOLS: &str = "x-accepted-stream-protocol-versions";

/// A protocol that a connection can be upgraded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// WebSocket (RFC 6455).
    WebSocket,
    /// SPDY/3.1.
    Spdy,
}

/// Returns the protocol in the request's `Upgrade` header, if it is supported.
pub fn requested(headers: &HeaderMap) -> Option<Upgrade> {
    let offered = header_values(headers, header::UPGRADE.as_str());
    let named = |token: &str| offered.iter().any(|value| value.eq_ignore_ascii_case(token));
    if named("websocket") {
        Some(Upgrade::WebSocket)
    } else if named(SPDY) {
        Some(Upgrade::Spdy)
    } else {
        None
    }
}

/// Returns the values of a comma-separated header.
fn header_values(headers: &HeaderMap, name: &str) -> Vec<String> {
    let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    let names = texts.flat_map(|text| text.split(',')).map(|name| name.trim().to_owned());
    names.filter(|name| !name.is_empty()).collect()
}

/// The subprotocols that a WebSocket client offers.
pub fn websocket_protocols(headers: &HeaderMap) -> Vec<String> {
    header_values(headers, header::SEC_WEBSOCKET_PROTOCOL.as_str())
}

/// Builds the response that completes a WebSocket handshake.
pub fn to_websocket(headers: &HeaderMap, protocol: &str) -> Result<Response<NodeBody>> {
    let response = websocket::handshake(headers, protocol)
        .map_err(|error| Status::bad_request(error.to_string()))?;
    Ok(response.map(|()| full_body("")))
}

fn switching_protocols_response(to: &'static str) -> Response<NodeBody> {
    let mut response = Response::new(full_body(""));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static(to));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response
}

/// Builds the response to a SPDY upgrade, selecting the first protocol offered by the client that the
/// server supports. The returned protocol is `None` if the response is an error.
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
        return (error_response(StatusCode::BAD_REQUEST, text), None);
    }

    let offered = header_values(headers, STREAM_PROTOCOL);
    let common = offered.iter().find_map(|offer| known.iter().find(|name| *name == offer));
    let Some(protocol) = common else {
        let text = format!(
            "unable to upgrade: unable to negotiate protocol: client supports [{}], server \
             accepts [{}]",
            offered.join(" "),
            known.join(" ")
        );
        let mut response = error_response(StatusCode::FORBIDDEN, text);
        for name in known {
            response.headers_mut().append(ACCEPTED_PROTOCOLS, HeaderValue::from_static(name));
        }
        return (response, None);
    };

    let mut response = switching_protocols_response(SPDY);
    response.headers_mut().insert(STREAM_PROTOCOL, HeaderValue::from_static(protocol));
    (response, Some(protocol))
}

/// Builds a plain-text error response.
pub fn error_response(code: StatusCode, text: impl Into<String>) -> Response<NodeBody> {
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
    fn the_first_supported_client_protocol_is_selected() {
        let mut headers = HeaderMap::new();
        headers.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
        assert_eq!(requested(&headers), Some(Upgrade::Spdy));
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
