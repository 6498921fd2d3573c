//! What devices change in a pod's status: their health, and the moment at which the pod has finished.

use k8s_openapi::api::core::v1 as core;

use super::dra::container_claims;
use super::manager::DeviceManager;
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::pod::model::PodModel;

const UNHEALTHY: &str = "Unhealthy";

/// Adds `allocatedResourcesStatus` to a computed status, and holds back a terminal phase if necessary.
pub(in crate::runtime) fn complete_status(
    kubelet: &Kubelet,
    model: &PodModel,
    status: &mut core::PodStatus,
) {
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if has_ended && kubelet.devices.claims.is_held_by(model.pod.uid()) {
        // A terminal phase frees the claims for other pods, so it waits until they are unprepared.
        let old = model.pod.status.clone().unwrap_or_default();
        status.phase = old.phase;
        status.reason = old.reason;
        status.message = old.message;
    }

    for container in status.container_statuses.iter_mut().flatten() {
        // A finished pod keeps the last health of its devices, which may explain its failure.
        let old = model.old_status(&container.name);
        let mut all =
            old.and_then(|old| old.allocated_resources_status.clone()).unwrap_or_default();

        if let Some(unit) = model.unit(&container.name).filter(|_| !model.is_terminal()) {
            let mut current = Vec::new();
            add_plugin_devices(&mut current, &kubelet.devices, &model.pod, unit.name());
            add_claimed_devices(&mut current, &kubelet.devices, &model.pod, &unit.spec);

            all.retain(|old| current.iter().all(|new| new.name != old.name));
            all.append(&mut current);
        }
        container.allocated_resources_status = Some(all).filter(|all| !all.is_empty());
    }
}

fn add_plugin_devices(
    all: &mut Vec<core::ResourceStatus>,
    manager: &DeviceManager,
    pod: &core::Pod,
    container: &str,
) {
    let state = manager.state.lock();
    let allocations = state.allocations.iter();

    for own in allocations.filter(|one| one.pod == pod.uid() && one.container == container) {
        let connected = state.resources.get(&own.resource).filter(|known| known.plugin.is_some());
        for id in &own.ids {
            let is_healthy = connected.and_then(|known| known.devices.get(id).copied());
            add_device(all, &own.resource, device_health(id.clone(), is_healthy, None));
        }
    }
}

fn add_claimed_devices(
    all: &mut Vec<core::ResourceStatus>,
    manager: &DeviceManager,
    pod: &core::Pod,
    container: &core::Container,
) {
    for used in container_claims(&manager.claims, pod, container).unwrap_or_default() {
        for claimed in used.devices {
            let device = &claimed.device;
            let id = match device.cdi_names.first() {
                Some(name) => name.clone(),
                None => format!("{}/{}/{}", claimed.driver, device.pool, device.name),
            };

            let health = manager.claims.health(&claimed.driver, device);
            add_device(all, &used.resource, device_health(id, health.is_healthy, health.message));
        }
    }
}

fn device_health(
    resource_id: String,
    is_healthy: Option<bool>,
    message: Option<String>,
) -> core::ResourceHealth {
    let health = match is_healthy {
        Some(true) => "Healthy",
        Some(false) => UNHEALTHY,
        None => "Unknown",
    };
    core::ResourceHealth { resource_id, health: Some(health.to_owned()), message }
}

fn add_device(all: &mut Vec<core::ResourceStatus>, resource: &str, device: core::ResourceHealth) {
    let Some(known) = all.iter_mut().find(|known| known.name == resource) else {
        all.push(core::ResourceStatus { name: resource.to_owned(), resources: Some(vec![device]) });
        return;
    };

    // The API allows each id once, but devices may share a CDI name. A broken one must not be hidden.
    let devices = known.resources.get_or_insert_default();
    match devices.iter_mut().find(|known| known.resource_id == device.resource_id) {
        Some(known) if device.health.as_deref() == Some(UNHEALTHY) => *known = device,
        Some(_) => {}
        None => devices.push(device),
    }
}
