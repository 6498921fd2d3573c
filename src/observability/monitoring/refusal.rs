//! Decides when an object that did not fit its budget is worth another attempt.

use std::time::{Duration, Instant};

use crate::stdx::budget::{Exceeded, Pool, Tenant};

/// How often an object is tried again if it was refused because of other namespaces.
pub(super) const RETRY_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub(super) enum Refusal {
    /// The object is too large by itself.
    Final,
    /// It may fit when its tenant holds less than this.
    UntilTenantHoldsLess(usize),
    Until(Instant),
}

impl Refusal {
    /// Call this after the object's own charge has been dropped.
    pub(super) fn new(exceeded: &Exceeded, pool: &Pool) -> Self {
        match exceeded {
            Exceeded::Item { .. } => Self::Final,
            Exceeded::Share { tenant, .. } => Self::UntilTenantHoldsLess(pool.held_by(tenant)),
            Exceeded::Total { .. } => Self::for_a_while(),
        }
    }

    pub(super) fn for_a_while() -> Self {
        Self::Until(Instant::now() + RETRY_PERIOD)
    }

    pub(super) fn has_ended(self, pool: &Pool, tenant: &Tenant) -> bool {
        match self {
            Self::Final => false,
            Self::UntilTenantHoldsLess(held) => pool.held_by(tenant) < held,
            Self::Until(time) => time <= Instant::now(),
        }
    }

    /// Whether it ends without a change of any object, so that the caller needs a timer.
    pub(super) fn is_timed(self) -> bool {
        matches!(self, Self::Until(_))
    }
}
