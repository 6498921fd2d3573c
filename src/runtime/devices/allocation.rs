//! Assigns devices to containers, and returns what a container needs to use them.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1 as core;

use super::client::Plugin;
use super::container::ContainerDevices;
use super::dra::{container_claims, is_backed_by_claim};
use super::manager::{Allocation, DeviceState};
use super::messages::{
    AllocateResponse, DeviceAccess, DeviceCandidates, DeviceIds, DeviceIdsByContainer,
    PreferredAllocationRequest,
};
use crate::model::predicates::{amounts, is_terminal, pod_requests};
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};
use crate::runtime::{Host, Kubelet};
use crate::stdx::sort::StableSort;

/// A container did not get its devices of one resource.
#[derive(Debug, thiserror::Error)]
#[error("cannot allocate {resource}: {cause:#}")]
pub(crate) struct AllocationError {
    resource: String,
    cause: anyhow::Error,
}

/// The healthy devices that a pod's container can get.
struct Candidates {
    /// The devices of the pod's finished init containers.
    reusable: Vec<String>,
    free: Vec<String>,
}

/// Allocates a container's devices unless it has them already, and lets their plugins prepare them. Call
/// it before each creation of the container.
pub(in crate::runtime) async fn prepare_container(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
) -> Result<ContainerDevices, AllocationError> {
    let mut all = ContainerDevices::default();
    let limits = amounts(unit.spec.resources.as_ref().and_then(|all| all.limits.as_ref()));
    for (resource, count) in limits {
        if is_backed_by_claim(&model.pod, &resource) {
            continue;
        }

        // Extended resources without a plugin are only counted by the scheduler.
        if count > 0 && kubelet.devices.state.lock().resources.contains_key(&resource) {
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            // Boxed, because few pods have devices and every start would carry this state.
            let added = Box::pin(async {
                let access = prepare_devices(kubelet, model, unit, &resource, count).await?;
                all.add(kubelet, model, unit, access).await
            })
            .await;
            added.map_err(|cause| AllocationError { resource, cause })?;
        }
    }

    add_claimed_devices(&mut all, kubelet, model, unit).await.map_err(|cause| AllocationError {
        resource: "the devices of the container's claims".to_owned(),
        cause,
    })?;
    Ok(all)
}

async fn add_claimed_devices(
    all: &mut ContainerDevices,
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
) -> Result<()> {
    let claims = container_claims(&kubelet.devices.claims, &model.pod, &unit.spec)?;

    let mut names = Vec::new();
    for claimed in claims.into_iter().flat_map(|claim| claim.devices) {
        for name in claimed.device.cdi_names {
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    all.add_cdi_devices(kubelet, names).await
}

async fn prepare_devices(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    resource: &str,
    count: usize,
) -> Result<DeviceAccess> {
    let manager = &kubelet.devices;
    let (plugin, turn) = {
        let state = manager.state.lock();
        let known = state.resources.get(resource).context("the resource is unknown")?;
        (known.plugin.clone(), known.allocating.clone())
    };
    let connected = || plugin.as_deref().context("its device plugin is not registered");

    let turn = turn.lock().await;
    let is_own = |one: &&Allocation| {
        one.pod == model.pod.uid() && one.container == unit.name() && one.resource == resource
    };
    let existing = manager.state.lock().allocations.iter().find(is_own).cloned();
    let allocation = match existing {
        Some(allocation) => allocation,
        None => {
            let allocation = allocate(kubelet, connected()?, model, unit, resource, count).await?;
            manager.state.lock().allocations.push(allocation.clone());
            allocation
        }
    };
    drop(turn);

    // Checkpoint the allocation before the container is created, so that a restarted kubelet knows its
    // devices.
    manager.write_checkpoint(kubelet).await?;

    if allocation.needs_pre_start {
        connected()?.call::<()>("PreStartContainer", &DeviceIds { ids: allocation.ids }).await?;
    }
    Ok(allocation.access)
}

async fn allocate(
    kubelet: &Kubelet,
    plugin: &Plugin,
    model: &PodModel,
    unit: &PodContainer,
    resource: &str,
    count: usize,
) -> Result<Allocation> {
    let Candidates { reusable: mut ids, mut free } = {
        let mut state = kubelet.devices.state.lock();
        state.release_unused_allocations(kubelet);
        state.candidates(resource, model.pod.uid())
    };
    ids.truncate(count);
    if ids.len() + free.len() < count {
        bail!(unavailable_message(resource, count, ids.len() + free.len()));
    }

    if ids.len() < count && plugin.options.get_preferred_allocation_available {
        let candidates = DeviceCandidates {
            available: [&ids[..], &free[..]].concat(),
            must_include: ids.clone(),
            size: i32::try_from(count)?,
        };
        let request = PreferredAllocationRequest { containers: vec![candidates] };
        let response: DeviceIdsByContainer =
            plugin.call("GetPreferredAllocation", &request).await?;
        let preferred: BTreeSet<_> = response.containers.iter().flat_map(|one| &one.ids).collect();
        free.sort_stable_by_key(|id| !preferred.contains(id));
    }
    free.truncate(count - ids.len());
    ids.extend(free);

    let request = DeviceIdsByContainer { containers: vec![DeviceIds { ids: ids.clone() }] };
    let response: AllocateResponse = plugin.call("Allocate", &request).await?;
    let access = response.containers.into_iter().next().context("Allocate returned nothing")?;

    Ok(Allocation {
        pod: model.pod.uid().to_owned(),
        container: unit.name().to_owned(),
        is_init_container: unit.kind == ContainerKind::Init,
        resource: resource.to_owned(),
        ids,
        needs_pre_start: plugin.options.pre_start_required,
        access,
    })
}

fn unavailable_message(resource: &str, requested: usize, available: usize) -> String {
    format!(
        "requested number of devices unavailable for {resource}. Requested: {requested}, Available: \
         {available}"
    )
}

impl DeviceState {
    /// Releases the devices of pods that have terminated or no longer exist.
    fn release_unused_allocations(&mut self, host: &Host) {
        if host.pods.progress().synced {
            let pods = host.pods.list("");
            let is_live = |uid: &str| pods.iter().any(|pod| pod.uid() == uid && !is_terminal(pod));
            self.allocations.retain(|allocation| is_live(&allocation.pod));
        }
    }

    fn candidates(&self, resource: &str, pod: &str) -> Candidates {
        let mut reusable = BTreeSet::new();
        let mut taken = BTreeSet::new();
        for one in self.allocations.iter().filter(|one| one.resource == resource) {
            match one.pod == pod && one.is_init_container {
                true => reusable.extend(&one.ids),
                false => taken.extend(&one.ids),
            }
        }

        let devices = self.resources.get(resource).into_iter().flat_map(|known| &known.devices);
        let usable = devices.filter(|(id, is_healthy)| **is_healthy && !taken.contains(id));
        let (reusable, free) =
            usable.map(|(id, _)| id.clone()).partition(|id| reusable.contains(id));
        Candidates { reusable, free }
    }
}

/// Returns upstream's reason and message if a connected plugin has too few devices left for a new pod.
/// Without its plugin the pod waits instead, because plugins start later than the kubelet.
pub(in crate::runtime) fn check_admission(
    kubelet: &Kubelet,
    pod: &core::Pod,
) -> Option<(String, String)> {
    let mut state = kubelet.devices.state.lock();
    if state.resources.is_empty() {
        return None;
    }

    state.release_unused_allocations(kubelet);
    pod_requests(pod).into_iter().find_map(|(resource, count)| {
        state.resources.get(&resource)?.plugin.as_ref()?;
        let Candidates { reusable, free } = state.candidates(&resource, pod.uid());
        let available = reusable.len() + free.len();
        let count = usize::try_from(count).ok()?;

        let is_known = state.allocations.iter().any(|one| one.pod == pod.uid());
        (available < count && !is_known && !is_backed_by_claim(pod, &resource)).then(|| {
            let cause = unavailable_message(&resource, count, available);
            let message = format!("Allocate failed due to {cause}, which is unexpected");
            ("UnexpectedAdmissionError".to_owned(), message)
        })
    })
}
