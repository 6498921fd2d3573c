//! The reasons for which the proxy answers a request itself.

use std::io;

use http::StatusCode;
use rustls::{AlertDescription, PeerIncompatible};

use crate::model::request_path::FailureKind;

/// Why a request got no response from a backend, or only part of one. Clients see the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    BadRequest(&'static str),
    #[error("no route matches this host and path")]
    NoRoute,
    #[error("CONNECT is not supported")]
    ConnectMethod,
    #[error("the request was not received in time")]
    ClientTimeout,
    #[error("the request body is too large")]
    BodyTooLarge,
    #[error("the URI is too long")]
    UriTooLong,
    #[error("the route has no valid backend")]
    InvalidBackend,
    #[error("the backend's BackendTLSPolicy is invalid; see its status")]
    InvalidTlsPolicy,
    #[error("the backend has no ready endpoint")]
    NoEndpoint,
    #[error("cannot connect to the backend")]
    Connect,
    #[error("cannot connect to the backend: connection refused")]
    Refused,
    #[error("the host's firewall closes the backend's address to pods, and so to this route")]
    ClosedToPods,
    #[error("the route's namespace is confined, and may not connect to the backend's address")]
    Confined,
    #[error("the TLS handshake with the backend failed: {0}")]
    Tls(TlsCause),
    #[error("connecting to the backend timed out")]
    ConnectTimeout,
    /// The backend certainly did not process the request.
    #[error("the backend did not accept the request")]
    NotAccepted,
    /// The backend may have processed the request.
    #[error("the backend closed the connection")]
    BackendClosed,
    #[error("the backend's response is invalid or incomplete")]
    InvalidResponse,
    #[error("the backend did not respond in time")]
    BackendTimeout,
    /// The backend's host has not acknowledged the request. It may still have processed it.
    #[error("the backend's host does not answer")]
    BackendSilent,
}

/// Why a TLS handshake with a backend failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TlsCause {
    #[error("it does not answer with TLS; check the port and backend-protocol")]
    NotTls,
    #[error("it offers neither TLS 1.2 nor TLS 1.3")]
    Version,
    #[error(
        "it has no cipher suite, curve or key type in common with the ingress; enable TLS 1.3, or \
         ECDHE with AES-GCM or ChaCha20"
    )]
    NoCommonAlgorithm,
    #[error("it does not offer the HTTP version of backend-protocol")]
    Protocol,
    #[error("its certificate does not satisfy the BackendTLSPolicy")]
    Certificate,
    #[error("it closed the connection")]
    Closed,
    #[error("the node's log has the reason")]
    Other,
}

impl TlsCause {
    pub(super) fn of(error: &io::Error) -> Self {
        use rustls::Error::{AlertReceived, InvalidMessage};

        match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            None => Self::Closed,
            Some(InvalidMessage(_)) => Self::NotTls,
            Some(AlertReceived(AlertDescription::ProtocolVersion)) => Self::Version,
            Some(rustls::Error::PeerIncompatible(
                PeerIncompatible::ServerDoesNotSupportTls12Or13,
            )) => Self::Version,
            Some(AlertReceived(
                AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
            )) => Self::NoCommonAlgorithm,
            Some(AlertReceived(AlertDescription::NoApplicationProtocol)) => Self::Protocol,
            Some(rustls::Error::InvalidCertificate(_)) => Self::Certificate,
            Some(_) => Self::Other,
        }
    }
}

impl Failure {
    pub(super) fn kind(self) -> FailureKind {
        match self {
            Self::Confined => FailureKind::Confined,
            Self::BackendClosed | Self::InvalidResponse => FailureKind::Dropped,
            Self::BackendTimeout => FailureKind::Timeout,
            _ => FailureKind::Other,
        }
    }

    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::ConnectMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::ClientTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::UriTooLong => StatusCode::URI_TOO_LONG,
            Self::InvalidBackend | Self::InvalidTlsPolicy => StatusCode::INTERNAL_SERVER_ERROR,
            Self::NoEndpoint => StatusCode::SERVICE_UNAVAILABLE,
            Self::Connect
            | Self::Refused
            | Self::Tls(_)
            | Self::ClosedToPods
            | Self::Confined
            | Self::NotAccepted
            | Self::BackendClosed
            | Self::InvalidResponse => StatusCode::BAD_GATEWAY,
            Self::ConnectTimeout | Self::BackendTimeout | Self::BackendSilent => {
                StatusCode::GATEWAY_TIMEOUT
            }
        }
    }

    /// Whether the request can be sent again without the risk that it takes effect twice.
    pub(super) fn allows_retry(self, is_idempotent: bool) -> bool {
        match self {
            Self::Connect
            | Self::Refused
            | Self::Tls(_)
            | Self::ClosedToPods
            | Self::Confined
            | Self::ConnectTimeout
            | Self::NotAccepted => true,
            Self::BackendClosed | Self::BackendSilent => is_idempotent,
            _ => false,
        }
    }

    /// Whether the rest of an HTTP/1 connection cannot be trusted to begin with a request.
    pub(super) fn closes_connection(self) -> bool {
        matches!(
            self,
            Self::BadRequest(_) | Self::ConnectMethod | Self::ClientTimeout | Self::BodyTooLarge
        )
    }
}
