//! The components outside the API server that serve HTTP on its port.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::client::service::{AccessReview, ComputedApi, SharedHttpService};
use crate::client::session::Sessions;
use crate::object::status::{Result, Status};

/// The limit of concurrent requests to one service, and separately of its long-running ones.
const REQUESTS_MAX: usize = 128;

/// The services of a master, with what they need from its authentication and authorization.
pub(crate) struct Services {
    pub mounted: Vec<MountedService>,
    pub access: Arc<dyn AccessReview>,
    /// The dashboard's sessions, unless it is disabled.
    pub sessions: Option<Arc<dyn Sessions>>,
    pub computed_apis: Vec<Arc<dyn ComputedApi>>,
}

/// A service with its own max-in-flight limits, so that it cannot starve the Kubernetes API.
pub(crate) struct MountedService {
    pub service: SharedHttpService,
    requests: Arc<Semaphore>,
    streams: Arc<Semaphore>,
}

impl MountedService {
    pub(crate) fn new(service: SharedHttpService) -> Self {
        let semaphore = || Arc::new(Semaphore::new(REQUESTS_MAX));
        Self { service, requests: semaphore(), streams: semaphore() }
    }

    /// Returns the rest of `path` if it is the service's prefix or below it.
    pub(crate) fn relative_path<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(self.service.prefix())?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }

    /// Returns a permit to hold while a request runs, or a 429 if the limit is reached.
    pub(crate) fn take_permit(&self, is_long_running: bool) -> Result<OwnedSemaphorePermit> {
        let semaphore = if is_long_running { &self.streams } else { &self.requests };
        semaphore
            .clone()
            .try_acquire_owned()
            .map_err(|_| Status::too_many_requests("Too many requests, please try again later.", 1))
    }
}
