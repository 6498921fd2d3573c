//! The CSI drivers that are registered on this node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::storage::v1 as storage;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use super::messages::NodeInfo;
use crate::reconcile::Informer;
use crate::reconcile::informer::Subscription;
use crate::runtime::grpc;

/// The CSI drivers that this process has reported to the API, by name, each with the Node's uid at that
/// time. CSINode entries written by a previous process are kept, because their drivers may be about to
/// start.
pub(super) type Reported = BTreeMap<String, (String, Arc<Driver>)>;

/// Timeout of a call to a driver (as upstream).
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A plugin registration socket. The inode and creation time distinguish it from an earlier socket at the
/// same path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RegistrationSocket {
    pub(super) created: (i64, i64),
    pub(super) inode: u64,
    pub(super) path: PathBuf,
}

/// A registered driver.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Driver {
    pub name: String,
    pub info: NodeInfo,
    pub capabilities: Vec<i32>,
    pub endpoint: PathBuf,
}

impl Driver {
    pub async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R> {
        grpc::call(&self.endpoint, &format!("csi.v1.Node/{method}"), request, CALL_TIMEOUT).await
    }
}

/// The CSI drivers registered on a node.
#[derive(Default)]
pub(crate) struct Drivers {
    pub(super) registered: Mutex<BTreeMap<RegistrationSocket, Arc<Driver>>>,
    /// Notified when a driver or a CSIDriver object changes.
    pub(super) changed: watch::Sender<()>,
    /// True once registration has been attempted for the sockets that existed at startup.
    pub(super) scanned: watch::Sender<bool>,
    pub(super) objects: OnceLock<(Informer<storage::CSIDriver>, Subscription)>,
    pub(super) reported: Mutex<Reported>,
}

impl Drivers {
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Asks the drivers with a `nodeAllocatableUpdatePeriodSeconds` for their volume limit now.
    pub fn refresh_volume_limits(&self) {
        self.changed.send_replace(());
    }

    /// Returns the registered drivers by name. If a driver has several sockets, the newest is used.
    pub(super) fn all(&self) -> BTreeMap<String, Arc<Driver>> {
        self.registered.lock().values().map(|one| (one.name.clone(), one.clone())).collect()
    }

    pub(super) async fn get(&self, name: &str) -> Result<Arc<Driver>> {
        if !self.all().contains_key(name) {
            self.scanned.subscribe().wait_for(|done| *done).await.map(drop)?;
        }
        self.all().remove(name).with_context(|| {
            format!("driver name {name} not found in the list of registered CSI drivers")
        })
    }
}
