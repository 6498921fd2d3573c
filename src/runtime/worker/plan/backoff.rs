//! The delay before a container that has exited starts again: Docker's for a stack's service, and
//! Kubernetes' for every other container.

use std::time::Duration;

use jiff::Timestamp;

use crate::model::stack::restarts::{FIRST_DELAY, GOOD_RUN, next_delay};
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::Object;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

/// The initial CrashLoopBackOff delay (as upstream).
pub const RESTART_DELAY: Duration = Duration::from_secs(10);
/// The maximum CrashLoopBackOff delay.
pub const RESTART_DELAY_MAX: Duration = Duration::from_secs(300);
/// The backoff is reset once a container has run for this long.
const RESTART_BACKOFF_RESET: Duration = Duration::from_secs(600);

/// A container's restart backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartBackoff {
    /// The current CrashLoopBackOff delay.
    pub delay: Duration,
    /// When the CrashLoopBackOff delay was set.
    pub since: Timestamp,
}

/// Checks CrashLoopBackOff. Returns the next backoff if the container may restart now; otherwise returns
/// the current delay and the time it expires.
pub fn back_off(
    known: Option<RestartBackoff>,
    finished_at: Timestamp,
    now: Timestamp,
) -> Result<RestartBackoff, (Duration, Timestamp)> {
    let Some(known) = known.filter(|known| finished_at <= known.since + RESTART_BACKOFF_RESET)
    else {
        return Ok(RestartBackoff { delay: RESTART_DELAY, since: now });
    };

    let until = finished_at + known.delay;
    if now < until {
        return Err((known.delay, until));
    }
    Ok(RestartBackoff { delay: (known.delay * 2).min(RESTART_DELAY_MAX), since: now })
}

/// Whether a container is a stack's service. Its `pre_start` steps are not, because Docker never restarts
/// them.
pub(super) fn is_service(model: &PodModel, unit: &PodContainer) -> bool {
    unit.kind == ContainerKind::Regular && model.pod.label(STACK_LABEL).is_some()
}

/// Like [`back_off`], for a stack's service. Without `started_at`, the run resets nothing.
pub(super) fn back_off_as_docker(
    known: Option<RestartBackoff>,
    started_at: Option<Timestamp>,
    finished_at: Timestamp,
    now: Timestamp,
) -> Result<RestartBackoff, (Duration, Timestamp)> {
    let was_good = started_at.is_some_and(|started_at| started_at + GOOD_RUN <= finished_at);
    let delay = if was_good { FIRST_DELAY } else { known.map_or(FIRST_DELAY, |known| known.delay) };

    // An exit lies in the future if the clock has been set back since.
    let until = finished_at + delay;
    if (finished_at..until).contains(&now) {
        return Err((delay, until));
    }
    Ok(RestartBackoff { delay: next_delay(delay), since: now })
}
