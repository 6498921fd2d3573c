//! One HTTP/1.1 request without a body, on a connection that is then closed.
//!
//! hyper's client passes a request between two futures. Each step wakes the task that runs both, which makes
//! Tokio wake another thread, and probes are most of what an idle node does.

use std::io;

use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};

/// Maximum size of a response body that is read (10 KiB, as upstream).
const BODY_BYTES_MAX: u64 = 10 * 1024;
/// Maximum size of all that is read, with headers and interim responses.
const RESPONSE_BYTES_MAX: u64 = 512 * 1024;
const HEADERS_MAX: usize = 100;

/// The server did not send the head of a response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("malformed HTTP response: {0}")]
    Malformed(#[from] httparse::Error),
    #[error("bad Content-Length")]
    ContentLength,
    #[error("the response headers are incomplete or too large")]
    Incomplete,
}

#[derive(Debug)]
pub(super) struct Response {
    pub code: u16,
    pub location: Option<String>,
    /// Empty if it is too large or damaged: only the status code decides a probe.
    pub body: Vec<u8>,
}

struct Head {
    code: u16,
    location: Option<String>,
    framing: Framing,
}

/// How the end of a body is marked.
enum Framing {
    Length(u64),
    Chunks,
    Close,
}

pub(super) async fn send(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &http::Request<()>,
) -> Result<Response, ExchangeError> {
    stream.write_all(&encode(request)).await?;
    stream.flush().await?;

    let mut reader = BufReader::new(stream.take(RESPONSE_BYTES_MAX));
    let mut head = read_head(&mut reader).await?;
    while matches!(head.code, 100 | 102..200) {
        head = read_head(&mut reader).await?;
    }

    // Closing before the body has arrived would reset the connection, which servers log as an error.
    let body = read_body(&mut reader, head.framing).await.unwrap_or_default();
    Ok(Response { code: head.code, location: head.location, body })
}

/// The types of `http` allow no line break in the path or in a header.
fn encode(request: &http::Request<()>) -> Vec<u8> {
    let mut bytes = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri()).into_bytes();
    for (name, value) in request.headers() {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            bytes.extend_from_slice(part);
        }
    }
    bytes.extend_from_slice(b"\r\n");
    bytes
}

async fn read_head(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Head, ExchangeError> {
    let mut bytes = Vec::new();
    loop {
        let is_closed = reader.read_until(b'\n', &mut bytes).await? == 0;
        if is_closed || bytes.ends_with(b"\n\r\n") || bytes.ends_with(b"\n\n") {
            return parse_head(&bytes);
        }
    }
}

fn parse_head(bytes: &[u8]) -> Result<Head, ExchangeError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let is_complete = response.parse(bytes)?.is_complete();
    let code = response.code.filter(|_| is_complete).ok_or(ExchangeError::Incomplete)?;

    let framing = if matches!(code, 100..200 | 204 | 304) {
        Framing::Length(0)
    } else if let Some(codings) = header(&response, "transfer-encoding") {
        match codings.to_ascii_lowercase().ends_with("chunked") {
            true => Framing::Chunks,
            false => Framing::Close,
        }
    } else if let Some(length) = header(&response, "content-length") {
        Framing::Length(length.parse().map_err(|_| ExchangeError::ContentLength)?)
    } else {
        Framing::Close
    };

    Ok(Head { code, location: header(&response, "location").map(str::to_owned), framing })
}

fn header<'a>(response: &httparse::Response<'_, 'a>, name: &str) -> Option<&'a str> {
    let found = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(found.value).ok()
}

async fn read_body(reader: &mut (impl AsyncBufRead + Unpin), framing: Framing) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    match framing {
        Framing::Length(length) => append(reader, length, &mut body).await?,
        Framing::Close => append(reader, u64::MAX, &mut body).await?,
        Framing::Chunks => while append_chunk(reader, &mut body).await? > 0 {},
    }
    Some(body)
}

/// Returns the size of the chunk, which is 0 for the last.
async fn append_chunk(reader: &mut (impl AsyncBufRead + Unpin), body: &mut Vec<u8>) -> Option<u64> {
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line).await.ok()?;
    let Ok(httparse::Status::Complete((_, size))) = httparse::parse_chunk_size(&line) else {
        return None;
    };

    append(reader, size, body).await?;
    reader.read_until(b'\n', &mut line).await.ok()?;
    Some(size)
}

/// Reads up to `length` bytes. Returns `None` as soon as the body is too large.
async fn append(
    reader: &mut (impl AsyncRead + Unpin),
    length: u64,
    body: &mut Vec<u8>,
) -> Option<()> {
    let room = BODY_BYTES_MAX - body.len() as u64;
    let read = reader.take(length.min(room + 1)).read_to_end(body).await.ok()?;
    (read as u64 <= room).then_some(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Fails if the client waits for more than the server has sent.
    fn exchange(response: &str, closes: bool) -> Result<Response, ExchangeError> {
        let (client, mut server) = tokio::io::duplex(1 << 20);
        let run = async {
            server.write_all(response.as_bytes()).await.unwrap();
            if closes {
                server.shutdown().await.unwrap();
            }
            send(client, &http::Request::new(())).await
        };
        run.now_or_never().expect("the client waits")
    }

    #[test]
    fn a_request_has_its_path_and_headers() {
        let request = http::Request::get("/a?b").header("Host", "h").body(()).unwrap();
        assert_eq!(encode(&request), b"GET /a?b HTTP/1.1\r\nhost: h\r\n\r\n");
    }

    #[test]
    fn a_response_ends_where_its_framing_says() {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let large = "x".repeat(10 * 1024 + 1);
        for (text, closes, code, body) in [
            ("HTTP/1.1 500 No\r\nContent-Length: 2 \r\n\r\nokay", false, 500, "ok"),
            ("HTTP/1.0 200 OK\n\nok", true, 200, "ok"),
            ("HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 204\r\n\r\n", false, 204, ""),
            (&format!("{chunked}1;a=b\r\no\r\n1\r\nk\r\n0\r\n\r\n"), false, 200, "ok"),
            (&format!("{chunked}5\r\nok"), true, 200, ""),
            (&format!("{chunked}ffffffffffffffff\r\n{large}"), false, 200, ""),
            (&format!("HTTP/1.1 200 OK\r\n\r\n{large}"), false, 200, ""),
        ] {
            let response = exchange(text, closes).unwrap();
            assert_eq!((response.code, &response.body[..]), (code, body.as_bytes()), "{text:.80}");
        }
    }

    #[test]
    fn a_bad_or_endless_head_is_an_error() {
        for (text, closes, expected) in [
            ("", true, "incomplete"),
            ("HTTP/1.1 200 OK\r\n", true, "incomplete"),
            ("SSH-2.0\r\n", true, "malformed"),
            ("HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n", false, "Content-Length"),
            (&format!("HTTP/1.1 200 OK\r\na: {}", "x".repeat(600_000)), false, "too large"),
            (&"HTTP/1.1 100 Continue\r\n\r\n".repeat(25_000), false, "too large"),
        ] {
            let error = exchange(text, closes).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:.80}: {error}");
        }
    }
}
