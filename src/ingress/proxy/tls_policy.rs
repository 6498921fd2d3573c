//! Finds out how the certificate of a route's backend is verified.

use std::sync::Arc;

use super::failure::Failure;
use crate::ingress::table::{Backend, BackendTls, Route, Router, TlsPolicy};

/// Returns the TLS that the published dashboard or a BackendTLSPolicy requires. Policies apply only to the
/// routes of Gateways.
pub(super) fn required_tls(
    router: &Router,
    route: &Route,
    backend: &Backend,
) -> Result<Option<Arc<BackendTls>>, Failure> {
    if backend.is_dashboard() {
        let tls = router.tls_policies().of_masters.get().ok_or(Failure::InvalidBackend)?;
        return Ok(Some(tls.clone()));
    }
    if route.reservation.gateway_namespace.is_none() {
        return Ok(None);
    }

    match router.tls_policies().of(backend) {
        Some(TlsPolicy::Verify(tls)) => Ok(Some(tls)),
        Some(TlsPolicy::Invalid) => Err(Failure::InvalidTlsPolicy),
        None => Ok(None),
    }
}
