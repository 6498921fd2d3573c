//! Requests that filters send themselves, such as those of external authentication.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{HOST, InvalidHeaderValue};
use http::uri::Scheme;
use http::{HeaderValue, Request, Response};

use super::{AddressGuard, BackendRequest, Destination, Pool, forward};
use crate::ingress::filters::{BackendProtocol, RouteSettings};
use crate::ingress::proxy::failure::Failure;
use crate::ingress::proxy::request_body::RequestBody;
use crate::ingress::table::BackendTls;

/// A longer response body is not read to its end, and its connection is closed instead of reused.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Why a subrequest got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubrequestError {
    #[error("the URL has no host")]
    NoHost,
    #[error(transparent)]
    InvalidHost(#[from] InvalidHeaderValue),
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// An HTTP/1.1 client with a connection pool.
pub(crate) struct SubrequestClient {
    pool: Arc<Pool>,
}

impl SubrequestClient {
    pub(crate) fn new(guard: Option<Arc<AddressGuard>>) -> Self {
        Self { pool: Pool::new(guard) }
    }

    /// Sends a request with an absolute URI to the first of `addresses` that works, and returns the response
    /// with the start of its body. `tls` says how to verify the server's certificate. `chosen_by` is the
    /// namespace that chose the addresses, unless they are those of its own pods.
    pub(crate) async fn send(
        &self,
        request: Request<()>,
        addresses: &[SocketAddr],
        chosen_by: Option<&str>,
        tls: Option<&BackendTls>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, SubrequestError> {
        let (mut head, ()) = request.into_parts();
        let authority = head.uri.authority().cloned().ok_or(SubrequestError::NoHost)?;
        let host = HeaderValue::from_str(authority.as_str())?;
        head.headers.entry(HOST).or_insert(host);

        let uses_tls = head.uri.scheme() == Some(&Scheme::HTTPS);
        let settings = RouteSettings {
            protocol: Some(if uses_tls { BackendProtocol::Https } else { BackendProtocol::Http }),
            request_timeout: Some(timeout),
            ..RouteSettings::default()
        };
        let destination =
            Destination::Addresses { addresses, server_name: authority.host(), chosen_by, tls };

        let body = RequestBody::Complete(Bytes::new());
        let mut request =
            BackendRequest { head: &mut head, target: None, forwarded: None, upgrade: None, body };
        let response = forward(&self.pool, &mut request, destination, &settings, &mut None).await;
        let (head, mut body) = response?.into_parts();

        // The connection can be reused only after the body has been read.
        let mut received = Vec::new();
        while received.len() <= BODY_BYTES_MAX
            && let Some(Ok(frame)) = poll_fn(|context| body.poll_frame(&self.pool, context)).await
        {
            received.extend_from_slice(frame.data_ref().map_or(&[][..], |data| &data[..]));
        }
        Ok(Response::from_parts(head, received.into()))
    }
}
