//! Unary gRPC calls over a Unix socket. Each call has its own connection, so a driver may restart at any
//! time and an idle node keeps no connection open.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustix::fs::{Mode, OFlags};
use tokio::net::UnixStream;

/// Maximum size of a gRPC response (gRPC's default).
const RESPONSE_BYTES_MAX: usize = 4 << 20;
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

/// A gRPC error status from a CSI driver.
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

    pub fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }
}

/// Encodes a message with gRPC's prefix: the compression flag (0) and the length.
pub(crate) fn encode_frame(message: &impl Message) -> Bytes {
    let bytes = message.encode_to_vec();
    [&[0][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat().into()
}

/// Calls `method`, such as `csi.v1.Node/NodeGetInfo`.
pub(crate) async fn call<R: Message + Default>(
    socket: &Path,
    method: &str,
    request: &impl Message,
    timeout: Duration,
) -> Result<R> {
    let request = Request::post(format!("http://localhost/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", format!("{}S", timeout.as_secs()))
        .body(Full::new(encode_frame(request)))?;
    let response =
        tokio::time::timeout(timeout, Box::pin(send_unary_request(socket, request))).await;
    let bytes = response.map_err(|_| anyhow!("{method} got no response in {timeout:?}"))??;
    R::decode(bytes).with_context(|| format!("invalid response to {method}"))
}

/// Connects to a Unix socket through `/proc/self/fd`, because its path may exceed the length limit of a
/// socket address.
pub(crate) async fn connect(socket: &Path) -> std::io::Result<UnixStream> {
    let file = rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
}

async fn send_unary_request(socket: &Path, request: Request<Full<Bytes>>) -> Result<Bytes> {
    let stream = connect(socket).await;
    let stream = stream.with_context(|| format!("cannot connect to {}", socket.display()))?;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let mut response = std::pin::pin!(sender.send_request(request));
    let mut connection = std::pin::pin!(connection);
    let response = tokio::select! {
        response = &mut response => response?,
        closed = &mut connection => {
            closed?;
            response.await?
        }
    };
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow!("cannot read the response: {error}"))?;
    check_status(body.trailers().unwrap_or(&head.headers))?;
    let bytes = body.to_bytes();
    let is_complete = matches!(&bytes[..], [0, a, b, c, d, rest @ ..]
        if u32::from_be_bytes([*a, *b, *c, *d]) as usize == rest.len());
    ensure!(is_complete, "the response is not one uncompressed gRPC message");
    Ok(bytes.slice(5..))
}

pub(crate) fn check_status(headers: &HeaderMap) -> Result<()> {
    let code = headers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok());
    let code: usize = code.context("the response has no gRPC status")?;
    if code == 0 {
        return Ok(());
    }
    let message = headers.get("grpc-message").map(|text| text.as_bytes()).unwrap_or_default();
    let message = percent_encoding::percent_decode(message).decode_utf8_lossy().into_owned();
    Err(RpcError { code: Code::from_number(code), message }.into())
}
