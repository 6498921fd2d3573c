//! Looks after the keys of this member's directory while the store runs.
//!
//! Why a task that starts by itself: a rotation that a restart cut off goes on, and a directory from
//! before encryption is encrypted without anybody asking.

pub(super) mod keyring;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;

use super::Store;
use super::disk::Disk;
use super::encryption::keyring::Encryption;
use super::error::Error;
use crate::stdx::tasks::{RESTART, Tasks};

/// How long to wait for room on the disk before more rows are written anew.
const FULL_PAUSE: Duration = Duration::from_secs(30);

impl Store {
    /// How this member's data is encrypted on its disk, now and as it changes.
    pub fn encryption(&self) -> watch::Receiver<Option<Encryption>> {
        self.shared.encryption.subscribe()
    }

    /// Makes a new key, with which everything is written from now on. What is there is written anew
    /// in the background; then the older keys are forgotten ([`Encryption::is_settled`]).
    pub async fn rotate_key(&self) -> Result<(), Error> {
        let disk = self.disk().ok_or(Error::Closed)?;
        blocking(move || disk.renew_key()).await?;
        self.tell_encryption();
        Ok(())
    }

    /// The directory, which closes when the store's threads end and not with the last handle.
    fn disk(&self) -> Option<Arc<Disk>> {
        self.shared.disk.get().and_then(Weak::upgrade)
    }

    fn tell_encryption(&self) {
        let Some(disk) = self.disk() else { return };
        self.shared.encryption.send_if_modified(|known| {
            // Asked in here: of two who tell at once, the later one knows what the other does.
            let now = disk.encryption();
            let changed = *known != now;
            *known = now;
            changed
        });
    }

    /// Writes rows anew until the newest key is the only one; false where the disk has no room.
    async fn settle(&self, ends: impl Fn() -> bool + Send + 'static) -> Result<bool, Error> {
        let Some(disk) = self.disk() else { return Ok(true) };
        let shared = self.shared.clone();
        let settle = move || disk.settle(&|| ends() || shared.is_disk_full());
        let settled = blocking(settle).await?;
        self.tell_encryption();
        Ok(settled)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Disk(error.to_string()))?
}

/// Starts the task that writes rows anew after a rotation.
pub(crate) fn spawn(store: &Store, tasks: &Tasks) {
    store.tell_encryption();
    let store = store.clone();
    tasks.spawn("store keys", RESTART, move |stop| {
        let store = store.clone();
        async move {
            let mut state = store.encryption();
            loop {
                let settled = state.borrow_and_update().as_ref().is_none_or(Encryption::is_settled);
                let mut pause = Duration::MAX;
                if !settled {
                    tracing::info!("rows of the store are written anew under its newest key");
                    let ends = stop.clone();
                    match store.settle(move || ends.is_cancelled()).await? {
                        true => tracing::info!("every row is sealed with the store's newest key"),
                        false => pause = FULL_PAUSE,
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
