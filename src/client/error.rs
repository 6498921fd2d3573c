//! Client-side errors, and the classification of errors that callers act on.
//!
//! [`Client`](super::Client) reports every failure as a [`Status`], including those that never reached a
//! server. Their [`ErrorOrigin`] tells them apart, so that callers need not inspect messages.

use std::time::Duration;

use super::servers::Server;
use crate::object::status::{ErrorOrigin, Status};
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
    Status { origin: ErrorOrigin::Transport, ..Status::failure(503, "ServiceUnavailable", message) }
}

/// Returns the error for a request on a single object without a name, which the client does not send.
pub(crate) fn empty_name_error() -> Status {
    Status { origin: ErrorOrigin::Client, ..Status::bad_request(EMPTY_NAME_MESSAGE) }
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
        for (status, origin, retryable) in [
            (transport_error("connection refused"), ErrorOrigin::Transport, true),
            (empty_name_error(), ErrorOrigin::Client, false),
            (Status::unavailable("no leader"), ErrorOrigin::Server, true),
            (Status::bad_request(EMPTY_NAME_MESSAGE), ErrorOrigin::Server, false),
        ] {
            assert_eq!((status.origin, is_retryable(&status)), (origin, retryable));
        }
    }
}
