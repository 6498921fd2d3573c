//! Backs up, restores, moves and replicates the data of local-path volumes.
//!
//! The leader decides, and the nodes do the work ([`calls`]). Data between two nodes passes through the
//! leader, so nodes need no access to each other, and a node that has lost a volume cannot send anything
//! for it.
//!
//! | module | purpose |
//! |---|---|
//! | [`claims`] | scheduled backups, standby copies and automatic failover, with the claims' conditions |
//! | [`operations`] | carries out VolumeOperations |
//! | [`repository`] | lists, verifies and prunes the repository |
//! | [`inventory`], [`mirror`] | learn the nodes' copies, and show the [`catalog`] as VolumeBackups |
//!
//! Copying takes too long for a reconcile, so it runs in tasks, which [`lanes`] keeps apart. What a new
//! leader needs to go on is in the operation's status and the PersistentVolume's annotations ([`volume`]).

mod calls;
mod catalog;
mod claims;
mod error;
mod inventory;
mod lanes;
mod mirror;
mod operations;
mod placement;
mod repository;
mod retention;
mod settings;
mod state;
#[cfg(test)]
mod tests;
mod volume;

use std::sync::Arc;

pub(crate) use self::retention::Retention;
pub(crate) use self::settings::{BackupSchedule, BackupSettings, RepositoryAccess};
use self::state::State;
use super::common::definition::{DefinitionController, OwnKind};
use crate::client::SharedClient;
use crate::client::fan_out::NodeDirectory;
use crate::model::storage::StorageInformers;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::{Executor, Informers, Recorder, driver};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

const KINDS: [OwnKind; 2] = [
    OwnKind {
        controller: "volume-backup-definition",
        name: "volumebackups.storage.clusterd.io",
        definition: include_str!("backups.json"),
    },
    OwnKind {
        controller: "volume-operation-definition",
        name: "volumeoperations.storage.clusterd.io",
        definition: include_str!("operations.json"),
    },
];

pub(crate) struct Context {
    /// A client of [`crate::object::storage_class::DATA_CONTROLLER`].
    pub client: SharedClient,
    pub informers: Informers,
    pub clock: SharedClock,
    pub directory: Arc<dyn NodeDirectory>,
    /// `None` without `--volume-backup-repository`.
    pub backups: Option<BackupSettings>,
}

/// Runs the controllers until `tasks` shut down.
pub(crate) fn start(context: Context, tasks: &Tasks) {
    let Context { client, informers, clock, directory, backups } = context;
    let recorder = Recorder::new(client.clone(), clock.clone(), tasks, "volume-data", "");
    let executor = Executor::new(client.clone(), informers.clone(), recorder.clone());

    for kind in KINDS {
        let controller = DefinitionController::new(kind, &informers, tasks);
        driver::start(tasks, Arc::new(controller), executor.clone());
    }

    let state = Arc::new(State {
        caches: StorageInformers::new(&informers),
        operations: watch_when_defined(informers.client(), tasks),
        nodes: calls::Nodes::new(directory),
        catalog: catalog::Catalog::default(),
        lanes: Arc::default(),
        repository_use: tokio::sync::RwLock::default(),
        tasks: tasks.clone(),
        client,
        clock,
        recorder,
        backups,
    });
    super::common::pods::index_by_node(&state.caches.pods);

    let claims = claims::ClaimController::new(state.clone());
    driver::start(tasks, Arc::new(claims), executor.clone());

    let operations = operations::OperationController::new(state.clone());
    driver::start(tasks, Arc::new(operations), executor.clone());

    let inventory = inventory::InventoryController { state: state.clone() };
    driver::start(tasks, Arc::new(inventory), executor.clone());

    let mirror = mirror::MirrorController::new(state.clone(), &informers, tasks);
    driver::start(tasks, Arc::new(mirror), executor);

    repository::start(state, tasks);
}
