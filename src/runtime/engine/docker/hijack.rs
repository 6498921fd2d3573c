//! Hijacked (upgraded) Docker connections, which carry the streams of exec and attach.
//!
//! bollard's implementation guesses from the first byte whether the output is raw TTY data or multiplexed
//! stdout and stderr, so it stalls on a TTY that prints a control character. Here the caller specifies
//! the format.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::net::UnixStream;

use super::{EngineError, Output, OutputStream, Result, Session};

/// Size of the first read buffer, which is enough for a probe or a terminal.
const FIRST_READ_BYTES: usize = 32 * 1024;
/// Size of the later buffers. One read takes all frames that the socket holds, and splits none of them.
const READ_BYTES: usize = 256 * 1024;
/// How much input may wait in the socket. With the default, Docker wakes the sender for each 160 KiB.
const SEND_BUFFER_BYTES: usize = 512 * 1024;
/// Size of the header of a multiplexed frame: the stream type, then the length in the last four bytes.
const FRAME_HEADER_BYTES: usize = 8;
const STDERR: u8 = 2;
/// How long Docker may take to send the next part of what an exited container has written.
const REMAINING_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn unreachable_error(error: impl std::fmt::Display) -> EngineError {
    EngineError::Unreachable(error.to_string())
}

/// Opens a connection to Docker that can take much input.
pub(super) async fn connect(socket: &str) -> Result<TokioIo<UnixStream>> {
    let stream = UnixStream::connect(socket).await.map_err(unreachable_error)?;
    if let Err(error) = set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES) {
        tracing::debug!(%error, "failed to enlarge the buffer of a Docker connection");
    }
    Ok(TokioIo::new(stream))
}

/// POSTs `body` to `path` on the Docker socket and upgrades the connection to a process's streams. `id`
/// is the exec or container id.
pub async fn session(
    socket: &str,
    path: &str,
    body: Bytes,
    tty: bool,
    id: String,
) -> Result<Session> {
    let stream = connect(socket).await?;
    let (mut sender, connection) = http1::handshake(stream).await.map_err(unreachable_error)?;

    let request = Request::post(path)
        .header(header::HOST, "localhost")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "tcp")
        .body(Full::new(body))
        .map_err(unreachable_error)?;

    // Move the HTTP request sender into this future, so that the connection closes afterwards.
    let response = async move {
        let response = sender.send_request(request).await.map_err(unreachable_error)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(response).await.map_err(unreachable_error);
        }
        Err(response_error(response).await)
    };

    // The HTTP connection must be polled to send the request; it completes once upgraded.
    let (upgraded, connection) = {
        let connection = connection.with_upgrades();
        tokio::join!(response, connection)
    };
    if let Err(error) = connection {
        tracing::debug!(%error, "hijacked Docker connection failed");
    }

    let (reader, writer) = tokio::io::split(TokioIo::new(upgraded?));
    let output = if tty { raw_output(reader) } else { demultiplex(reader) };
    Ok(Session { id, output, input: Box::pin(writer) })
}

/// Returns the output of an attached container that has exited.
///
/// If the container exited after the attach, Docker sends the rest and closes the connection. If it exited
/// before, Docker waits for another start, which never comes. The output then ends with an error, at which
/// `kubectl run` and `ctl run` print the log instead.
pub(super) fn remaining_output(output: OutputStream) -> OutputStream {
    futures::stream::unfold(Some(output), |output| async move {
        let mut output = output?;
        match tokio::time::timeout(REMAINING_OUTPUT_TIMEOUT, output.next()).await {
            Ok(chunk) => Some((chunk?, Some(output))),
            Err(_) => Some((Err(EngineError::Conflict("the container has exited".into())), None)),
        }
    })
    .boxed()
}

/// Reads the error in a response of Docker.
pub(super) async fn response_error(response: Response<Incoming>) -> EngineError {
    let code = response.status();
    let body = match response.into_body().collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => return unreachable_error(error),
    };

    let message = serde_json::from_slice::<serde_json::Value>(&body).ok();
    let message = message.as_ref().and_then(|body| body["message"].as_str().map(str::to_owned));
    let text = message.unwrap_or_else(|| String::from_utf8_lossy(&body).trim().to_owned());
    match code {
        StatusCode::NOT_FOUND => EngineError::NotFound(text),
        StatusCode::CONFLICT => EngineError::Conflict(text),
        _ => EngineError::Failed(text),
    }
}

type Reader = ReadHalf<TokioIo<Upgraded>>;

/// Reads more output into `buffer`; returns `false` at EOF.
async fn read_into_buffer(reader: &mut Reader, buffer: &mut BytesMut) -> Result<bool> {
    // A queued chunk keeps its whole buffer alive, so small reads must share one.
    if buffer.capacity() - buffer.len() < FIRST_READ_BYTES / 2 {
        buffer.reserve(READ_BYTES);
    }

    match reader.read_buf(buffer).await {
        Ok(read) => Ok(read > 0),
        // Docker resets the connection when the container is gone.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(false),
        Err(error) => Err(unreachable_error(error)),
    }
}

fn raw_output(reader: Reader) -> OutputStream {
    futures::stream::unfold(reader, |mut reader| async move {
        let mut buffer = BytesMut::with_capacity(FIRST_READ_BYTES);
        match read_into_buffer(&mut reader, &mut buffer).await {
            Ok(true) => Some((Ok(Output::Stdout(buffer.freeze())), reader)),
            Ok(false) => None,
            Err(error) => Some((Err(error), reader)),
        }
    })
    .boxed()
}

/// Demultiplexes stdout and stderr. Partial frames are forwarded as they arrive.
fn demultiplex(reader: Reader) -> OutputStream {
    let state = (reader, BytesMut::with_capacity(FIRST_READ_BYTES), FrameDecoder::default());
    futures::stream::unfold(state, |(mut reader, mut buffer, mut decoder)| async move {
        loop {
            if let Some(output) = decoder.decode_next_chunk(&mut buffer) {
                return Some((Ok(output), (reader, buffer, decoder)));
            }
            match read_into_buffer(&mut reader, &mut buffer).await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => return Some((Err(error), (reader, buffer, decoder))),
            }
        }
    })
    .boxed()
}

/// The state of decoding one frame of Docker's multiplexed stdout and stderr stream.
#[derive(Default)]
struct FrameDecoder {
    kind: u8,
    remaining: usize,
}

impl FrameDecoder {
    fn decode_next_chunk(&mut self, buffer: &mut BytesMut) -> Option<Output> {
        while self.remaining == 0 {
            let head = buffer.get(..FRAME_HEADER_BYTES)?;
            self.kind = head[0];
            let length = head[4..].try_into().map_or(0, u32::from_be_bytes);
            self.remaining = usize::try_from(length).unwrap_or(usize::MAX);
            buffer.advance(FRAME_HEADER_BYTES);
        }

        if buffer.is_empty() {
            return None;
        }
        let bytes = buffer.split_to(buffer.len().min(self.remaining)).freeze();
        self.remaining -= bytes.len();
        Some(if self.kind == STDERR { Output::Stderr(bytes) } else { Output::Stdout(bytes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_demultiplexed_at_any_chunk_boundary() {
        let bytes = b"\x01\0\0\0\0\0\0\x02ab\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x01!";
        for step in 1..bytes.len() {
            let (mut decoder, mut buffer) = (FrameDecoder::default(), BytesMut::new());
            let (mut out, mut err) = (Vec::new(), Vec::new());
            for chunk in bytes.chunks(step) {
                buffer.extend_from_slice(chunk);
                while let Some(output) = decoder.decode_next_chunk(&mut buffer) {
                    match output {
                        Output::Stdout(bytes) => out.extend_from_slice(&bytes),
                        Output::Stderr(bytes) => err.extend_from_slice(&bytes),
                    }
                }
            }
            assert_eq!((out.as_slice(), err.as_slice()), (&b"ab"[..], &b"!"[..]));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_all_that_an_exited_container_wrote() {
        let chunks = ["one", "two"].map(|text| Ok(Output::Stdout(Bytes::from(text))));
        let mut output = remaining_output(futures::stream::iter(chunks).boxed());

        for text in ["one", "two"] {
            tokio::time::sleep(REMAINING_OUTPUT_TIMEOUT * 2).await;
            assert!(
                matches!(output.next().await, Some(Ok(Output::Stdout(bytes))) if bytes == text)
            );
        }
        assert!(output.next().await.is_none());
    }
}
