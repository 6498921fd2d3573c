//! Shares the places for concurrent requests to a service or a member cluster between their callers.

use std::sync::Arc;

use crate::object::status::{Result, Status};
use crate::stdx::budget::{Charge, Pool, Resource, Tenant};

/// One caller may hold this fraction of the slots.
const SHARE_DIVISOR: usize = 4;

/// The slots for short requests, and separately for streams, which would otherwise fill them.
pub(crate) struct Slots {
    requests: Pool,
    streams: Pool,
    in_use: Arc<()>,
}

/// Held while a request runs.
#[derive(Debug)]
pub(crate) struct Permit {
    _charge: Charge,
    /// Lets the owner of the slots see that they are in use.
    _in_use: Arc<()>,
}

impl Slots {
    pub(crate) fn new(requests: usize, streams: usize) -> Self {
        Self {
            requests: pool("concurrent requests", requests),
            streams: pool("concurrent streams", streams),
            in_use: Arc::default(),
        }
    }

    /// Takes `count` slots, or returns a 429 that says whose share is used up.
    pub(crate) fn take(&self, tenant: &Tenant, is_stream: bool, count: usize) -> Result<Permit> {
        let pool = if is_stream { &self.streams } else { &self.requests };
        let charge = pool.charge(tenant, count).map_err(|exceeded| {
            let message = format!("Too many requests, please try again later: {exceeded}");
            Status::too_many_requests(message, 1)
        })?;

        Ok(Permit { _charge: charge, _in_use: self.in_use.clone() })
    }

    /// Whether no permit is held, an administrator's included.
    pub(crate) fn is_idle(&self) -> bool {
        Arc::strong_count(&self.in_use) == 1
    }
}

fn pool(what: &'static str, total: usize) -> Pool {
    Pool::new(Resource::Count(what), total, total / SHARE_DIVISOR)
}
