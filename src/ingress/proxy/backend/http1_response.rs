//! Parses the head of a backend's HTTP/1 response.

use std::mem::MaybeUninit;

use bytes::{Buf, Bytes};
use http::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, DATE, SERVER, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};

use super::BackendRequest;
use crate::ingress::proxy::failure::Failure;
use crate::ingress::proxy::framing::{BodyFraming, ChunkDecoder, parse_length};
use crate::ingress::proxy::headers::{connection_option, is_hop_by_hop, list_items};

const HEAD_BYTES_MAX: usize = 64 * 1024;
const HEADERS_MAX: usize = 256;

pub(super) struct ResponseHead {
    pub status: StatusCode,
    pub framing: BodyFraming,
    pub is_keep_alive: bool,
}

/// What the hop-by-hop headers and Content-Length say.
#[derive(Default)]
struct ConnectionHeaders {
    length: Option<u64>,
    is_chunked: bool,
    closes: bool,
}

/// Consumes interim responses and the final head from `input`; `None` if that is incomplete. The response's
/// end-to-end headers replace the request's, which saves allocating a map.
pub(super) fn parse_head(
    input: &mut Bytes,
    request: &mut BackendRequest<'_>,
) -> Result<Option<ResponseHead>, Failure> {
    loop {
        let mut fields = [const { MaybeUninit::uninit() }; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut []);
        let parsed = httparse::ParserConfig::default()
            .allow_spaces_after_header_name_in_responses(true)
            .parse_response_with_uninit_headers(&mut response, input, &mut fields);
        let length = match parsed {
            Ok(httparse::Status::Complete(length)) => length,
            Ok(httparse::Status::Partial) if input.len() < HEAD_BYTES_MAX => return Ok(None),
            _ => return Err(Failure::InvalidResponse),
        };

        let status = response.code.and_then(|code| StatusCode::from_u16(code).ok());
        let status = status.ok_or(Failure::InvalidResponse)?;
        let is_switch = status == StatusCode::SWITCHING_PROTOCOLS;
        if status.is_informational() && !is_switch {
            input.advance(length);
            continue;
        }
        if is_switch && request.upgrade.is_none() {
            return Err(Failure::InvalidResponse);
        }

        let headers = &mut request.head.headers;
        let found = copy_headers(input, response.headers, is_switch, headers)
            .ok_or(Failure::InvalidResponse)?;

        let has_no_body =
            request.head.method == Method::HEAD || matches!(status.as_u16(), 101 | 204 | 304);
        let framing = match (found.length, found.is_chunked) {
            _ if has_no_body => BodyFraming::Length(0),
            (Some(_), true) => return Err(Failure::InvalidResponse),
            (Some(length), false) => BodyFraming::Length(length),
            (None, true) => BodyFraming::Chunked(ChunkDecoder::default()),
            (None, false) => BodyFraming::UntilClose,
        };

        let is_keep_alive = response.version == Some(1)
            && !found.closes
            && !matches!(framing, BodyFraming::UntilClose);

        input.advance(length);
        return Ok(Some(ResponseHead { status, framing, is_keep_alive }));
    }
}

/// Recognizes the usual spelling of the names that most responses have, which is faster than parsing them.
fn header_name(name: &str) -> Option<HeaderName> {
    match name {
        "Connection" => Some(CONNECTION),
        "Content-Length" => Some(CONTENT_LENGTH),
        "Content-Type" => Some(CONTENT_TYPE),
        "Date" => Some(DATE),
        "Server" => Some(SERVER),
        _ => HeaderName::from_bytes(name.as_bytes()).ok(),
    }
}

/// Replaces `headers` with the end-to-end `fields`, whose values stay in `input`. `None` if one is invalid.
fn copy_headers(
    input: &Bytes,
    fields: &[httparse::Header<'_>],
    is_switch: bool,
    headers: &mut HeaderMap,
) -> Option<ConnectionHeaders> {
    let mut found = ConnectionHeaders::default();
    let mut options = Vec::new();
    headers.clear();
    for field in fields {
        let name = header_name(field.name)?;
        if name == CONTENT_LENGTH {
            let length = parse_length(field.value)?;
            match found.length.replace(length) {
                Some(earlier) if earlier == length => continue,
                Some(_) => return None,
                None => {}
            }
        } else if name == TRANSFER_ENCODING {
            if found.is_chunked || !field.value.eq_ignore_ascii_case(b"chunked") {
                return None;
            }
            found.is_chunked = true;
        } else if name == CONNECTION {
            for item in list_items(field.value) {
                found.closes |= item.eq_ignore_ascii_case(b"close");
                options.extend(connection_option(item));
            }
        }

        if !is_hop_by_hop(&name) || (is_switch && name == UPGRADE) {
            headers
                .append(name, HeaderValue::from_maybe_shared(input.slice_ref(field.value)).ok()?);
        }
    }

    for name in options {
        headers.remove(name);
    }
    if is_switch {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
    Some(found)
}
