//! Converts a service's devices, GPUs and runtime.
//!
//! As in Compose, they are not reserved: services share them, and no device plugin is needed.

use std::path::Path;

use k8s_openapi::api::core::v1::VolumeMount;

use super::environment::literal_variable;
use super::storage::{host_path, mount_at};
use super::{Converter, annotate, short_hash};
use crate::compose::project::model::{Device, DeviceRequest};
use crate::object::annotations::DEVICES;

/// Devices that every Linux host has, and that several containers can use at once.
const VIRTUAL_DEVICES: [&str; 7] = [
    "/dev/fuse",
    "/dev/kmsg",
    "/dev/net/tun",
    "/dev/null",
    "/dev/random",
    "/dev/urandom",
    "/dev/zero",
];

/// The runtime of the NVIDIA Container Toolkit, and the variables that tell it what to add to a container.
const NVIDIA_RUNTIME: &str = "nvidia";
const VISIBLE_GPUS: &str = "NVIDIA_VISIBLE_DEVICES";
const DRIVER_CAPABILITIES: &str = "NVIDIA_DRIVER_CAPABILITIES";
const NVIDIA_CAPABILITIES: [&str; 6] =
    ["compat32", "compute", "display", "graphics", "utility", "video"];
/// The runtime also accepts the CDI names that start with this.
const NVIDIA_CDI_PREFIX: &str = "nvidia.com/gpu=";
const GPUS_MAX: u32 = 64;

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(
        "only NVIDIA GPUs can be reserved; list other devices under `devices`, such as /dev/dri"
    )]
    OtherVendor,
    #[error("give count or device_ids, not both")]
    CountAndIds,
    #[error("count is `all` or a number from 1 to {GPUS_MAX}")]
    InvalidCount,
    #[error("`{0}` is not a capability of an NVIDIA GPU")]
    UnknownCapability(String),
}

/// The GPUs of a service.
#[derive(Default)]
struct Gpus {
    /// Indexes, UUIDs, CDI names or `all`.
    ids: Vec<String>,
    capabilities: Vec<String>,
}

impl Gpus {
    fn add(&mut self, request: &DeviceRequest) -> Result<(), RequestError> {
        let DeviceRequest { driver, count, device_ids, capabilities } = request;
        let is_nvidia = match driver.as_deref() {
            None | Some(NVIDIA_RUNTIME) => true,
            Some("cdi") => device_ids.iter().all(|id| id.starts_with(NVIDIA_CDI_PREFIX)),
            Some(_) => false,
        };
        if !is_nvidia {
            return Err(RequestError::OtherVendor);
        }

        for name in capabilities.iter().filter(|name| !matches!(name.as_str(), "gpu" | "nvidia")) {
            if !NVIDIA_CAPABILITIES.contains(&name.as_str()) {
                return Err(RequestError::UnknownCapability(name.clone()));
            }
            self.capabilities.push(name.clone());
        }

        match count.as_deref() {
            Some(_) if !device_ids.is_empty() => return Err(RequestError::CountAndIds),
            None if !device_ids.is_empty() => self.ids.extend_from_slice(device_ids),
            None | Some("all" | "-1") => self.ids.push("all".to_owned()),
            Some(text) => {
                let count = text.parse().ok().filter(|count| (1..=GPUS_MAX).contains(count));
                let count = count.ok_or(RequestError::InvalidCount)?;
                self.ids.extend((0..count).map(|index| index.to_string()));
            }
        }
        Ok(())
    }

    fn visible(&self) -> String {
        if self.ids.iter().any(|id| id == "all") { "all".to_owned() } else { self.ids.join(",") }
    }
}

impl Converter<'_> {
    pub(super) fn convert_devices(&mut self) {
        let service = self.service;
        let mut gpus = Gpus::default();
        let mut volumes = Vec::new();
        for (index, device) in service.devices.iter().enumerate() {
            if device.source.starts_with(NVIDIA_CDI_PREFIX) {
                gpus.ids.push(device.source.clone());
            } else if Path::new(&device.source).starts_with("/dev") {
                volumes.push(self.add_device(device));
            } else {
                let text = "give a path in /dev, or an NVIDIA GPU such as nvidia.com/gpu=all";
                self.refuse(&format!("devices.{index}"), text);
            }
        }
        if !volumes.is_empty() {
            annotate(&mut self.pod_metadata, DEVICES, &volumes.join(","));
        }

        let reserved = &service.deploy.resources.reservations.devices;
        for (key, requests) in
            [("gpus", &service.gpus), ("deploy.resources.reservations.devices", reserved)]
        {
            for (index, request) in requests.iter().enumerate() {
                if let Err(error) = gpus.add(request) {
                    self.refuse(&format!("{key}.{index}"), &error.to_string());
                }
            }
        }

        match service.runtime.as_deref().filter(|runtime| *runtime != "runc") {
            None | Some(NVIDIA_RUNTIME) if !gpus.ids.is_empty() => self.add_gpus(&gpus),
            Some(_) if !gpus.ids.is_empty() => {
                self.refuse("runtime", "GPUs need the runtime nvidia")
            }
            Some(runtime) => self.use_runtime(runtime),
            None => {}
        }

        // Two pods would compete for a serial port, or for the memory of a GPU.
        self.is_exclusive |= self.needs_hardware;
    }

    /// Adds a device of the host, and returns the name of its volume.
    fn add_device(&mut self, device: &Device) -> String {
        let target = device.target.as_ref().unwrap_or(&device.source);
        let name = format!("device-{}", short_hash(target.as_bytes()));
        let is_read_only =
            device.permissions.as_ref().is_some_and(|letters| !letters.contains('w'));

        self.needs_hardware |= !VIRTUAL_DEVICES.contains(&device.source.as_str());
        let mount = VolumeMount { name, ..mount_at(target, is_read_only) };
        self.mount(host_path(&device.source, None), mount)
    }

    /// Sets the variables that Docker sets for `--gpus`.
    fn add_gpus(&mut self, gpus: &Gpus) {
        self.use_runtime(NVIDIA_RUNTIME);

        self.set_variable(VISIBLE_GPUS, &gpus.visible());
        if !gpus.capabilities.is_empty() {
            self.set_variable(DRIVER_CAPABILITIES, &gpus.capabilities.join(","));
        }
    }

    fn set_variable(&mut self, name: &str, value: &str) {
        let variables = self.container.env.get_or_insert_default();
        let own = literal_variable(name, value.to_owned());
        match variables.iter_mut().find(|variable| variable.name == name) {
            Some(earlier) => *earlier = own,
            None => variables.push(own),
        }
    }

    fn use_runtime(&mut self, runtime: &str) {
        self.pod.runtime_class_name = Some(runtime.to_owned());
        self.needs_hardware |= runtime == NVIDIA_RUNTIME;
        if self.cluster.runtimes.contains(runtime) {
            return;
        }

        let advice = match runtime {
            NVIDIA_RUNTIME => "run `nvidia-ctk runtime configure --runtime=docker` on a node",
            _ => "add the runtime to daemon.json on a node",
        };
        let text = format!(
            "the cluster needs a RuntimeClass named {runtime:?}: {advice}, and restart Docker"
        );
        self.warn("runtime", &text);
    }
}
