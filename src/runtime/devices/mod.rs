//! The device manager: advertises the devices of device plugins, and assigns them to containers.
//!
//! [`plugin`] registers plugins and follows their device lists, and [`allocation`] assigns devices. A
//! checkpoint file keeps the assignments across restarts of the kubelet.

mod allocation;
pub(crate) mod messages;
mod plugin;
mod registration;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use self::messages::{DeviceAccess, DeviceList};
use self::plugin::Plugin;
use super::volumes::system::run_on_blocking_thread;
use super::{Host, SharedHost, node};
use crate::stdx::files;
use crate::stdx::tasks::RESTART;

pub(super) use allocation::check_admission;
pub(crate) use allocation::prepare_container;

const CHECKPOINT_FILE: &str = "device-allocations.json";
const RESOURCES_MAX: usize = 256;
/// How long a resource keeps its capacity after its plugin has disconnected (as upstream).
const DISCONNECTED_GRACE_PERIOD: Duration = Duration::from_secs(300);

/// The node's device plugins and device allocations.
#[derive(Default)]
pub(crate) struct DeviceManager {
    state: Mutex<DeviceState>,
    /// The content of the checkpoint file. It is locked while the file is written.
    checkpoint: tokio::sync::Mutex<Vec<u8>>,
}

/// The state of all devices. Its serialized form is the checkpoint.
#[derive(Default, Serialize, Deserialize)]
struct DeviceState {
    /// The kernel boot id at the time of the allocations. A reboot ends all containers and may renumber
    /// devices.
    boot_id: String,
    resources: BTreeMap<String, DeviceResource>,
    allocations: Vec<Allocation>,
}

/// An extended resource that a device plugin provides.
#[derive(Default, Serialize, Deserialize)]
struct DeviceResource {
    /// Whether each device is healthy, by id.
    devices: BTreeMap<String, bool>,
    #[serde(skip)]
    plugin: Option<Arc<Plugin>>,
    /// When the plugin was last connected, on the monotonic clock.
    #[serde(skip)]
    disconnected_at: Duration,
    /// Cancels the current plugin's registration when a plugin registers the same resource again.
    #[serde(skip)]
    replaced: CancellationToken,
    /// Serializes allocations of this resource, from selecting devices to recording them.
    #[serde(skip)]
    allocating: Arc<tokio::sync::Mutex<()>>,
}

/// The devices of one resource that a container holds.
#[derive(Clone, Serialize, Deserialize)]
struct Allocation {
    /// The pod's uid.
    pod: String,
    container: String,
    is_init_container: bool,
    resource: String,
    ids: Vec<String>,
    needs_pre_start: bool,
    access: DeviceAccess,
}

impl DeviceManager {
    /// Returns the capacity and the allocatable number of devices, by resource name.
    pub(super) fn capacity(&self, now: Duration) -> BTreeMap<String, (usize, usize)> {
        let count = |known: &DeviceResource| match known.plugin {
            Some(_) => (known.devices.len(), known.devices.values().filter(|ok| **ok).count()),
            None if now < known.disconnected_at + DISCONNECTED_GRACE_PERIOD => {
                (known.devices.len(), 0)
            }
            None => (0, 0),
        };
        let state = self.state.lock();
        state.resources.iter().map(|(name, known)| (name.clone(), count(known))).collect()
    }

    /// Ends the resource's previous registration, and returns the token that will end the new one.
    fn begin_registration(
        &self,
        name: &str,
        stop: &CancellationToken,
    ) -> Result<CancellationToken> {
        let resources = &mut self.state.lock().resources;
        let has_room = resources.len() < RESOURCES_MAX || resources.contains_key(name);
        ensure!(has_room, "the node has {RESOURCES_MAX} device resources already");
        let resource = resources.entry(name.to_owned()).or_default();
        std::mem::replace(&mut resource.replaced, stop.child_token()).cancel();
        Ok(resource.replaced.clone())
    }

    /// Updates a device resource for a plugin, unless a newer plugin registration has replaced that
    /// plugin.
    fn change_resource(
        &self,
        host: &Host,
        name: &str,
        replaced: &CancellationToken,
        change: impl FnOnce(&mut DeviceResource),
    ) {
        if let Some(resource) = self.state.lock().resources.get_mut(name)
            && !replaced.is_cancelled()
        {
            change(resource);
        }
        host.request_node_status_update();
    }

    async fn update_devices(
        &self,
        host: &Host,
        name: &str,
        plugin: &Arc<Plugin>,
        list: DeviceList,
        replaced: &CancellationToken,
    ) {
        let devices = list.devices.into_iter().map(|one| (one.id, one.health == "Healthy"));
        self.change_resource(host, name, replaced, |resource| {
            (resource.devices, resource.plugin) = (devices.collect(), Some(plugin.clone()));
        });
        if let Err(error) = self.write_checkpoint(host).await {
            tracing::warn!("{error:#}");
        }
    }

    fn disconnect(&self, host: &Host, name: &str, replaced: &CancellationToken) {
        self.change_resource(host, name, replaced, |resource| {
            (resource.plugin, resource.disconnected_at) = (None, host.clock.monotonic());
        });
    }

    /// Writes the checkpoint if the state has changed.
    async fn write_checkpoint(&self, host: &Host) -> Result<()> {
        let mut written = self.checkpoint.lock().await;
        let bytes = serde_json::to_vec(&*self.state.lock())?;
        if bytes != *written {
            let (path, content) = (host.config.data_dir.join(CHECKPOINT_FILE), bytes.clone());
            let result = run_on_blocking_thread(move || Ok(files::replace(&path, &content)?)).await;
            result.context("cannot write the device checkpoint")?;
            *written = bytes;
        }
        Ok(())
    }
}

fn read_checkpoint(host: &Host) -> DeviceState {
    let path = host.config.data_dir.join(CHECKPOINT_FILE);
    let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let mut state: DeviceState = read.unwrap_or_else(|error| {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "ignoring the unreadable device checkpoint");
        }
        DeviceState::default()
    });
    let boot_id = node::boot_id();
    if state.boot_id != boot_id {
        (state.boot_id, state.allocations) = (boot_id, Vec::new());
    }
    for resource in state.resources.values_mut() {
        resource.disconnected_at = host.clock.monotonic();
    }
    state
}

/// Reads the checkpoint and opens the registration socket.
pub(super) fn start(host: &SharedHost) {
    *host.devices().state.lock() = read_checkpoint(host);
    let shared = host.clone();
    host.tasks.spawn_loop("device plugin registration", RESTART, move || {
        plugin::accept_registrations(shared.clone())
    });
}
