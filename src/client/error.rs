//! Client-side errors, and the classification of errors that callers act on.
//!
//! [`Client`](super::Client) reports every failure as a [`Status`], including those that never reached a
//! server. This module both creates and recognizes them, so that callers need not inspect messages.

use std::time::Duration;

use super::servers::Server;
use crate::object::status::Status;
use crate::stdx::net::ip::join_host_port;

/// client-go's error message for a request on a single object without a name.
pub const EMPTY_NAME_MESSAGE: &str = "resource name may not be empty";

/// The reason why an API server gave no usable response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// The TCP connection or TLS handshake failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("connection timed out after {0:?}")]
    Timeout(Duration),
    #[error(
        "this master was superseded by a restore or by `clusterd member recover`; \
         if it is the current one, restart this process"
    )]
    Superseded,
}

/// A [`ConnectError`] with the address of its server.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", join_host_port(host, port))]
pub(super) struct ServerError {
    host: String,
    port: u16,
    source: ConnectError,
}

impl ServerError {
    pub(super) fn new(server: &Server, source: impl Into<ConnectError>) -> Self {
        Self { host: server.host.clone(), port: server.port, source: source.into() }
    }
}

/// Converts a failure to reach a server, or to read its response, into a 503 Status.
pub(crate) fn transport_error(error: impl std::fmt::Display) -> Status {
    let message = format!("Unable to connect to the server: {error}");
    Status { is_transport_error: true, ..Status::failure(503, "ServiceUnavailable", message) }
}

/// Classifies a failed request as a client-side, transport or API error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// The client rejected the request without sending it.
    InvalidRequest,
    /// No server could be reached, or reading the response failed.
    Transport,
    /// Any other error, normally one that a server responded with.
    Api,
}

impl ErrorKind {
    pub(crate) fn from_status(status: &Status) -> Self {
        if status.is_transport_error {
            Self::Transport
        } else if status.message == EMPTY_NAME_MESSAGE {
            Self::InvalidRequest
        } else {
            Self::Api
        }
    }
}

/// Returns whether the server was unreachable or failed (5xx), as opposed to rejecting the request.
pub(crate) fn is_retryable(status: &Status) -> bool {
    status.code >= 500
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_origin_and_retryability() {
        for (status, kind, retryable) in [
            (transport_error("connection refused"), ErrorKind::Transport, true),
            (Status::bad_request(EMPTY_NAME_MESSAGE), ErrorKind::InvalidRequest, false),
            (Status::unavailable("no leader"), ErrorKind::Api, true),
            (Status::expired("too old resource version"), ErrorKind::Api, false),
        ] {
            assert_eq!((ErrorKind::from_status(&status), is_retryable(&status)), (kind, retryable));
        }
    }
}
