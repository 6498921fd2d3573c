//! Fixed limits on concurrent reads and writes. The server uses API Priority and Fairness instead; this is
//! kept for compatibility.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::object::status::{Result, Status};

/// The limit of concurrent reads (upstream's `--max-requests-inflight`).
pub const READS_MAX: usize = 400;
/// The limit of concurrent writes (upstream's `--max-mutating-requests-inflight`).
pub const WRITES_MAX: usize = 200;
/// The `Retry-After` value in the 429 response to a request over the limit.
const RETRY_AFTER_SECONDS: u32 = 1;

/// Limits the number of concurrent read and write requests.
pub struct InFlightLimiter {
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
}

impl Default for InFlightLimiter {
    fn default() -> Self {
        let semaphore = |count| Arc::new(Semaphore::new(count));
        Self { reads: semaphore(READS_MAX), writes: semaphore(WRITES_MAX) }
    }
}

impl InFlightLimiter {
    /// Returns a permit to hold while the request runs, or a 429 if the limit is reached.
    pub fn take(&self, reads: bool) -> Result<OwnedSemaphorePermit> {
        let semaphore = if reads { &self.reads } else { &self.writes };
        semaphore.clone().try_acquire_owned().map_err(|_| {
            Status::too_many_requests(
                "Too many requests, please try again later.",
                RETRY_AFTER_SECONDS,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_over_the_limit_get_429_until_a_permit_is_released() {
        let limiter = InFlightLimiter::default();
        let mut taken: Vec<_> = (0..WRITES_MAX).map(|_| limiter.take(false).unwrap()).collect();
        assert_eq!(limiter.take(false).unwrap_err().code, 429);
        assert!(limiter.take(true).is_ok());
        taken.pop();
        assert!(limiter.take(false).is_ok());
    }
}
