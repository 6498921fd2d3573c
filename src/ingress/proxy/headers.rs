//! Checks a request's headers, and removes those that concern only the client's connection.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::{CONNECTION, CONTENT_TYPE, COOKIE, HOST, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Version};

use super::failure::Failure;

const INVALID_HOST: Failure =
    Failure::BadRequest("the Host header is missing, repeated or invalid");

/// Whether a header applies to one connection only (RFC 9110, 7.6.1).
pub(super) fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Splits a comma-separated header value.
pub(super) fn list_items(value: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Returns the header that an item of Connection names, unless it is one that is needed or removed anyway.
pub(super) fn connection_option(item: &[u8]) -> Option<HeaderName> {
    let ignored = ["keep-alive", "close", "upgrade", "host", "content-length"];
    let is_ignored = ignored.iter().any(|name| item.eq_ignore_ascii_case(name.as_bytes()));
    if is_ignored { None } else { HeaderName::from_bytes(item).ok() }
}

pub(super) fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_unwanted(name)).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Makes the Host header the request's only authority, and returns it.
pub(super) fn resolve_authority(
    request: &mut Parts,
    local_ip: IpAddr,
) -> Result<HeaderValue, Failure> {
    let mut hosts = request.headers.get_all(HOST).iter();
    let authority = match (request.uri.authority(), hosts.next(), hosts.next()) {
        (_, _, Some(_)) => return Err(INVALID_HOST),
        (None, Some(host), _) => return Ok(host.clone()),
        (Some(authority), ..) => HeaderValue::from_str(authority.as_str()),
        (None, None, _) if request.version != Version::HTTP_10 => return Err(INVALID_HOST),
        (None, None, _) if local_ip.is_ipv6() => HeaderValue::try_from(format!("[{local_ip}]")),
        (None, None, _) => HeaderValue::try_from(local_ip.to_string()),
    };

    let authority = authority.map_err(|_| INVALID_HOST)?;
    request.headers.insert(HOST, authority.clone());
    Ok(authority)
}

/// Returns the host of an authority in lower case, without a port or trailing dot.
pub(super) fn host_name(authority: &HeaderValue) -> Result<Cow<'_, str>, Failure> {
    let authority = authority.to_str().map_err(|_| INVALID_HOST)?;
    if is_normal_host_name(authority) {
        return Ok(authority.into());
    }

    let is_name_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let end = match authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) if address.parse::<std::net::Ipv6Addr>().is_ok() => address.len() + 2,
        _ => authority.bytes().position(|byte| !is_name_byte(byte)).unwrap_or(authority.len()),
    };
    let (host, rest) = authority.split_at(end);
    let host = host.strip_suffix('.').unwrap_or(host);

    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    if host.is_empty()
        || host.ends_with('.')
        || !(rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port))
    {
        return Err(INVALID_HOST);
    }

    let has_upper_case = host.bytes().any(|byte| byte.is_ascii_uppercase());
    Ok(if has_upper_case { host.to_ascii_lowercase().into() } else { host.into() })
}

/// Whether [`host_name`] drops a trailing dot.
pub(super) fn has_trailing_dot(authority: &HeaderValue) -> bool {
    let name = authority.as_bytes().split(|byte| *byte == b':').next();
    name.is_some_and(|name| name.ends_with(b"."))
}

/// Whether an authority is a name in lower case without a port or trailing dot, as most are.
fn is_normal_host_name(authority: &str) -> bool {
    let is_normal = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    authority.bytes().all(is_normal) && authority.bytes().last().is_some_and(|last| last != b'.')
}

/// Refuses every transfer coding but a single `chunked` without Content-Length.
pub(super) fn check_transfer_coding(
    headers: &HeaderMap,
    is_ambiguous: bool,
) -> Result<(), Failure> {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => Ok(()),
        (Some(coding), None)
            if coding.as_bytes().eq_ignore_ascii_case(b"chunked") && !is_ambiguous =>
        {
            Ok(())
        }
        _ => Err(Failure::BadRequest("the length of the request body is ambiguous")),
    }
}

/// Removes the hop-by-hop headers. Returns the protocol to which the client asks to switch.
pub(super) fn remove_hop_by_hop(request: &mut Parts) -> Option<HeaderValue> {
    let headers = &mut request.headers;
    if !headers.keys().any(|name| is_for_proxy(name) || name == COOKIE) {
        return None;
    }

    let mut options = Vec::new();
    let mut asks_for_upgrade = false;
    for item in headers.get_all(CONNECTION).iter().flat_map(|value| list_items(value.as_bytes())) {
        asks_for_upgrade |= item.eq_ignore_ascii_case(b"upgrade");
        options.extend(connection_option(item));
    }

    let upgrade = (asks_for_upgrade && request.version == Version::HTTP_11)
        .then(|| headers.get(UPGRADE).cloned())
        .flatten()
        .filter(|protocols| !list_items(protocols.as_bytes()).any(is_http_protocol));

    remove_where(headers, |name| is_for_proxy(name) || options.contains(name));
    if request.version == Version::HTTP_2 {
        join_cookies(headers);
    }
    upgrade
}

/// After a switch to HTTP/2, the client could send the backend requests that no route admitted.
fn is_http_protocol(item: &[u8]) -> bool {
    [&b"h2"[..], b"http"].iter().any(|name| starts_with_ignoring_case(item, name))
}

/// hyper answers Expect. CGI programs take Proxy for their HTTP_PROXY variable (CVE-2016-5385).
fn is_for_proxy(name: &HeaderName) -> bool {
    is_hop_by_hop(name) || matches!(name.as_str(), "expect" | "proxy")
}

fn starts_with_ignoring_case(text: &[u8], prefix: &[u8]) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// HTTP/2 clients send each cookie as a header of its own, but HTTP/1.1 allows only one.
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::try_from(cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

pub(super) fn is_grpc(request: &Parts) -> bool {
    let suffix = || request.headers.get(CONTENT_TYPE)?.as_bytes().strip_prefix(b"application/grpc");
    request.version == Version::HTTP_2 && matches!(suffix(), Some([] | [b'+' | b';', ..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_lose_case_port_and_trailing_dot() {
        let name = |text| host_name(&HeaderValue::from_static(text)).map(Cow::into_owned).ok();
        for (authority, host) in
            [("Shop.Example.com.:8080", "shop.example.com"), ("a_b:", "a_b"), ("[::1]:80", "[::1]")]
        {
            assert_eq!(name(authority).as_deref(), Some(host));
        }
        for invalid in
            ["", ".", "a..", ":80", "a b", "a/b", "user@a", "a:80:80", "a:http", "[a]", "a,b"]
        {
            assert_eq!(name(invalid), None, "{invalid}");
        }
    }
}
