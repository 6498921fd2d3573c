//! Recognizes a backend's redirect that brings the client back to the same request.
//!
//! Only a response that cannot lead anywhere else counts. A redirect that sets a cookie or names a time to
//! retry may end at the next request, and a redirect after a POST is followed with a GET.

use http::header::{LOCATION, RETRY_AFTER, SET_COOKIE};
use http::{HeaderMap, Method, StatusCode};

/// A request as the client sent it, before filters have changed it.
pub(super) struct Asked<'a> {
    pub method: &'a Method,
    pub is_https: bool,
    /// The host, with the port if the client has named one.
    pub authority: &'a str,
    /// The path and the query.
    pub target: &'a str,
    /// Whether the ingress redirects this host's HTTP requests to HTTPS.
    pub insists_on_https: bool,
}

/// Whether a client that follows this response sends the same request again.
pub(super) fn leads_back(asked: &Asked<'_>, status: StatusCode, headers: &HeaderMap) -> bool {
    let is_followed = matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308);
    let may_end = headers.contains_key(SET_COOKIE) || headers.contains_key(RETRY_AFTER);
    if !is_followed || may_end || !matches!(*asked.method, Method::GET | Method::HEAD) {
        return false;
    }

    let Some(location) = headers.get(LOCATION).and_then(|value| value.to_str().ok()) else {
        return false;
    };
    if location.starts_with('/') {
        return location == asked.target && !location.starts_with("//");
    }

    let Some((scheme, rest)) = location.split_once("://") else { return false };
    let (authority, target) = rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash));
    let is_https = scheme.eq_ignore_ascii_case("https");
    let is_http = scheme.eq_ignore_ascii_case("http");

    // The ingress sends a client that is redirected to HTTP straight back to HTTPS.
    let keeps_scheme = match asked.is_https {
        true => is_https || (is_http && asked.insists_on_https),
        false => is_http,
    };
    let default_port = if is_https { ":443" } else { ":80" };
    let authority = authority.strip_suffix(default_port).unwrap_or(authority);
    keeps_scheme && target == asked.target && authority.eq_ignore_ascii_case(asked.authority)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_loop(method: Method, url: &str, headers: &[(&'static str, &str)]) -> bool {
        let (scheme, rest) = url.split_once("://").unwrap();
        let (authority, target) = rest.split_at(rest.find('/').unwrap());
        let is_https = scheme == "https";
        let insists_on_https = authority == "strict";
        let asked = Asked { method: &method, is_https, authority, target, insists_on_https };

        let headers =
            headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        leads_back(&asked, StatusCode::FOUND, &headers.collect())
    }

    #[test]
    fn only_the_same_url_is_a_loop() {
        for (url, location, expected) in [
            ("http://shop/", "http://shop/", true),
            ("https://shop/", "https://SHOP:443", true),
            ("https://shop/a?b", "/a?b", true),
            ("https://strict/a", "http://strict/a", true),
            ("https://shop/a", "http://shop/a", false),
            ("http://shop/", "https://shop/", false),
            ("http://shop/a", "/a/", false),
            ("http://shop/a?b", "/a", false),
            ("http://shop/", "http://www.shop/", false),
            ("http://shop:8080/", "http://shop/", false),
            ("http://shop//other", "//other", false),
        ] {
            assert_eq!(
                is_loop(Method::GET, url, &[("location", location)]),
                expected,
                "{url} {location}"
            );
        }
    }

    #[test]
    fn a_form_or_a_cookie_check_is_no_loop() {
        assert!(!is_loop(Method::POST, "http://shop/", &[("location", "/")]));
        assert!(!is_loop(Method::GET, "http://shop/", &[("location", "/"), ("set-cookie", "a=b")]));
    }
}
