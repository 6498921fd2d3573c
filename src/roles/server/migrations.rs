//! The migrations of the replicated data. `stdx::migrations` has those of a host's data directory.
//!
//! Nothing records that a migration has run. Each one looks for its old data at every start, so it also
//! converts a restored cluster snapshot, and what the previous release has written after a rollback.
//!
//! Besides [`STEPS`], every master raises the cluster version ([`spawn_version_raise`]), and the controller
//! of stacks takes over those that release 0.4.0 has deployed (`StackTakeover`, in `stacks`).

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::OnceCell;

use super::closings;
use super::components::{Dependencies, Start};
use crate::api::bootstrap;
use crate::cluster::membership::endpoints::version::SaveSnapshot;
use crate::stdx::encoding::format::LAYERED_IMAGES;
use crate::stdx::migrations::is_enabled;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Keyspace, Store};

/// The version that a cluster reaches by itself. It must not exceed what the previous release supports, or
/// an upgrade could not be rolled back.
const LOWEST_VERSION: u32 = LAYERED_IMAGES;

/// What each new leader runs, in this order, between creating the default objects and the controllers.
const STEPS: [(&str, Start); 2] = [
    // Takes from all nodes the rights to routes that release 0.2.0 gave them.
    ("NodeRights", |deps, _| {
        let client = deps.client(&bootstrap::apiserver_user().name);
        Box::pin(async move { Ok(bootstrap::withdraw_node_rights(&*client).await?) })
    }),
    // Records what release 0.4.0 left open and this release closes.
    ("Closings", |deps, tasks| {
        closings::start(deps.client(&bootstrap::apiserver_user().name), deps.informers.of(), tasks);
        Box::pin(async { Ok(()) })
    }),
];

pub(super) async fn run(deps: &Dependencies, tasks: &Tasks) -> anyhow::Result<()> {
    for (name, step) in STEPS {
        if is_enabled(name) {
            step(deps, tasks).await.with_context(|| format!("the migration {name} failed"))?;
        }
    }
    Ok(())
}

/// Raises a cluster of an earlier release to [`LOWEST_VERSION`], and tries again until that succeeds.
///
/// Every master does this, because it writes that version's formats even while the leader runs release
/// 0.4.0. It works in the background, because a master with a full disk must start without the snapshot.
pub(super) fn spawn_version_raise(store: Store, save_snapshot: SaveSnapshot, tasks: &Tasks) {
    if store.cluster_version() >= LOWEST_VERSION || !is_enabled("ClusterVersion") {
        return;
    }

    let raise = Arc::new(VersionRaise { store, save_snapshot, snapshot: OnceCell::new() });
    tasks.spawn_loop("raising the cluster version", RESTART, move || {
        let raise = raise.clone();
        async move {
            raise.attempt().await?;
            std::future::pending().await
        }
    });
}

struct VersionRaise {
    store: Store,
    save_snapshot: SaveSnapshot,
    /// All attempts share one snapshot. More would push the one from before the upgrade out of retention.
    snapshot: OnceCell<PathBuf>,
}

impl VersionRaise {
    async fn attempt(&self) -> anyhow::Result<()> {
        self.store.linearizable_view(Keyspace::Internal).await?;
        let from = self.store.cluster_version();
        if from >= LOWEST_VERSION {
            return Ok(());
        }

        let saved = self.snapshot.get_or_try_init(|| (self.save_snapshot)()).await;
        let snapshot = saved.context("failed to save an upgrade snapshot")?;

        // This cannot be undone, and it asks no other master, since one may be gone for good. That is safe,
        // because a master that does not support this version cannot connect to this release anyway.
        if self.store.raise_cluster_version(LOWEST_VERSION).await? {
            tracing::info!(
                from,
                to = LOWEST_VERSION,
                snapshot = %snapshot.display(),
                "raised the cluster version; a release before 0.4.0 can run only from the snapshot"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Config;

    #[tokio::test]
    async fn an_old_cluster_is_raised_only_after_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let config = Config { ballast_bytes: 0, ..Config::new(dir.path()) };
        let store = Store::open(config, &tasks).await.unwrap();
        store.set_cluster_version(1).await;

        let mut raise = VersionRaise {
            store: store.clone(),
            save_snapshot: Box::new(|| {
                Box::pin(async { Err(anyhow::anyhow!("the disk is full")) })
            }),
            snapshot: OnceCell::new(),
        };
        let error = raise.attempt().await.unwrap_err();
        assert_eq!(error.root_cause().to_string(), "the disk is full");
        assert_eq!(store.cluster_version(), 1);

        let saved = store.clone();
        raise.save_snapshot = Box::new(move || {
            let path = PathBuf::from(format!("version-{}", saved.cluster_version()));
            Box::pin(async { Ok(path) })
        });
        raise.attempt().await.unwrap();
        assert_eq!(raise.snapshot.get(), Some(&PathBuf::from("version-1")));
        assert_eq!(store.cluster_version(), 3);
        tasks.shutdown().await;
    }
}
