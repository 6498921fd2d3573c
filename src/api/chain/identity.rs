//! Authenticates a request by its client certificate, bearer token or dashboard session.
//!
//! An invalid credential is a 401. A request without credentials runs as `system:anonymous`, which the
//! default roles allow to read only health and version. `--authentication-config` can make it a 401 too.

use http::{HeaderMap, HeaderValue, header};

use super::Peer;
pub(crate) use crate::api::authn::add_group;
use crate::api::authn::{self, Credentials};
use crate::api::authz::node::NODES;
use crate::api::state::Api;
use crate::client::User;
use crate::interfaces::session::{Credential, PUBLISHED_HEADER, SESSION_TOKEN_PREFIX, Session};
use crate::object::status::{Result, Status};
use crate::stdx::budget::GRANTEES_NAMESPACE;
use crate::stdx::net::websocket::offered_protocols;

/// The user of a request without credentials.
pub const ANONYMOUS: &str = authn::ANONYMOUS;
/// The group of anonymous requests.
pub const UNAUTHENTICATED: &str = authn::UNAUTHENTICATED;
/// The group of all authenticated users.
pub const AUTHENTICATED: &str = authn::AUTHENTICATED;

/// The prefix of a WebSocket subprotocol that carries a bearer token.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";
/// Paths that are served, with their subpaths, while the master is starting.
const OPEN_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/version"];

/// Returns the user who sent the request.
pub async fn identify(api: &Api, peer: &Peer, headers: &HeaderMap, path: &str) -> Result<User> {
    let credentials = Credentials {
        certificates: peer.certificates.clone(),
        bearer: extract_bearer_token(headers),
    };
    let has_credentials = credentials.bearer.is_some() || !credentials.certificates.is_empty();
    if has_credentials {
        return authenticate(api, &credentials).await;
    }
    if api.anonymous_access.get().is_some_and(|access| !access.allows(path)) {
        return Err(Status::unauthorized());
    }

    Ok(User {
        name: ANONYMOUS.to_owned(),
        groups: vec![UNAUTHENTICATED.to_owned()],
        ..User::default()
    })
}

/// Returns whether the connection has the valid certificate of a node.
pub(super) async fn is_node(api: &Api, peer: &Peer) -> bool {
    if peer.certificates.is_empty() {
        return false;
    }
    let credentials = Credentials { certificates: peer.certificates.clone(), bearer: None };
    let user = api.authenticator.authenticate(&credentials).await;
    user.ok().flatten().is_some_and(|user| user.groups.iter().any(|group| group == NODES))
}

/// Resolves a dashboard session's token. Returns the user who created the session, and the user that it acts
/// as, who differs after impersonation.
pub(super) async fn identify_session(
    api: &Api,
    headers: &HeaderMap,
) -> Result<Option<(User, User)>> {
    let Some((token, sessions)) = session_token(headers).zip(api.sessions()) else {
        return Ok(None);
    };
    let Session { user, credential } =
        sessions.find(&token).await?.ok_or_else(Status::unauthorized)?;

    // A session ends with the certificate or token that created it.
    let certificates = credential.certificates.into_iter().map(Into::into).collect();
    let credentials = Credentials { certificates, bearer: credential.bearer };
    Ok(Some((Box::pin(authenticate(api, &credentials)).await?, user)))
}

/// Returns the request's bearer token, if it has the form of a dashboard session's.
pub(super) fn session_token(headers: &HeaderMap) -> Option<String> {
    extract_bearer_token(headers).filter(|token| token.starts_with(SESSION_TOKEN_PREFIX))
}

/// Returns whether a user is the service account of a grant.
pub(super) fn is_grantee(user: &str) -> bool {
    let account = user.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
    account.is_some_and(|(namespace, _)| namespace == GRANTEES_NAMESPACE)
}

/// Checks a request without a session. Through the published dashboard's name, such a request may only load
/// the login page, check health, or sign in a person. The tokens that pods hold are of no use there.
pub(super) fn check_without_session(headers: &HeaderMap, path: &str, user: &str) -> Result<()> {
    if !headers.contains_key(PUBLISHED_HEADER) {
        return Ok(());
    }

    let is_dashboard = path == "/ui" || path.starts_with("/ui/");
    if user == ANONYMOUS && (is_dashboard || is_open(path)) {
        return Ok(());
    }
    if !is_dashboard {
        let message = "this host name accepts only the dashboard's sessions: sign in at /ui/, or \
                       use the API's own port";
        return Err(Status::failure(401, "Unauthorized", message));
    }

    // Only the users of an OIDC provider have a token and a name without this prefix.
    if is_grantee(user) || !user.starts_with("system:") {
        return Ok(());
    }
    let message = "under this host name, only the token of a grant or an OpenID Connect ID token \
                   can sign in: open a link from `clusterd ctl dashboard` instead";
    Err(Status::failure(403, "Forbidden", message))
}

async fn authenticate(api: &Api, credentials: &Credentials) -> Result<User> {
    let revision = api.data.cached().revision();
    let mut found = api.authenticator.authenticate(credentials).await;

    // The token's bound object may have just been created through another master.
    if !matches!(found, Ok(Some(_)))
        && credentials.bearer.is_some()
        && api.data.catch_up_past(revision).await
    {
        found = api.authenticator.authenticate(credentials).await;
    }

    let mut user = found?.ok_or_else(Status::unauthorized)?;
    add_group(&mut user, AUTHENTICATED);
    Ok(user)
}

/// Returns the certificates and the token that came with a request.
pub(super) fn presented_credential(peer: &Peer, headers: &HeaderMap) -> Credential {
    let certificates = peer.certificates.iter().map(|certificate| certificate.to_vec()).collect();
    Credential { certificates, bearer: extract_bearer_token(headers) }
}

/// Returns whether the path is a health or version path, which is served during startup too.
pub fn is_open(path: &str) -> bool {
    OPEN_PATHS.iter().any(|open| {
        path.strip_prefix(open).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Returns the bearer token from `Authorization` or from a WebSocket subprotocol, which browsers use
/// because they cannot set headers.
fn extract_bearer_token(headers: &HeaderMap) -> Option<String> {
    if let Some(value) = headers.get(header::AUTHORIZATION) {
        let (scheme, token) = value.to_str().ok()?.trim().split_once(' ')?;
        let token = token.trim();
        return (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
            .then(|| token.to_owned());
    }
    let encoded = offered_protocols(headers).find_map(|name| name.strip_prefix(TOKEN_PROTOCOL))?;
    use base64::Engine;
    let engine = base64::engine::general_purpose::URL_SAFE_NO_PAD;
    String::from_utf8(engine.decode(encoded.trim_end_matches('=')).ok()?).ok()
}

/// Removes the impersonation headers and the token subprotocol, so that a node or pod that the request is
/// proxied to cannot reuse them. The proxies remove `Authorization` themselves.
pub fn strip_credentials(headers: &mut HeaderMap) {
    let names = headers.keys().filter(|name| name.as_str().starts_with("impersonate-"));
    let names: Vec<_> = names.cloned().collect();
    for name in names {
        headers.remove(name);
    }

    let others = offered_protocols(headers).filter(|name| !name.starts_with(TOKEN_PROTOCOL));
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
            extract_bearer_token(&headers)
        };
        assert_eq!(with(header::AUTHORIZATION, "Bearer abc").as_deref(), Some("abc"));
        assert_eq!(with(header::AUTHORIZATION, "bearer  abc").as_deref(), Some("abc"));
        assert_eq!(with(header::AUTHORIZATION, "Basic abc"), None);
        let text = "v4.channel.k8s.io, base64url.bearer.authorization.k8s.io.YWJj";
        assert_eq!(with(header::SEC_WEBSOCKET_PROTOCOL, text).as_deref(), Some("abc"));
    }

    #[test]
    fn credentials_are_stripped_before_proxying() {
        let token = "base64url.bearer.authorization.k8s.io.YWJj";
        let offer = format!("v5.channel.k8s.io, {token},v4.channel.k8s.io");
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-user", "a".parse().unwrap());
        headers.insert("impersonate-extra-b", "c".parse().unwrap());
        headers.append(header::SEC_WEBSOCKET_PROTOCOL, offer.parse().unwrap());
        headers.append(header::SEC_WEBSOCKET_PROTOCOL, token.parse().unwrap());
        strip_credentials(&mut headers);
        assert_eq!(headers.len(), 1, "{headers:?}");
        let left = "v5.channel.k8s.io, v4.channel.k8s.io";
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], left);
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, token.parse().unwrap());
        strip_credentials(&mut headers);
        assert!(headers.is_empty(), "{headers:?}");
    }

    #[test]
    fn the_published_name_lets_only_people_exchange_a_token() {
        let mut headers = HeaderMap::new();
        let account = "system:serviceaccount:default:operator";
        assert!(check_without_session(&headers, "/api/v1/secrets", account).is_ok());

        headers.insert(PUBLISHED_HEADER, HeaderValue::from_static("true"));
        let grantee = format!("system:serviceaccount:{GRANTEES_NAMESPACE}:robin");
        for (user, path, expected) in [
            (ANONYMOUS, "/ui/app.js", None),
            (ANONYMOUS, "/readyz", None),
            (ANONYMOUS, "/api/v1/namespaces/a/pods/b/proxy/", Some(401)),
            (grantee.as_str(), "/ui/auth/session", None),
            (grantee.as_str(), "/api/v1/secrets", Some(401)),
            ("ada@example.com", "/ui/auth/session", None),
            ("ada@example.com", "/uid", Some(401)),
            (account, "/ui/auth/session", Some(403)),
            (account, "/api/v1/secrets", Some(401)),
            ("system:bootstrap:abcdef", "/ui/auth/links", Some(403)),
        ] {
            let refusal = check_without_session(&headers, path, user).err();
            assert_eq!(refusal.map(|status| status.code), expected, "{user} {path}");
        }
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
