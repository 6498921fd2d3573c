//! Forwards a request to an extension API server, with the user's identity in front-proxy headers.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, StatusCode};
use hyper::upgrade::OnUpgrade;

use super::{ApiService, OPENAPI};
use crate::api::body::{self, Body, Reply};
use crate::api::context::Incoming;
use crate::api::router::percent_decode;
use crate::api::state::Api;
use crate::api::subresources::proxy::{HOP_BY_HOP, copy_upgraded_streams};
use crate::client::User;
use crate::client::http::escape;
use crate::object::status::{Result, Status};

/// Proxies a client's HTTP request to the extension API server, including watches and upgrades.
pub(crate) async fn forward(api: &Api, service: &ApiService, incoming: Incoming) -> Result<Reply> {
    let Incoming { mut parts, body, route, attributes, context, .. } = incoming;
    check_path(parts.uri.path(), &route.rest)?;

    let client = parts.extensions.remove::<OnUpgrade>();
    let protocol = parts.headers.remove(header::UPGRADE).filter(|_| client.is_some());
    let host = parts.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.or(parts.uri.authority().map(|it| it.as_str())).unwrap_or("").to_owned();

    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = parts.uri.path_and_query().cloned().map(Into::into).unwrap_or_default();
    let headers = request.headers_mut();
    *headers = parts.headers;
    remove_hop_by_hop(headers);
    if let Some(protocol) = protocol {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }

    let source = context.source.map(|ip| ip.to_string()).unwrap_or_default();
    for (name, value) in [
        ("audit-id", context.id.as_str()),
        ("x-forwarded-for", &source),
        ("x-forwarded-host", &host),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-uri", &attributes.path),
    ] {
        headers.insert(name, identity_header_value(value)?);
    }

    let mut response = send_as_user(api, service, &attributes.user, request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let server = response.extensions_mut().remove::<OnUpgrade>();
        let unasked = || Status::failure(502, "", "the backend switched protocols unrequested");
        let (client, server) = client.zip(server).ok_or_else(unasked)?;
        copy_upgraded_streams(api, client, server);
        return Ok(response.map(|_| body::full("")));
    }

    check_redirect(&response, service)?;
    remove_hop_by_hop(response.headers_mut());
    *response.version_mut() = http::Version::default();
    Ok(response)
}

/// Sends a request as `user`. Fails at once while the APIService is not available.
pub(super) async fn send_as_user(
    api: &Api,
    service: &ApiService,
    user: &User,
    mut request: Request<Body>,
) -> Result<Reply> {
    let Some(backend) = service.backend.as_ref().filter(|_| service.available) else {
        let reason = if service.reason.is_empty() { "not checked yet" } else { &service.reason };
        return Err(Status::unavailable(format!(
            "the server is currently unable to handle the request: APIService {} is not available \
             ({reason})",
            service.name()
        )));
    };

    set_identity_headers(request.headers_mut(), user)?;
    let sent = api.backends.send(backend, request).await;
    sent.map_err(|reason| Status::unavailable(format!("error trying to reach service: {reason}")))
}

/// Replaces all credentials and identity headers by those that name `user`.
pub(super) fn set_identity_headers(headers: &mut HeaderMap, user: &User) -> Result<()> {
    // CGI-style servers treat `_` and `-` in header names as the same character.
    let is_identity = |name: &&HeaderName| name.as_str().replace('_', "-").starts_with("x-remote-");
    let sent: Vec<HeaderName> = headers.keys().filter(is_identity).cloned().collect();
    for name in sent.into_iter().chain([header::AUTHORIZATION]) {
        headers.remove(name);
    }

    headers.insert("x-remote-user", identity_header_value(&user.name)?);
    if !user.uid.is_empty() {
        headers.insert("x-remote-uid", identity_header_value(&user.uid)?);
    }
    for group in &user.groups {
        headers.append("x-remote-group", identity_header_value(group)?);
    }

    for (key, values) in &user.extra {
        let name = format!("x-remote-extra-{}", escape(key).replace(':', "%3A"));
        let name = HeaderName::try_from(name).map_err(Status::internal)?;
        for value in values {
            headers.append(&name, identity_header_value(value)?);
        }
    }
    Ok(())
}

/// Builds an identity header value. Rejects surrounding whitespace: the receiver trims it, so the user "
/// admin" would become "admin".
fn identity_header_value(text: &str) -> Result<HeaderValue> {
    let value = HeaderValue::from_bytes(text.as_bytes()).ok().filter(|_| text.trim() == text);
    value.ok_or_else(|| {
        Status::bad_request(format!("{text:?} cannot be sent in a header to an aggregated API"))
    })
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed = headers.get_all(header::CONNECTION).iter().filter_map(|it| it.to_str().ok());
    let listed: Vec<String> =
        listed.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
    for name in listed.iter().map(String::as_str).chain(HOP_BY_HOP).chain(["connection"]) {
        headers.remove(name);
    }
}

/// Rejects a path that the extension API server could resolve to a different resource than the authorized
/// one. `rest` is the part after the subresource.
fn check_path(path: &str, rest: &str) -> Result<()> {
    let resource = path.strip_suffix(rest).unwrap_or(path);
    let has_dots = percent_decode(path, false).split('/').any(|it| matches!(it, "." | ".."));
    if has_dots || resource.contains("//") || resource.to_ascii_lowercase().contains("%2f") {
        let reason = "the path may not contain '.', '..' or empty segments, or an encoded '/'";
        return Err(Status::bad_request(reason));
    }
    Ok(())
}

/// Rejects redirects, which a client would follow with its credentials (CVE-2022-3172). Only a redirect
/// to the APIService's own OpenAPI document is allowed.
fn check_redirect(response: &Reply, service: &ApiService) -> Result<()> {
    let location = response.headers().get(header::LOCATION);
    let Some(location) = location.filter(|_| response.status().is_redirection()) else {
        return Ok(());
    };
    if location.as_bytes().starts_with(format!("{OPENAPI}/apis/{}?", service.version).as_bytes()) {
        return Ok(());
    }
    let reason = "the backend attempted to redirect this request, which is not permitted";
    Err(Status::failure(502, "", reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_a_header_would_change_is_refused() {
        for (name, passes) in [("zoë b", true), (" admin", false), ("a\r\nb: c", false)] {
            let user = User { name: name.to_owned(), ..User::default() };
            assert_eq!(
                set_identity_headers(&mut HeaderMap::new(), &user).is_ok(),
                passes,
                "{name:?}"
            );
        }
    }

    #[test]
    fn an_ambiguous_path_is_refused() {
        assert!(check_path("/apis/g/v/pods/%2A/proxy/a%2Fb//c", "/a%2Fb//c").is_ok());
        for path in ["/apis/g/v/a/%2e%2E/b", "/apis/g/v/a/b%2Fstatus", "/apis/g/v/a//b"] {
            assert_eq!(check_path(path, "").unwrap_err().code, 400, "{path}");
        }
    }
}
