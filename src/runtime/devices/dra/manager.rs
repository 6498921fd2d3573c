//! The claims that the node's pods use, and the registered plugins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

use super::checkpoint::{self, Records};
use super::error::ClaimError;
use super::health::Health;
use super::messages::{DeviceId, PreparedDevice, ResourceClaimId};
use super::plugin::Plugin;
use crate::reconcile::EventType;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::{Host, grpc};
use crate::stdx::os::files;

/// How long a pod waits for a plugin, which a kubelet that has just started may not have found yet.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct ClaimManager {
    pub(super) records: Mutex<Records>,
    /// In the order of registration.
    pub(super) plugins: Mutex<Vec<Arc<Plugin>>>,
    pub(super) plugin_added: watch::Sender<()>,
    /// The uids of the deleted pods whose claims a task is releasing.
    pub(super) orphans: Mutex<BTreeSet<String>>,
    /// Serializes the work on each claim, by `NAMESPACE/NAME`.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// The content of the checkpoint file. It is locked while the file is written.
    written: tokio::sync::Mutex<Vec<u8>>,
}

impl ClaimManager {
    /// Whether a driver may have prepared a claim for the pod with this uid.
    pub(in crate::runtime) fn is_held_by(&self, pod: &str) -> bool {
        self.records.lock().held_by(pod).next().is_some()
    }

    pub(in crate::runtime) fn write_metrics(&self, out: &mut String) {
        super::metrics::write(&self.records.lock(), out);
    }

    /// Returns the uids of the pods that hold a claim.
    pub(in crate::runtime) fn pod_uids(&self) -> BTreeSet<String> {
        self.records.lock().claims.iter().flat_map(|record| &record.pods).cloned().collect()
    }

    pub(in crate::runtime) fn health(&self, driver: &str, device: &PreparedDevice) -> Health {
        let id = DeviceId { pool: device.pool.clone(), name: device.name.clone() };
        let plugins = self.plugins_of(driver);
        plugins.iter().find_map(|plugin| plugin.health.lock().get(&id)).unwrap_or_default()
    }

    /// Returns a driver's plugins, the newest first.
    pub(super) fn plugins_of(&self, driver: &str) -> Vec<Arc<Plugin>> {
        self.plugins.lock().iter().rev().filter(|plugin| plugin.driver == driver).cloned().collect()
    }

    /// Returns a driver's newest plugin that runs. One that has crashed leaves its socket behind.
    pub(super) async fn running_plugin(&self, driver: &str) -> Option<Arc<Plugin>> {
        for plugin in self.plugins_of(driver) {
            if grpc::is_listening(&plugin.socket).await {
                return Some(plugin);
            }
        }
        None
    }

    pub(super) async fn wait_for_plugin(&self, driver: &str) -> Result<Arc<Plugin>, ClaimError> {
        let deadline = tokio::time::Instant::now() + REGISTRATION_TIMEOUT;
        let mut added = self.plugin_added.subscribe();
        loop {
            if let Some(plugin) = self.running_plugin(driver).await {
                return Ok(plugin);
            }
            if tokio::time::timeout_at(deadline, added.changed()).await.is_err() {
                break;
            }
        }

        let driver = driver.to_owned();
        Err(match self.plugins_of(&driver).first() {
            Some(plugin) => ClaimError::NotRunning { driver, socket: plugin.socket.clone() },
            None => ClaimError::NotRegistered(driver),
        })
    }

    /// Waits until no other pod prepares or unprepares any of these claims.
    pub(super) async fn take_turns(&self, claims: &[ResourceClaimId]) -> Vec<OwnedMutexGuard<()>> {
        self.turns.lock().retain(|_, turn| Arc::strong_count(turn) > 1);

        // All pods lock in the same order, so two cannot wait for each other.
        let keys: BTreeSet<String> =
            claims.iter().map(|claim| format!("{}/{}", claim.namespace, claim.name)).collect();

        let mut guards = Vec::new();
        for key in keys {
            let turn = self.turns.lock().entry(key).or_default().clone();
            guards.push(turn.lock_owned().await);
        }
        guards
    }

    /// An unreadable checkpoint does not stop the node: its pods' claims are prepared again.
    pub(super) fn read_checkpoint(&self, host: &Host) {
        let path = host.config.data_dir.join(checkpoint::FILE);
        match Records::read(&path) {
            Ok(records) => *self.records.lock() = records,
            Err(error) => {
                let message = format!(
                    "{} is ignored: {error}. The claims of deleted pods may stay prepared",
                    path.display()
                );
                tracing::warn!("{message}");
                host.record_node_event(EventType::Warning, "InvalidClaimCheckpoint", &message);
            }
        }
    }

    /// Writes the checkpoint if the records have changed.
    pub(super) async fn write_checkpoint(&self, host: &Host) -> Result<(), ClaimError> {
        let mut written = self.written.lock().await;
        let bytes = serde_json::to_vec(&*self.records.lock());
        let bytes = bytes.map_err(|error| ClaimError::Checkpoint(error.into()))?;

        if bytes != *written {
            let path = host.config.data_dir.join(checkpoint::FILE);
            let content = bytes.clone();
            let result = run_on_blocking_thread(move || Ok(files::replace(&path, &content)?)).await;
            result.map_err(ClaimError::Checkpoint)?;
            *written = bytes;
        }
        Ok(())
    }

    /// For changes that are made again after a restart if they were lost.
    pub(super) async fn try_write_checkpoint(&self, host: &Host) {
        if let Err(error) = self.write_checkpoint(host).await {
            tracing::warn!("{error}");
        }
    }
}
