//! Applies shared settings on this master, also if it joins later or was off when they changed.
//!
//! A master reloads once for each version of the settings, right after it has written their files. So a
//! reload that falls back to the old process cannot become a loop.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Shareable;
use super::files::ConfigFiles;
use super::records::{self, Outcome, Shared};
use crate::api::masters::ca_rotation;
use crate::cluster::membership::self_reload;
use crate::cluster::upgrades;
use crate::config::ServerOptions;
use crate::stdx::tasks::background_job::BackgroundJob;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{KeyRange, Keyspace, Store};

const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a master waits for each master before it, which may be down.
const TURN: Duration = Duration::from_secs(30);
/// How often a master checks whether it is its turn to reload. The wait also lets the request or the join
/// that has brought the settings end before the reload.
const TURN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Held during a reload. A master that joins gets all kinds of settings at once, and a second reload would
/// fail.
static RELOADING: Mutex<()> = Mutex::const_new(());

#[derive(Clone)]
struct Follower<S> {
    options: Arc<ServerOptions>,
    files: ConfigFiles,
    store: Store,
    settings: PhantomData<S>,
}

/// Starts the task that applies the shared settings. Call it when everything else runs, since a process
/// cannot be reloaded before that.
pub(crate) fn start<S: Shareable>(options: &ServerOptions, store: &Store, tasks: &Tasks) {
    if options.is_rehearsal {
        return;
    }

    let follower = Follower::<S> {
        options: Arc::new(options.clone()),
        files: ConfigFiles::of(options),
        store: store.clone(),
        settings: PhantomData,
    };
    tasks.spawn_loop("shared settings", RESTART, move || follower.clone().run());
}

/// Whether an upgrade or a CA rotation is reloading the masters in an order of its own.
pub(crate) fn are_masters_reloading(store: &Store) -> bool {
    upgrades::state::is_running(store) || ca_rotation::check_not_running(store).is_err()
}

impl<S: Shareable> Follower<S> {
    async fn run(self) -> anyhow::Result<()> {
        let mut job = None;

        loop {
            // A new watch each time, because a Raft snapshot ends the old one.
            let range = KeyRange::key(records::shared_key::<S>());
            let mut watcher = self.store.watch(Keyspace::Internal, range, 0)?;
            let mut has_failed = false;

            if let Some(shared) = records::shared::<S>(&self.store) {
                let result = self.apply(&shared).await.map_err(|error| format!("{error:#}"));
                job.get_or_insert_with(|| BackgroundJob::new(S::JOB)).record(&result);
                has_failed = result.is_err();
                self.report(Outcome { id: shared.id, error: result.err() }).await?;
            } else if self.store.members().voters.iter().eq([&self.store.member_id()]) {
                self.share_installed().await?;
            }

            tokio::select! {
                _ = watcher.next() => {}
                () = sleep(RETRY_DELAY), if has_failed => {}
            }
        }
    }

    /// Passes the settings that a restore has taken from a kit on to the masters that will join.
    async fn share_installed(&self) -> anyhow::Result<()> {
        let Some(id) = self.blocking(|this| this.files.installed_id::<S>()).await? else {
            return Ok(());
        };
        records::share(&self.store, &Shared { id, settings: self.running().await? }, 0).await
    }

    async fn apply(&self, shared: &Shared<S>) -> anyhow::Result<()> {
        if self.blocking(|this| this.files.installed_id::<S>()).await?.as_ref() == Some(&shared.id)
        {
            ensure!(
                shared.settings.is_in_effect(&self.running().await?),
                "this master does not run with the {} settings {} in {}. Remove any flag, variable or later \
                 drop-in file that overrides them, and restart clusterd",
                S::NAME,
                shared.id,
                self.files.drop_in::<S>().display()
            );
            return Ok(());
        }

        let _reloading = RELOADING.lock().await;
        self.wait_for_turn(&shared.id).await;
        let id = shared.id.clone();
        let settings = shared.settings.clone();
        let earlier = self.blocking(move |this| settings.install(&id, &this.files)).await?;

        // A reload that succeeds stops this task. Settings that it refuses would also keep the master from
        // starting.
        tracing::info!(id = shared.id, "reloading with the cluster's {} settings", S::NAME);
        let result = self_reload::reload(&self.options.data_dir).await;
        if result.is_err() {
            self.blocking(move |this| this.files.undo::<S>(earlier.as_deref())).await?;
        }
        Ok(result?)
    }

    /// Waits until it is this master's turn to reload. The masters reload in the order of their IDs, so that
    /// the others keep the quorum.
    async fn wait_for_turn(&self, id: &str) {
        let own = self.store.member_id();
        let mut since = Instant::now();

        loop {
            sleep(TURN_CHECK_INTERVAL).await;
            let voters = self.store.members().voters.clone();
            if !voters.contains(&own) || are_masters_reloading(&self.store) {
                since = Instant::now();
                continue;
            }

            let earlier = Vec::from_iter(voters.into_iter().filter(|member| *member < own));
            let are_done = earlier.iter().all(|member| {
                records::read::<Outcome>(&self.store, &records::outcome_key::<S>(*member))
                    .is_some_and(|outcome| outcome.id == id)
            });
            if are_done || since.elapsed() > TURN * earlier.len() as u32 {
                return;
            }
        }
    }

    async fn report(&self, outcome: Outcome) -> anyhow::Result<()> {
        let key = records::outcome_key::<S>(self.store.member_id());
        if records::read(&self.store, &key).as_ref() == Some(&outcome) {
            return Ok(());
        }
        records::write(&self.store, &key, &outcome).await
    }

    async fn running(&self) -> anyhow::Result<S> {
        self.blocking(|this| S::running(&this.options, &this.store)).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let this = self.clone();
        spawn_blocking(move || work(&this)).await?
    }
}
