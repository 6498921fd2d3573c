//! Serves the files of the dashboard, with its Content Security Policy.

use std::io::Read;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::{HeaderMap, Method, Response, StatusCode, header, response};

use crate::interfaces::node::{NodeBody, full_body};
use crate::interfaces::service::stream_body;
use crate::object::status::{Result, Status};
use crate::stdx::crypto::aead;
use crate::stdx::encoding::gzip;
use crate::stdx::ids;

const INDEX: &str = include_str!("../../../embedded/dashboard/static/index.html");
const ICON: &str = include_str!("../../../embedded/dashboard/static/favicon.svg");
/// One directive per line. The nonce permits the style elements of the editor and the terminal.
const POLICY: &str = include_str!("../../../embedded/dashboard/static/content-security-policy.txt");
const SCRIPT: &[u8] = include_bytes!("../../../embedded/dashboard/dist/app.js.gz");
const STYLES: &[u8] = include_bytes!("../../../embedded/dashboard/dist/app.css.gz");
const LICENSES: &[u8] = include_bytes!("../../../embedded/dashboard/dist/licenses.txt.gz");
/// A gzip file ends with the checksum and the length of its contents.
const GZIP_TRAILER_BYTES: usize = 8;
const CHUNK_BYTES: u64 = 16 * 1024;

/// Responds with the file at `path`, which is relative to `/ui`. Every other path gets the application,
/// which selects the page itself.
pub(super) fn serve(
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> Result<Response<NodeBody>> {
    if method != Method::GET && method != Method::HEAD {
        let message = format!("the dashboard's files do not support the method {method}");
        return Err(Status::failure(405, "MethodNotAllowed", message));
    }

    let nonce = ids::hex(&aead::random::<16>());
    let policy = POLICY.lines().collect::<Vec<_>>().join("; ").replace("{nonce}", &nonce);
    let head = |media_type: &str| {
        Response::builder()
            .header(header::CONTENT_TYPE, format!("{media_type}; charset=utf-8"))
            .header(header::CONTENT_SECURITY_POLICY, policy.as_str())
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header(header::REFERRER_POLICY, "no-referrer")
            .header("cross-origin-opener-policy", "same-origin")
            .header("cross-origin-resource-policy", "same-origin")
    };

    let (head, body) = match path {
        "/app.js" => negotiate(head("text/javascript"), SCRIPT, headers),
        "/app.css" => negotiate(head("text/css"), STYLES, headers),
        "/licenses.txt" => negotiate(head("text/plain"), LICENSES, headers),
        "/favicon.svg" => (head("image/svg+xml"), full_body(ICON)),
        _ => (head("text/html"), full_body(INDEX.replace("{nonce}", &nonce))),
    };
    head.body(if method == Method::HEAD { full_body("") } else { body }).map_err(Status::internal)
}

/// Returns a compressed file as it is, decompressed, or not at all if the client has it.
fn negotiate(
    head: response::Builder,
    compressed: &'static [u8],
    headers: &HeaderMap,
) -> (response::Builder, NodeBody) {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
    let etag = format!("W/\"{}\"", ids::hex(&compressed[compressed.len() - GZIP_TRAILER_BYTES..]));
    let head = head.header(header::ETAG, etag.as_str()).header(header::VARY, "accept-encoding");
    if text("if-none-match").contains(&etag) {
        return (head.status(StatusCode::NOT_MODIFIED), full_body(""));
    }
    if gzip::is_accepted(text("accept-encoding")) {
        return (head.header(header::CONTENT_ENCODING, "gzip"), full_body(compressed));
    }
    (head, decompress(compressed))
}

/// Decompresses a file in small parts as the client reads them, which bounds memory and CPU time.
fn decompress(compressed: &'static [u8]) -> NodeBody {
    let mut decoder = GzDecoder::new(compressed);
    let chunks = std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        let read = decoder.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk);
        read.map(|length| (length > 0).then(|| Bytes::from(chunk))).transpose()
    });
    stream_body(futures::stream::iter(chunks))
}
