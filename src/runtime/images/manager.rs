//! The image manager's state, which all pulls, imports and collections share.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, OwnedMutexGuard, RwLock};

use super::account_cache::AccountCache;
use super::options::ImageOptions;
use super::providers::Providers;
use super::records::PullRecords;
use super::shared::SharedImages;
use crate::stdx::clock::SharedClock;

/// Initial backoff after a failed pull (as upstream).
pub(super) const PULL_DELAY: Duration = Duration::from_secs(10);

/// Maximum backoff after a failed pull.
const PULL_DELAY_MAX: Duration = Duration::from_secs(300);

/// Maximum number of tracked pull failures; the oldest is evicted first.
const FAILURES_MAX: usize = 4096;

struct PullFailure {
    delay: Duration,
    pub(super) since: Timestamp,
    pub(super) error: String,
}

/// One lock for each name that is locked or waited for.
#[derive(Default)]
pub(in crate::runtime) struct NamedLocks(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl NamedLocks {
    pub(in crate::runtime) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(name.to_owned()).or_default().clone()
        };
        lock.lock_owned().await
    }
}

/// The image manager's state: pull backoff by pod and image, pulls in progress, and pulled images.
pub struct Images {
    pub(super) options: ImageOptions,
    pub(super) clock: SharedClock,
    failures: Mutex<BTreeMap<(String, String), PullFailure>>,
    pulls: NamedLocks,
    /// Loaded for the first pull.
    pub(super) providers: OnceCell<Providers>,
    /// Set if this node takes part in sharing pushed images.
    pub(super) shared: OnceLock<Arc<SharedImages>>,
    pub(super) records: PullRecords,
    /// Write-locked while image archives are being imported from `images/`.
    pub(super) importing: RwLock<()>,
    /// Guards the extracted image volumes: read-locked during volume setup, write-locked during garbage
    /// collection.
    pub(super) volume_store: Arc<RwLock<()>>,
    /// Triggers an image garbage collection.
    pub(super) collect: Notify,
    pub(super) accounts: AccountCache,
}

impl Images {
    /// Creates an image pull tracker with no recorded failures.
    pub(in crate::runtime) fn new(clock: SharedClock, options: ImageOptions) -> Self {
        Self {
            options,
            clock,
            failures: Mutex::default(),
            pulls: NamedLocks::default(),
            providers: OnceCell::new(),
            shared: OnceLock::new(),
            records: PullRecords::default(),
            importing: RwLock::default(),
            volume_store: Arc::default(),
            collect: Notify::new(),
            accounts: AccountCache::default(),
        }
    }

    /// Locks an image for pulling, so that pods that start together pull it only once.
    pub(super) async fn lock_pull(&self, image: &str) -> OwnedMutexGuard<()> {
        self.pulls.lock(image).await
    }

    pub(super) fn current_backoff(&self, key: &(String, String)) -> Option<(Timestamp, String)> {
        let failures = self.failures.lock();
        let failure = failures.get(key)?;
        let until = failure.since + failure.delay;
        (self.clock.now() < until).then(|| (until, failure.error.clone()))
    }

    pub(super) fn record_failure(&self, key: (String, String), error: String) {
        let mut failures = self.failures.lock();
        let delay = failures.get(&key).map_or(PULL_DELAY, |known| known.delay * 2);
        let since = self.clock.now();
        failures.insert(key, PullFailure { delay: delay.min(PULL_DELAY_MAX), since, error });

        if failures.len() > FAILURES_MAX {
            let oldest = failures.iter().min_by_key(|(_, failure)| failure.since);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                failures.remove(&oldest);
            }
        }
    }

    /// Clears a deleted pod's image pull backoff, and triggers garbage collection of its image volumes.
    pub fn forget(&self, uid: &str) {
        self.collect.notify_one();
        self.failures.lock().retain(|(owner, _), _| owner != uid);
    }
}
