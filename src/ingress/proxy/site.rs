//! What the responses of a stack's sites get: compression of text, and on request the ID of their route.

use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE,
    ETAG, RANGE, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, request, response};

use super::framing::parse_length;
use super::gzip::Gzip;
use super::headers::list_items;
use crate::object::ingress::SITE_CHECK_HEADER;

/// A shorter body fits into one packet anyway.
const COMPRESSED_BYTES_MIN: u64 = 1024;
/// The types that are text or shrink as much, besides `text/*` and those that end in `+json` or `+xml`.
const COMPRESSED_TYPES: [&str; 9] = [
    "application/javascript",
    "application/json",
    "application/wasm",
    "application/x-javascript",
    "application/x-ndjson",
    "application/xml",
    "application/yaml",
    "font/otf",
    "font/ttf",
];
/// The headers that describe the exact bytes of a body.
const OF_EXACT_BYTES: [&str; 6] =
    ["content-digest", "content-encoding", "content-md5", "content-range", "digest", "repr-digest"];

/// What a request to a stack's site asks for. The request's headers are gone when its response arrives.
#[derive(Clone, Copy)]
pub(super) struct SiteRequest {
    /// The ID of the route, if the client has asked for it.
    asked_id: Option<u32>,
    takes_gzip: bool,
}

impl SiteRequest {
    pub(super) fn new(site_id: u32, request: &request::Parts) -> Self {
        let headers = &request.headers;
        let takes_gzip = request.method != Method::HEAD
            && !headers.contains_key(RANGE)
            && !has_item(headers, CACHE_CONTROL, "no-transform")
            && items(headers, ACCEPT_ENCODING).any(is_gzip);

        Self { asked_id: headers.contains_key(SITE_CHECK_HEADER).then_some(site_id), takes_gzip }
    }

    /// Completes the head of the response, and returns the compressor if its body needs one.
    pub(super) fn prepare_response(
        self,
        head: &mut response::Parts,
        is_of_backend: bool,
    ) -> Option<Box<Gzip>> {
        let headers = &mut head.headers;
        if let Some(id) = self.asked_id {
            headers.insert(SITE_CHECK_HEADER, id.into());
        }
        if !is_of_backend || !may_compress(head.status, headers) {
            return None;
        }

        // A cache must also know that the plain form has an alternative.
        if !has_item(headers, VARY, "accept-encoding") && !has_item(headers, VARY, "*") {
            headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        if !self.takes_gzip {
            return None;
        }

        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.remove(CONTENT_LENGTH);
        headers.remove(ACCEPT_RANGES);
        weaken_entity_tag(headers);
        Some(Box::default())
    }
}

fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    headers.get_all(name).into_iter().flat_map(|value| list_items(value.as_bytes()))
}

fn has_item(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    items(headers, name).any(|item| item.eq_ignore_ascii_case(wanted.as_bytes()))
}

/// Whether an item of Accept-Encoding names gzip with a weight above zero.
fn is_gzip(item: &[u8]) -> bool {
    let item = str::from_utf8(item).unwrap_or_default();
    let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
    let weight = weight.split_once('=').and_then(|(_, number)| number.trim().parse::<f32>().ok());

    coding.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
}

fn may_compress(status: StatusCode, headers: &HeaderMap) -> bool {
    let length = headers.get(CONTENT_LENGTH).and_then(|value| parse_length(value.as_bytes()));
    let has_whole_body = !matches!(status.as_u16(), ..200 | 204..=206 | 304);

    has_whole_body
        && length.is_none_or(|length| length >= COMPRESSED_BYTES_MIN)
        && headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).is_some_and(is_text)
        && !OF_EXACT_BYTES.iter().any(|name| headers.contains_key(*name))
        && !has_item(headers, CACHE_CONTROL, "no-transform")
}

fn is_text(content_type: &str) -> bool {
    let name = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();

    // A proxy or a client further on might hold compressed events back.
    (name.starts_with("text/") && name != "text/event-stream")
        || name.ends_with("+json")
        || name.ends_with("+xml")
        || COMPRESSED_TYPES.contains(&name.as_str())
}

/// A strong tag promises the same bytes. The weak one still matches in If-None-Match.
fn weaken_entity_tag(headers: &mut HeaderMap) {
    if let Some(tag) = headers.get_mut(ETAG)
        && !tag.as_bytes().starts_with(b"W/")
        && let Ok(weak) = HeaderValue::try_from([b"W/", tag.as_bytes()].concat())
    {
        *tag = weak;
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};

    use super::*;

    const GZIP: &str = "accept-encoding: br, GZIP;q=0.5";
    const PAGE: &str = "content-type: text/html; charset=utf-8";

    fn header_map(lines: &[&str]) -> HeaderMap {
        let pairs = lines.iter().map(|line| line.split_once(": ").unwrap());
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn respond(asked: &[&str], status: u16, given: &[&str]) -> (HeaderMap, Option<Box<Gzip>>) {
        let (mut request, ()) = Request::new(()).into_parts();
        request.headers = header_map(asked);
        let (mut head, ()) = Response::builder().status(status).body(()).unwrap().into_parts();
        head.headers = header_map(given);

        let gzip = SiteRequest::new(7, &request).prepare_response(&mut head, true);
        (head.headers, gzip)
    }

    #[test]
    fn a_compressed_page_has_the_headers_of_its_new_bytes() {
        let given = [PAGE, "content-length: 5000", "etag: \"a\"", "accept-ranges: bytes"];
        let (headers, gzip) = respond(&[GZIP], 200, &given);

        let expected = [PAGE, "content-encoding: gzip", "etag: W/\"a\"", "vary: Accept-Encoding"];
        assert!(gzip.is_some());
        assert_eq!(headers, header_map(&expected));
    }

    #[test]
    fn a_client_that_takes_no_gzip_gets_only_vary() {
        for asked in [&[][..], &["accept-encoding: gzip;q=0"], &[GZIP, "range: bytes=5-"]] {
            let (headers, gzip) = respond(asked, 200, &[PAGE]);
            assert!(gzip.is_none(), "{asked:?}");
            assert_eq!(headers, header_map(&[PAGE, "vary: Accept-Encoding"]));
        }
    }

    #[test]
    fn other_responses_are_left_alone() {
        for (status, given) in [
            (200, &["content-type: text/event-stream"][..]),
            (200, &["content-type: image/png"]),
            (200, &[]),
            (200, &[PAGE, "content-length: 100"]),
            (200, &[PAGE, "content-encoding: br"]),
            (200, &[PAGE, "cache-control: private, no-transform"]),
            (206, &[PAGE]),
            (304, &[PAGE]),
        ] {
            let (headers, gzip) = respond(&[GZIP], status, given);
            assert!(gzip.is_none() && headers == header_map(given), "{status} {given:?}");
        }
    }

    #[test]
    fn a_check_gets_the_id_of_the_route() {
        assert_eq!(respond(&["clusterd-site: 1"], 404, &[]).0[SITE_CHECK_HEADER], "7");
    }
}
