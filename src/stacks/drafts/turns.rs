//! Limits how many drafts a master works on at once, because loading one project may take 64 MiB.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::client::User;
use crate::object::status::{Result, Status};
use crate::stdx::budget::Tenant;

/// Each tenant has at most one of these, so no tenant alone can keep the others waiting.
const TURNS_MAX: usize = 2;

pub(super) struct Turns {
    all: Arc<Semaphore>,
    /// The queues of the tenants that have a request now.
    queues: Mutex<HashMap<Tenant, Weak<Semaphore>>>,
}

/// The right to work on one request.
pub(super) struct Turn {
    _of_tenant: OwnedSemaphorePermit,
    _of_all: OwnedSemaphorePermit,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self { all: Arc::new(Semaphore::new(TURNS_MAX)), queues: Mutex::default() }
    }

    /// Waits for a turn. The API server limits the number of requests that can wait here.
    pub(super) async fn take(&self, user: &User) -> Result<Turn> {
        let queue = self.queue_of(Tenant::caller(&user.name, &user.groups));
        let of_tenant = queue.acquire_owned().await.map_err(Status::internal)?;
        let of_all = self.all.clone().acquire_owned().await.map_err(Status::internal)?;
        Ok(Turn { _of_tenant: of_tenant, _of_all: of_all })
    }

    fn queue_of(&self, tenant: Tenant) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);

        let present = queues.get(&tenant).and_then(Weak::upgrade);
        let queue = present.unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        queues.insert(tenant, Arc::downgrade(&queue));
        queue
    }
}
