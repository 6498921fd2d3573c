//! Encryption at rest: key rotation and background re-encryption.
//!
//! The re-encryption task starts automatically. It resumes a rotation that a restart interrupted, and
//! encrypts directories that were written without encryption.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;

use super::Store;
use super::disk::Disk;
use super::disk::keyring::Encryption;
use super::error::Error;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// How long re-encryption pauses when the disk is nearly full.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(30);

impl Store {
    /// Subscribes to the encryption status of this member's data directory.
    pub(crate) fn encryption(&self) -> watch::Receiver<Option<Encryption>> {
        self.shared.encryption.subscribe()
    }

    /// Generates a new key for all later writes. Existing rows are re-encrypted in the background, and
    /// then the old keys are deleted ([`Encryption::is_rotation_complete`]).
    pub(crate) async fn rotate_key(&self) -> Result<(), Error> {
        let disk = self.disk().ok_or(Error::Closed)?;
        run_blocking(move || disk.rotate_key()).await?;
        self.publish_encryption_status();
        Ok(())
    }

    /// Returns the data directory, or `None` after the store's threads have closed it.
    fn disk(&self) -> Option<Arc<Disk>> {
        self.shared.disk.get().and_then(Weak::upgrade)
    }

    fn publish_encryption_status(&self) {
        let Some(disk) = self.disk() else { return };
        self.shared.encryption.send_if_modified(|current| {
            // Read the encryption status under the watch channel's lock, so that concurrent callers
            // cannot publish a stale status.
            let now = disk.encryption();
            let changed = *current != now;
            *current = now;
            changed
        });
    }

    /// Re-encrypts rows until only the newest key is needed. Returns false if it stopped early because
    /// the disk is nearly full or `cancelled` returned true.
    async fn reencrypt(
        &self,
        cancelled: impl Fn() -> bool + Send + 'static,
    ) -> Result<bool, Error> {
        let Some(disk) = self.disk() else { return Ok(true) };

        let shared = self.shared.clone();
        let reencrypt = move || disk.reencrypt(&|| cancelled() || shared.is_disk_full());
        let done = run_blocking(reencrypt).await?;
        self.publish_encryption_status();
        Ok(done)
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let result = spawn_blocking(work).await;
    result.map_err(|error| Error::Disk(format!("encryption task failed: {error}")))?
}

/// Starts the task that re-encrypts rows after a key rotation.
pub(crate) fn spawn_reencryption_task(store: &Store, tasks: &Tasks) {
    store.publish_encryption_status();
    let store = store.clone();
    tasks.spawn("store keys", RESTART, move |stop| {
        let store = store.clone();
        async move {
            let mut state = store.encryption();
            loop {
                let done =
                    state.borrow_and_update().as_ref().is_none_or(Encryption::is_rotation_complete);
                let mut pause = Duration::MAX;
                if !done {
                    tracing::info!("re-encrypting the store with the newest key");
                    let cancelled = stop.clone();
                    match store.reencrypt(move || cancelled.is_cancelled()).await? {
                        true => tracing::info!("finished re-encrypting the store"),
                        false => pause = DISK_FULL_PAUSE,
                    }
                }

                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    changed = state.changed() => changed?,
                    () = tokio::time::sleep(pause) => {}
                }
            }
        }
    });
}
