//! Talking to a process through the engine: the connection itself, after its upgrade.
//!
//! Why not bollard's: it guesses from the first byte of what arrives whether a terminal speaks or
//! two framed outputs, so a terminal that prints a control character stalls. We know which it is.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::net::UnixStream;

use super::{EngineError, Output, OutputStream, Result, Session};

/// Bytes that are read from a process at once.
const READ_BYTES: usize = 32 * 1024;
/// Before each part of framed output: its kind, and its length in the last four bytes.
const FRAME_BYTES: usize = 8;
const STDERR: u8 = 2;

fn unreachable(error: impl std::fmt::Display) -> EngineError {
    EngineError::Unreachable(error.to_string())
}

/// Posts `body` to `path` of the engine at `socket` and turns the connection into the streams of a
/// process. `id` is how the process is called later.
pub async fn session(
    socket: &str,
    path: &str,
    body: Bytes,
    tty: bool,
    id: String,
) -> Result<Session> {
    let stream = UnixStream::connect(socket).await.map_err(unreachable)?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(unreachable)?;
    let request = Request::post(path)
        .header(header::HOST, "localhost")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "tcp")
        .body(Full::new(body))
        .map_err(unreachable)?;
    // It takes the sender along: the connection ends with it.
    let answer = async move {
        let answer = sender.send_request(request).await.map_err(unreachable)?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(answer).await.map_err(unreachable);
        }
        let code = answer.status();
        let body = answer.into_body().collect().await.map_err(unreachable)?.to_bytes();
        Err(refused(code, &body))
    };
    // The connection's future does the work of both and ends with the upgrade.
    let (upgraded, connection) = {
        let connection = connection.with_upgrades();
        tokio::join!(answer, connection)
    };
    if let Err(error) = connection {
        tracing::debug!("connection to the engine: {error}");
    }
    let (reader, writer) = tokio::io::split(TokioIo::new(upgraded?));
    let output = if tty { plain(reader) } else { framed(reader) };
    Ok(Session { id, output, input: Box::pin(writer) })
}

fn refused(code: StatusCode, body: &[u8]) -> EngineError {
    let message = serde_json::from_slice::<serde_json::Value>(body).ok();
    let message = message.as_ref().and_then(|body| body["message"].as_str().map(str::to_owned));
    let text = message.unwrap_or_else(|| String::from_utf8_lossy(body).trim().to_owned());
    match code {
        StatusCode::NOT_FOUND => EngineError::NotFound(text),
        StatusCode::CONFLICT => EngineError::Conflict(text),
        _ => EngineError::Failed(text),
    }
}

type Reader = ReadHalf<TokioIo<Upgraded>>;

/// More of what the process prints; `false` at the end.
async fn fill(reader: &mut Reader, buffer: &mut BytesMut) -> Result<bool> {
    buffer.reserve(READ_BYTES);
    match reader.read_buf(buffer).await {
        Ok(read) => Ok(read > 0),
        // The engine ends a connection so when the container is gone.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(false),
        Err(error) => Err(unreachable(error)),
    }
}

fn plain(reader: Reader) -> OutputStream {
    futures::stream::unfold(reader, |mut reader| async move {
        let mut buffer = BytesMut::new();
        match fill(&mut reader, &mut buffer).await {
            Ok(true) => Some((Ok(Output::Stdout(buffer.freeze())), reader)),
            Ok(false) => None,
            Err(error) => Some((Err(error), reader)),
        }
    })
    .boxed()
}

/// Parts are passed on as they arrive, whole or not.
fn framed(reader: Reader) -> OutputStream {
    let state = (reader, BytesMut::new(), Part::default());
    futures::stream::unfold(state, |(mut reader, mut buffer, mut part)| async move {
        loop {
            if let Some(output) = part.take(&mut buffer) {
                return Some((Ok(output), (reader, buffer, part)));
            }
            match fill(&mut reader, &mut buffer).await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => return Some((Err(error), (reader, buffer, part))),
            }
        }
    })
    .boxed()
}

/// The part that is being read.
#[derive(Default)]
struct Part {
    kind: u8,
    left: usize,
}

impl Part {
    fn take(&mut self, buffer: &mut BytesMut) -> Option<Output> {
        while self.left == 0 {
            let head = buffer.get(..FRAME_BYTES)?;
            self.kind = head[0];
            let length = head[4..].try_into().map_or(0, u32::from_be_bytes);
            self.left = usize::try_from(length).unwrap_or(usize::MAX);
            buffer.advance(FRAME_BYTES);
        }
        if buffer.is_empty() {
            return None;
        }
        let bytes = buffer.split_to(buffer.len().min(self.left)).freeze();
        self.left -= bytes.len();
        Some(if self.kind == STDERR { Output::Stderr(bytes) } else { Output::Stdout(bytes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn framed_output_is_told_apart_at_any_border() {
        let bytes = b"\x01\0\0\0\0\0\0\x02ab\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x01!";
        for step in 1..bytes.len() {
            let (mut part, mut buffer) = (Part::default(), BytesMut::new());
            let (mut out, mut err) = (Vec::new(), Vec::new());
            for piece in bytes.chunks(step) {
                buffer.extend_from_slice(piece);
                while let Some(output) = part.take(&mut buffer) {
                    match output {
                        Output::Stdout(bytes) => out.extend_from_slice(&bytes),
                        Output::Stderr(bytes) => err.extend_from_slice(&bytes),
                    }
                }
            }
            assert_eq!((out.as_slice(), err.as_slice()), (&b"ab"[..], &b"!"[..]));
        }
    }
}
