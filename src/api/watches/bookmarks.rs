//! Asks idle watches for an early bookmark when the history is about to pass their clients' revisions.
//!
//! In a busy cluster the history can span less than the regular interval between bookmarks. A client could
//! then not resume after a restart or a failover, and all would list at once.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use crate::client::User;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Keyspace, Store};

/// The time between two checks of the history, and the time over which the bookmarks are spread.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The watches of one user are in the same group, so that their bookmarks share a write.
const GROUPS: u32 = 256;

type Groups = Arc<[Arc<Notify>]>;

/// Returns whether a compacted history has advanced by half of its length since the revision `sent`.
pub(super) fn is_leaving_history(sent: u64, oldest: u64, newest: u64) -> bool {
    oldest > 0 && newest.saturating_sub(sent) * 2 > newest.saturating_sub(oldest)
}

#[derive(Default)]
pub(crate) struct EarlyBookmarks(OnceLock<Groups>);

impl EarlyBookmarks {
    /// Returns the signal for the early bookmarks of a user's watches.
    pub(crate) fn signal(&self, user: &User, store: &Store, tasks: &Tasks) -> Arc<Notify> {
        let mut hasher = DefaultHasher::new();
        user.name.hash(&mut hasher);
        let group = (hasher.finish() % u64::from(GROUPS)) as usize;

        self.0.get_or_init(|| start(store.clone(), tasks))[group].clone()
    }
}

fn start(store: Store, tasks: &Tasks) -> Groups {
    let groups: Groups = (0..GROUPS).map(|_| Arc::default()).collect();
    let shared = groups.clone();
    tasks.spawn_loop("bookmarks", RESTART, move || run(store.clone(), shared.clone()));
    groups
}

async fn run(store: Store, groups: Groups) -> anyhow::Result<()> {
    let space = Keyspace::Kubernetes;
    signal_groups(|| (store.oldest_revision(space), store.view(space).revision()), &groups).await;
    Ok(())
}

/// `history` returns the oldest and the newest revision.
async fn signal_groups(history: impl Fn() -> (u64, u64), groups: &[Arc<Notify>]) {
    let mut sent = history().1;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (oldest, newest) = history();
        if !is_leaving_history(sent, oldest, newest) {
            continue;
        }

        sent = newest;
        for group in groups.iter().filter(|group| Arc::strong_count(group) > 1) {
            group.notify_waiters();
            tokio::time::sleep(CHECK_INTERVAL / GROUPS).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Returns the signals in 59 s of 100 writes a second, with a history of this many seconds.
    async fn signals(history_seconds: u64) -> usize {
        let (started, group, mut count) = (Instant::now(), Arc::new(Notify::new()), 0);
        let history = || {
            let newest = 10_000 + started.elapsed().as_secs() * 100;
            (newest.saturating_sub(history_seconds * 100), newest)
        };
        let counting = async {
            loop {
                group.notified().await;
                count += 1;
            }
        };
        let groups = [group.clone()];
        let both = futures::future::join(signal_groups(history, &groups), counting);
        assert!(tokio::time::timeout(Duration::from_secs(59), both).await.is_err());
        count
    }

    #[tokio::test(start_paused = true)]
    async fn a_shorter_history_gets_more_bookmarks() {
        assert_eq!([signals(300).await, signals(90).await, signals(40).await], [0, 1, 2]);
    }
}
