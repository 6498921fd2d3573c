//! Forwards a client's connection to a backend, without reading its bytes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::failure::Failure;
use super::stream_usage::Outcome;
use super::tls_policy::required_tls;
use super::transport::Transport;
use super::tunnel::{Side, copy_both_ways};
use super::{ProxyState, backend};
use crate::ingress::table::{Route, Scheme};

/// As in Envoy. Database pools and SSH sessions are silent for long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A connection and its route.
pub(super) struct Stream {
    pub state: Arc<ProxyState>,
    pub route: Arc<Route>,
    pub scheme: Scheme,
    pub client: Transport,
}

impl Stream {
    /// Runs until the connection ends. One that cannot be forwarded is closed.
    pub(super) async fn forward(self) {
        let Self { state, route, scheme, mut client } = self;
        let Some(slot) = state.streams.admit(&state.router, &route.source, scheme) else { return };

        let mut backend = match connect(&state, &route, scheme).await {
            Ok(backend) => backend,
            Err(failure) => return slot.record_failure(failure),
        };
        slot.record(Outcome::Forwarded);

        let client = Side { transport: &mut client, received: Bytes::new() };
        let backend = Side { transport: &mut backend, received: Bytes::new() };
        let copying = copy_both_ways(client, backend, IDLE_TIMEOUT, |copied| slot.count(copied));
        if let Err(error) = copying.await {
            tracing::debug!(%error, "an ingress stream ended with an error");
        }
    }
}

async fn connect(state: &ProxyState, route: &Route, scheme: Scheme) -> Result<Transport, Failure> {
    let chosen = route.choose_backend().and_then(|chosen| chosen.backend.as_ref());
    let chosen = chosen.ok_or(Failure::InvalidBackend)?;

    // With passthrough, it is the client that verifies the backend.
    let tls = match scheme {
        Scheme::Passthrough => None,
        _ => required_tls(&state.router, route, chosen)?,
    };
    backend::connect_stream(&state.pool, chosen, tls.as_deref(), &route.filters.settings).await
}
