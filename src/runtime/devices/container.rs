//! Collects what a container needs to use its devices, and adds that to its spec.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::cdi::{self, CdiError};
use super::messages::DeviceAccess;
use crate::reconcile::EventType;
use crate::runtime::Kubelet;
use crate::runtime::engine::{ContainerSpec, Device, Mount};
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::volumes::system::run_on_blocking_thread;

/// What device plugins and CDI specs add to a container.
#[derive(Debug, Default)]
pub(crate) struct ContainerDevices {
    /// Environment variables as "NAME=value". The pod's own variables override them.
    env: Vec<String>,
    /// The variables of CDI specs, which override those of the pod, as upstream.
    cdi_env: Vec<String>,
    mounts: Vec<Mount>,
    devices: Vec<Device>,
    groups: Vec<u32>,
    /// The CDI devices that the engine resolves.
    cdi_names: Vec<String>,
}

impl ContainerDevices {
    /// Adds the response of a device plugin.
    pub(super) async fn add(
        &mut self,
        kubelet: &Kubelet,
        model: &PodModel,
        unit: &PodContainer,
        access: DeviceAccess,
    ) -> Result<()> {
        if let Err(error) = self.add_cdi_devices(kubelet, cdi_names(&access)).await {
            // Plugins often describe a device in two ways, to suit runtimes with and without CDI.
            if access.env.is_empty() && access.devices.is_empty() {
                return Err(error);
            }
            let message = format!(
                "The container gets only the plugin's variables, mounts and device nodes: {error}"
            );
            kubelet.record_container_event(model, unit, EventType::Warning, "CDISkipped", message);
        }

        self.env.extend(access.env.iter().map(|(name, value)| format!("{name}={value}")));
        for mount in access.mounts {
            self.mounts.push(Mount {
                source: mount.host_path,
                target: mount.container_path,
                read_only: mount.read_only,
                ..Mount::default()
            });
        }

        for node in access.devices {
            let source = node.host_path;
            let target =
                if node.container_path.is_empty() { source.clone() } else { node.container_path };
            let read_only = !node.permissions.is_empty() && !node.permissions.contains('w');
            self.devices.push(Device { source, target, read_only });
        }
        Ok(())
    }

    /// Applies the specs here if it can, so that all releases of Docker behave alike.
    pub(super) async fn add_cdi_devices(
        &mut self,
        kubelet: &Kubelet,
        names: Vec<String>,
    ) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }

        let mut directories = kubelet.engine.features().await?.cdi_directories;
        let engine_has_cdi = !directories.is_empty();
        if !engine_has_cdi {
            directories = cdi::DIRECTORIES.map(PathBuf::from).into();
        }

        let wanted = names.clone();
        let searched = directories.clone();
        match run_on_blocking_thread(move || Ok(cdi::resolve(&wanted, &searched))).await? {
            Ok(edits) => {
                self.cdi_env.extend(edits.env);
                self.mounts.extend(edits.mounts);
                self.devices.extend(edits.devices);
                self.groups.extend(edits.groups);
            }
            Err(CdiError::NeedsEngine { .. } | CdiError::DeviceNode { .. }) if engine_has_cdi => {
                self.cdi_names.extend_from_slice(&names);

                // Docker does not pass the variables of a spec to `exec`, and so not to probes.
                let env = run_on_blocking_thread(move || Ok(cdi::variables(&names, &directories)));
                self.cdi_env.extend(env.await??);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    pub(in crate::runtime) fn apply(mut self, spec: &mut ContainerSpec) {
        // Of several variables with one name, the last counts.
        self.env.append(&mut spec.env);
        self.env.append(&mut self.cdi_env);
        spec.env = self.env;
        spec.groups.extend(self.groups.iter().map(u32::to_string));
        spec.cdi_devices = self.cdi_names;

        // Docker rejects duplicates. The pod's own mounts and devices take precedence.
        for mount in self.mounts {
            if spec.mounts.iter().all(|known| known.target != mount.target) {
                spec.mounts.push(mount);
            }
        }
        for device in self.devices {
            if spec.devices.iter().all(|known| known.target != device.target) {
                spec.devices.push(device);
            }
        }
    }
}

/// Returns the CDI devices of a plugin's response, each once.
fn cdi_names(access: &DeviceAccess) -> Vec<String> {
    let listed = access.cdi_devices.iter().map(|device| device.name.as_str());
    let annotations = access.annotations.iter();
    let annotations = annotations.filter(|(key, _)| key.starts_with(cdi::ANNOTATION_PREFIX));
    let annotated = annotations.flat_map(|(_, names)| names.split(','));

    let mut names = Vec::new();
    for name in listed.chain(annotated).map(str::to_owned) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Removes the mounts of the volumes that the pod's annotation names as devices, and returns those devices.
/// A bind mount would show a device, but the container's cgroup would forbid opening it.
///
/// Only a `hostPath` can be a device, so Pod Security and other policies on host paths apply.
pub(in crate::runtime) async fn take_host_devices(
    model: &PodModel,
    unit: &PodContainer,
    spec: &mut ContainerSpec,
) -> Result<Vec<Device>> {
    let mut devices = Vec::new();
    for wanted in unit.spec.volume_mounts.iter().flatten() {
        if !model.is_device_volume(&wanted.name) {
            continue;
        }

        let mut volumes = model.spec().volumes.iter().flatten();
        let volume = volumes.find(|volume| volume.name == wanted.name);
        let position = spec.mounts.iter().position(|mount| mount.target == wanted.mount_path);
        let position = position.filter(|_| volume.is_some_and(|volume| volume.host_path.is_some()));
        let position = position.with_context(|| {
            format!("the device {:?} must be a hostPath with an absolute mountPath", wanted.name)
        })?;

        let Mount { source, target, read_only, .. } = spec.mounts.remove(position);
        let path = tokio::fs::canonicalize(&source).await;
        let path = path.with_context(|| format!("cannot find the device {source}"))?;
        ensure!(path.starts_with("/dev"), "the device {source} is not in /dev");

        devices.push(Device { source: path.display().to_string(), target, read_only });
    }
    Ok(devices)
}
