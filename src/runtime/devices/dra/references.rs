//! Resolves a container's references to claims into prepared devices.

use k8s_openapi::api::core::v1 as core;

use super::error::ClaimError;
use super::manager::ClaimManager;
use super::messages::PreparedDevice;
use crate::model::device_claims::pod_claims;
use crate::reconcile::Object;

/// A claim, or one request of it, that a container uses.
pub(crate) struct ContainerClaim {
    /// The name in `allocatedResourcesStatus`: `claim:ENTRY[/REQUEST]`, or an extended resource.
    pub resource: String,
    /// The name of the ResourceClaim.
    pub claim: String,
    pub devices: Vec<ClaimedDevice>,
}

pub(crate) struct ClaimedDevice {
    pub driver: String,
    pub device: PreparedDevice,
}

/// Whether the scheduler has satisfied a pod's extended resource with a claim instead of a device plugin.
pub(in crate::runtime) fn is_backed_by_claim(pod: &core::Pod, resource: &str) -> bool {
    let mut mappings = extended_claim(pod).into_iter().flat_map(|claim| &claim.request_mappings);
    mappings.any(|mapping| mapping.resource_name == resource)
}

fn extended_claim(pod: &core::Pod) -> Option<&core::PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Returns the devices of a container's claims, and fails unless all are prepared.
pub(in crate::runtime) fn container_claims(
    manager: &ClaimManager,
    pod: &core::Pod,
    container: &core::Container,
) -> Result<Vec<ContainerClaim>, ClaimError> {
    let entries = pod_claims(pod);

    let mut found = Vec::new();
    for used in container.resources.iter().flat_map(|all| all.claims.iter().flatten()) {
        let entry = entries.iter().find(|entry| entry.name == used.name);
        let Some(claim) = entry.and_then(|entry| entry.claim_name.clone()) else { continue };

        let request = used.request.as_deref().filter(|request| !request.is_empty());
        let resource = match request {
            Some(request) => format!("claim:{}/{request}", used.name),
            None => format!("claim:{}", used.name),
        };
        let devices = prepared_devices(manager, pod, &claim, request)?;
        found.push(ContainerClaim { resource, claim, devices });
    }

    let Some(extended) = extended_claim(pod) else { return Ok(found) };
    for mapping in &extended.request_mappings {
        if mapping.container_name == container.name {
            let claim = extended.resource_claim_name.clone();
            let devices = prepared_devices(manager, pod, &claim, Some(&mapping.request_name))?;
            found.push(ContainerClaim { resource: mapping.resource_name.clone(), claim, devices });
        }
    }
    Ok(found)
}

fn prepared_devices(
    manager: &ClaimManager,
    pod: &core::Pod,
    claim: &str,
    request: Option<&str>,
) -> Result<Vec<ClaimedDevice>, ClaimError> {
    let records = manager.records.lock();
    let record = records.find_held(pod.uid(), claim).filter(|record| record.has_devices());
    let record = record.ok_or_else(|| ClaimError::NotPrepared(claim.to_owned()))?;

    let mut devices = Vec::new();
    for part in &record.parts {
        for device in part.devices.iter().flatten() {
            if request.is_none_or(|request| belongs_to(device, request)) {
                devices.push(ClaimedDevice { driver: part.driver.clone(), device: device.clone() });
            }
        }
    }
    Ok(devices)
}

/// A driver may name a request with its chosen alternative, as `REQUEST/SUBREQUEST`.
fn belongs_to(device: &PreparedDevice, request: &str) -> bool {
    device.requests.is_empty()
        || device.requests.iter().any(|name| name.split('/').next() == Some(request))
}
