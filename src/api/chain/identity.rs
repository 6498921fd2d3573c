//! The step that turns a connection's certificate or a request's token into a user.
//!
//! An invalid credential is a 401. A request without one is `system:anonymous`, whom the default
//! roles allow only health and version.

use http::{HeaderMap, HeaderValue, header};

use super::Peer;
use crate::api::authn::Credentials;
pub use crate::api::authn::add_group;
use crate::api::state::Api;
use crate::client::User;
use crate::object::status::{Result, Status};

/// The user of a request without credentials.
pub const ANONYMOUS: &str = "system:anonymous";
/// Its group.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The group of everybody else.
pub const AUTHENTICATED: &str = "system:authenticated";

/// What a WebSocket's subprotocol begins with when it carries a token.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";
/// Paths (and what lies below them) that are served while the master is starting.
const OPEN_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/version"];

/// Who sends this request?
pub async fn identify(api: &Api, peer: &Peer, headers: &HeaderMap, _path: &str) -> Result<User> {
    let credentials =
        Credentials { certificates: peer.certificates.clone(), bearer: bearer(headers) };
    let shown = credentials.bearer.is_some() || !credentials.certificates.is_empty();
    if shown {
        let seen = api.data.cached().revision();
        let mut found = api.authenticator.authenticate(&credentials).await;
        // What a token is bound to may have been made a moment ago, through another master.
        if !matches!(found, Ok(Some(_)))
            && credentials.bearer.is_some()
            && api.data.has_moved_on(seen).await
        {
            found = api.authenticator.authenticate(&credentials).await;
        }
        let mut user = found?.ok_or_else(Status::unauthorized)?;
        add_group(&mut user, AUTHENTICATED);
        return Ok(user);
    }
    Ok(User {
        name: ANONYMOUS.to_owned(),
        groups: vec![UNAUTHENTICATED.to_owned()],
        ..User::default()
    })
}

/// Whether anybody may ask for the path, also of a master that is not ready.
pub fn is_open(path: &str) -> bool {
    OPEN_PATHS.iter().any(|open| {
        path.strip_prefix(open).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// The bearer token of the header, or of a WebSocket's subprotocol (browsers can set no header).
fn bearer(headers: &HeaderMap) -> Option<String> {
    if let Some(value) = headers.get(header::AUTHORIZATION) {
        let (scheme, token) = value.to_str().ok()?.trim().split_once(' ')?;
        let token = token.trim();
        return (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
            .then(|| token.to_owned());
    }
    let encoded = protocols(headers).find_map(|name| name.strip_prefix(TOKEN_PROTOCOL))?;
    use base64::Engine;
    let engine = base64::engine::general_purpose::URL_SAFE_NO_PAD;
    String::from_utf8(engine.decode(encoded.trim_end_matches('=')).ok()?).ok()
}

/// The subprotocols that a WebSocket's client offers.
fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    values.filter_map(|value| value.to_str().ok()).flat_map(|text| text.split(',')).map(str::trim)
}

/// Takes out of the headers what tells of the user beside `Authorization`, once it is read: a node or
/// pod that the request is handed on to must not be able to ask in that name.
pub fn forget(headers: &mut HeaderMap) {
    let names = headers.keys().filter(|name| name.as_str().starts_with("impersonate-"));
    let names: Vec<_> = names.cloned().collect();
    for name in names {
        headers.remove(name);
    }
    let others = protocols(headers).filter(|name| !name.starts_with(TOKEN_PROTOCOL));
    let others = others.collect::<Vec<_>>().join(", ");
    headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
    if let Ok(others) = HeaderValue::from_str(&others)
        && !others.is_empty()
    {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_come_from_the_header_or_a_subprotocol() {
        let with = |name: header::HeaderName, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            bearer(&headers)
        };
        assert_eq!(with(header::AUTHORIZATION, "Bearer abc").as_deref(), Some("abc"));
        assert_eq!(with(header::AUTHORIZATION, "bearer  abc").as_deref(), Some("abc"));
        assert_eq!(with(header::AUTHORIZATION, "Basic abc"), None);
        let text = "v4.channel.k8s.io, base64url.bearer.authorization.k8s.io.YWJj";
        assert_eq!(with(header::SEC_WEBSOCKET_PROTOCOL, text).as_deref(), Some("abc"));
    }

    #[test]
    fn who_asks_is_not_handed_on() {
        let token = "base64url.bearer.authorization.k8s.io.YWJj";
        let offer = format!("v5.channel.k8s.io, {token},v4.channel.k8s.io");
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-user", "a".parse().unwrap());
        headers.insert("impersonate-extra-b", "c".parse().unwrap());
        headers.append(header::SEC_WEBSOCKET_PROTOCOL, offer.parse().unwrap());
        headers.append(header::SEC_WEBSOCKET_PROTOCOL, token.parse().unwrap());
        forget(&mut headers);
        assert_eq!(headers.len(), 1, "{headers:?}");
        let left = "v5.channel.k8s.io, v4.channel.k8s.io";
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], left);
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, token.parse().unwrap());
        forget(&mut headers);
        assert!(headers.is_empty(), "{headers:?}");
    }

    #[test]
    fn only_health_and_version_are_open() {
        for (path, open) in
            [("/healthz", true), ("/readyz/etcd", true), ("/versions", false), ("/api", false)]
        {
            assert_eq!(is_open(path), open, "{path}");
        }
    }
}
