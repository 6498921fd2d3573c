//! Applies the shared backup settings on this master, also if it joins later or was off when they changed.
//!
//! A master reloads once for each version of the settings, right after it has written their files. So a
//! reload that falls back to the old process cannot become a loop.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::files::ConfigFiles;
use super::kit::running_settings;
use super::records::{self, Outcome, SHARED, Shared};
use super::settings::Settings;
use crate::api::masters::ca_rotation;
use crate::config::ServerOptions;
use crate::membership::self_reload;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{KeyRange, Keyspace, Store};
use crate::upgrades;

const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a master waits for each master before it, which may be down.
const TURN: Duration = Duration::from_secs(30);
/// It also lets the request or the join that has brought the settings end before the reload.
const TURN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
struct Follower {
    options: Arc<ServerOptions>,
    files: ConfigFiles,
    store: Store,
}

/// Call it when everything else runs, since a process cannot be reloaded before that.
pub(crate) fn start(options: &ServerOptions, store: &Store, tasks: &Tasks) {
    if options.is_rehearsal {
        return;
    }

    let follower = Follower {
        options: Arc::new(options.clone()),
        files: ConfigFiles::of(options),
        store: store.clone(),
    };
    tasks.spawn_loop("backup settings", RESTART, move || follower.clone().run());
}

/// Whether an upgrade or a CA rotation is reloading the masters in an order of its own.
pub(super) fn are_masters_reloading(store: &Store) -> bool {
    upgrades::state::is_running(store) || ca_rotation::check_not_running(store).is_err()
}

impl Follower {
    async fn run(self) -> anyhow::Result<()> {
        let mut job = None;

        loop {
            // A new watch each time, because a Raft snapshot ends the old one.
            let mut watcher = self.store.watch(Keyspace::Internal, KeyRange::key(SHARED), 0)?;
            let mut has_failed = false;

            if let Some(shared) = records::read::<Shared>(&self.store, SHARED) {
                let result = self.apply(&shared).await.map_err(|error| format!("{error:#}"));
                job.get_or_insert_with(|| BackgroundJob::new(JobKind::BACKUP_SETTINGS))
                    .record(&result);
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
        let Some(id) = self.blocking(|this| this.files.installed_id()).await? else {
            return Ok(());
        };
        records::share(&self.store, &Shared { id, settings: self.running().await? }, 0).await
    }

    async fn apply(&self, shared: &Shared) -> anyhow::Result<()> {
        if self.blocking(|this| this.files.installed_id()).await?.as_ref() == Some(&shared.id) {
            return self.files.check_in_use(&shared.id, &shared.settings, &self.running().await?);
        }

        self.wait_for_turn(&shared.id).await;
        let id = shared.id.clone();
        let settings = shared.settings.clone();
        let earlier = self.blocking(move |this| this.files.install(&id, &settings)).await?;

        // A reload that succeeds stops this task. Settings that it refuses would also keep the master from
        // starting.
        tracing::info!(id = shared.id, "reloading with the cluster's backup settings");
        let result = self_reload::reload(&self.options.data_dir).await;
        if result.is_err() {
            self.blocking(move |this| this.files.undo(earlier.as_deref())).await?;
        }
        Ok(result?)
    }

    /// The masters reload in the order of their IDs, so that the others keep the quorum.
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
                records::read::<Outcome>(&self.store, &records::outcome_key(*member))
                    .is_some_and(|outcome| outcome.id == id)
            });
            if are_done || since.elapsed() > TURN * earlier.len() as u32 {
                return;
            }
        }
    }

    async fn report(&self, outcome: Outcome) -> anyhow::Result<()> {
        let key = records::outcome_key(self.store.member_id());
        if records::read(&self.store, &key).as_ref() == Some(&outcome) {
            return Ok(());
        }
        records::write(&self.store, &key, &outcome).await
    }

    async fn running(&self) -> anyhow::Result<Settings> {
        self.blocking(|this| running_settings(&this.options, &this.store)).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let this = self.clone();
        spawn_blocking(move || work(&this)).await?
    }
}
