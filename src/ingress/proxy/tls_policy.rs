//! Finds the BackendTLSPolicy that applies to a route's backend.

use std::sync::Arc;

use super::failure::Failure;
use crate::ingress::table::{Backend, BackendTls, Route, Router, TlsPolicy};

/// Returns the TLS that a BackendTLSPolicy requires. Policies apply only to the routes of Gateways.
pub(super) fn required_tls(
    router: &Router,
    route: &Route,
    backend: &Backend,
) -> Result<Option<Arc<BackendTls>>, Failure> {
    if route.reservation.gateway_namespace.is_none() {
        return Ok(None);
    }

    match router.tls_policies().of(backend) {
        Some(TlsPolicy::Verify(tls)) => Ok(Some(tls)),
        Some(TlsPolicy::Invalid) => Err(Failure::InvalidTlsPolicy),
        None => Ok(None),
    }
}
