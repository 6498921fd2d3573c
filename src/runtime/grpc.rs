//! The kubelet's gRPC client, for CSI and DRA drivers, device plugins, containerd and gRPC probes.
//!
//! Each call has its own connection, so a server may restart at any time and an idle node keeps no
//! connection open.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, Request, Response, request};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustix::fs::{Mode, OFlags};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

pub(crate) const CONTENT_TYPE: &str = "application/grpc";
/// The length of the compression flag and the size that precede a message.
pub(crate) const PREFIX_BYTES: usize = 5;
/// Maximum size of a response or of a message in a stream (gRPC's default).
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The `:authority` of a call over a Unix socket.
const LOCAL_AUTHORITY: &str = "localhost";

/// A gRPC status code. The variant names match grpc-go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Code {
    Canceled,
    Unknown,
    InvalidArgument,
    DeadlineExceeded,
    NotFound,
    AlreadyExists,
    PermissionDenied,
    ResourceExhausted,
    FailedPrecondition,
    Aborted,
    OutOfRange,
    Unimplemented,
    Internal,
    Unavailable,
    DataLoss,
    Unauthenticated,
}

impl Code {
    /// Converts a non-zero `grpc-status` value to its status code.
    fn from_number(number: usize) -> Self {
        match number {
            1 => Self::Canceled,
            3 => Self::InvalidArgument,
            4 => Self::DeadlineExceeded,
            5 => Self::NotFound,
            6 => Self::AlreadyExists,
            7 => Self::PermissionDenied,
            8 => Self::ResourceExhausted,
            9 => Self::FailedPrecondition,
            10 => Self::Aborted,
            11 => Self::OutOfRange,
            12 => Self::Unimplemented,
            13 => Self::Internal,
            14 => Self::Unavailable,
            15 => Self::DataLoss,
            16 => Self::Unauthenticated,
            _ => Self::Unknown,
        }
    }
}

/// An error status from a gRPC server.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub(crate) struct RpcError {
    code: Code,
    message: String,
}

impl RpcError {
    /// Whether the CSI operation has definitely ended. After a timeout, for example, the driver may still
    /// be running it.
    pub fn is_operation_finished(&self) -> bool {
        !matches!(
            self.code,
            Code::Canceled
                | Code::DeadlineExceeded
                | Code::Unavailable
                | Code::ResourceExhausted
                | Code::Aborted
        )
    }

    /// Whether the error is permanent, so that retrying the same request cannot succeed.
    pub fn is_permanent(&self) -> bool {
        matches!(self.code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound)
    }

    pub fn code_name(&self) -> String {
        format!("{:?}", self.code)
    }

    pub fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }
}

/// Encodes a message with gRPC's prefix: the compression flag (0) and the length.
pub(crate) fn encode_frame(message: &impl Message) -> Bytes {
    let bytes = message.encode_to_vec();
    [&[0][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat().into()
}

/// Begins the request for `method`, such as `csi.v1.Node/NodeGetInfo`.
pub(crate) fn request_head(authority: &str, method: &str) -> request::Builder {
    Request::post(format!("http://{authority}/{method}"))
        .header("content-type", CONTENT_TYPE)
        .header("te", "trailers")
}

/// Calls a unary method over a Unix socket.
pub(crate) async fn call<R: Message + Default>(
    socket: &Path,
    method: &str,
    request: &impl Message,
    timeout: Duration,
) -> Result<R> {
    call_with(socket, request_head(LOCAL_AUTHORITY, method), request, timeout).await
}

/// Like [`call`], for a [`request_head`] to which the caller has added headers.
pub(crate) async fn call_with<R: Message + Default>(
    socket: &Path,
    head: request::Builder,
    request: &impl Message,
    timeout: Duration,
) -> Result<R> {
    let method = head.uri_ref().map_or("", |uri| uri.path()).trim_start_matches('/').to_owned();
    let request = head
        .header("grpc-timeout", format!("{}S", timeout.as_secs()))
        .body(Full::new(encode_frame(request)))?;

    let response = tokio::time::timeout(timeout, Box::pin(call_socket(socket, request))).await;
    let bytes = response.map_err(|_| anyhow!("{method} got no response in {timeout:?}"))??;
    R::decode(bytes).with_context(|| format!("invalid response to {method}"))
}

async fn call_socket(socket: &Path, request: Request<Full<Bytes>>) -> Result<Bytes> {
    let stream = connect(socket).await;
    let stream = stream.with_context(|| format!("cannot connect to {}", socket.display()))?;
    let bytes = send_unary(stream, request, RESPONSE_BYTES_MAX).await?;

    let is_complete = matches!(&bytes[..], [0, a, b, c, d, rest @ ..]
        if u32::from_be_bytes([*a, *b, *c, *d]) as usize == rest.len());
    ensure!(is_complete, "the response is not one uncompressed gRPC message");
    Ok(bytes.slice(PREFIX_BYTES..))
}

/// Makes a unary call on an open stream. Returns the response's message with its prefix.
pub(crate) async fn send_unary(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
    bytes_max: usize,
) -> Result<Bytes> {
    exchange(stream, request, |response| async move {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, bytes_max).collect().await;
        let body = body.map_err(|error| anyhow!("cannot read the response: {error}"))?;

        // A response without a message may have its status in the headers.
        check_status(body.trailers().unwrap_or(&head.headers))?;
        Ok(body.to_bytes())
    })
    .await
}

/// Calls a server-streaming method over a Unix socket, and handles each message until the stream ends.
pub(crate) async fn watch<R: Message + Default, F: Future<Output = ()>>(
    socket: &Path,
    method: &str,
    request: &impl Message,
    mut handle: impl FnMut(R) -> F,
) -> Result<()> {
    let request = request_head(LOCAL_AUTHORITY, method).body(Full::new(encode_frame(request)))?;
    let stream = connect(socket).await?;

    exchange(stream, request, |response| async move {
        let mut body = response.into_body();
        let mut buffer = BytesMut::new();
        while let Some(frame) = body.frame().await {
            match frame?.into_data() {
                Ok(data) => buffer.extend_from_slice(&data),
                Err(frame) => return frame.trailers_ref().map_or(Ok(()), check_status),
            }
            while let Some(message) = take_message(&mut buffer)? {
                handle(message).await;
            }
        }
        Ok(())
    })
    .await
}

/// Sends one request, and drives its connection until `read` has consumed the response.
async fn exchange<T, F: Future<Output = Result<T>>>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T> {
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let response = async { read(sender.send_request(request).await?).await };

    tokio::select! {
        biased;
        result = response => result,
        Err(error) = connection => Err(error.into()),
    }
}

/// Whether a server listens on a Unix socket. One with a full backlog does.
pub(crate) async fn is_listening(socket: &Path) -> bool {
    connect(socket).await.err().is_none_or(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

/// Connects to a Unix socket through `/proc/self/fd`, because its path may exceed the length limit of a
/// socket address.
async fn connect(socket: &Path) -> std::io::Result<UnixStream> {
    let file = rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
}

/// Removes the first message from a buffer, if it is complete.
fn take_message<M: Message + Default>(buffer: &mut BytesMut) -> Result<Option<M>> {
    let length = match buffer[..] {
        [0, a, b, c, d, ..] => u32::from_be_bytes([a, b, c, d]) as usize,
        [1..=255, ..] => bail!("compressed messages are not supported"),
        _ => return Ok(None),
    };
    ensure!(length <= RESPONSE_BYTES_MAX, "a message of {length} bytes is too large");
    if buffer.len() < PREFIX_BYTES + length {
        return Ok(None);
    }

    buffer.advance(PREFIX_BYTES);
    Ok(Some(M::decode(buffer.split_to(length).freeze())?))
}

fn check_status(headers: &HeaderMap) -> Result<()> {
    let code = headers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok());
    let code: usize = code.context("the response has no gRPC status")?;
    if code == 0 {
        return Ok(());
    }

    let message = headers.get("grpc-message").map(|text| text.as_bytes()).unwrap_or_default();
    let message = percent_encoding::percent_decode(message).decode_utf8_lossy().into_owned();
    Err(RpcError { code: Code::from_number(code), message }.into())
}
