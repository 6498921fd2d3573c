//! Has the drivers prepare a pod's claims, before its sandbox is created.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::resource::v1::ResourceClaim;
use tokio_util::sync::CancellationToken;

use super::checkpoint::{ClaimRecord, DriverPart, Progress, Records};
use super::error::ClaimError;
use super::manager::ClaimManager;
use super::messages::ResourceClaimId;
use super::metrics;
use super::plugin::Outcome;
use crate::client::Target;
use crate::model::device_claims::{check_owner, is_reserved_for, pod_claims};
use crate::reconcile::{EventType, Object};
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, Kubelet};

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Prepares all claims of a pod, also those that no container uses. `is_adopted` tells that its sandbox runs
/// already.
pub(in crate::runtime) async fn prepare_claims(
    kubelet: &Kubelet,
    model: &PodModel,
    is_adopted: bool,
    stop: &CancellationToken,
) -> Result<(), ClaimError> {
    if pod_claims(&model.pod).is_empty() {
        return Ok(());
    }

    let started = Instant::now();
    // Boxed, because few pods have claims and every setup would carry this state.
    let result = Box::pin(prepare(kubelet, &model.pod, is_adopted, stop)).await;
    metrics::record_operation("PrepareResources", started, result.is_err());

    if let Err(error) = &result
        && !stop.is_cancelled()
    {
        let message = format!("Failed to prepare dynamic resources: {error}");
        kubelet.pod_event(model, EventType::Warning, "FailedPrepareDynamicResources", message);
    }
    result
}

async fn prepare(
    kubelet: &Kubelet,
    pod: &core::Pod,
    is_adopted: bool,
    stop: &CancellationToken,
) -> Result<(), ClaimError> {
    let manager = &kubelet.devices.claims;
    let wanted = stop.run_until_cancelled(find_claims(kubelet, pod)).await;
    let wanted = wanted.ok_or(ClaimError::Terminating)??;

    // A running pod needs neither its drivers nor a master after a restart of the kubelet.
    if is_adopted && manager.is_held_by(pod.uid()) && wanted.iter().all(ClaimRecord::has_devices) {
        return Ok(());
    }

    // Nothing is recorded while a driver is missing, so that the pod can be deleted without that driver.
    for record in &wanted {
        for part in &record.parts {
            manager.wait_for_plugin(&part.driver).await?;
        }
    }

    let claims: Vec<ResourceClaimId> = wanted.iter().map(|record| record.claim.clone()).collect();
    let turns = stop.run_until_cancelled(manager.take_turns(&claims)).await;
    let _turns = turns.filter(|_| !stop.is_cancelled()).ok_or(ClaimError::Terminating)?;

    add_pod(&mut manager.records.lock(), pod.uid(), wanted)?;
    manager.write_checkpoint(kubelet).await?;

    // A deletion does not cancel these calls, or a driver might finish one after it has unprepared.
    let drivers = manager.records.lock().drivers_of(pod.uid());
    for driver in drivers {
        call_driver(manager, pod.uid(), &driver).await?;
    }
    manager.write_checkpoint(kubelet).await
}

/// Returns the records that the pod has, and new ones for its other claims.
async fn find_claims(kubelet: &Kubelet, pod: &core::Pod) -> Result<Vec<ClaimRecord>, ClaimError> {
    let mut found = Vec::new();
    for entry in pod_claims(pod) {
        if entry.is_unneeded {
            continue;
        }
        let name = entry.claim_name.ok_or(ClaimError::NotCreated(entry.name))?;

        let known = kubelet.devices.claims.records.lock().find_held(pod.uid(), &name).cloned();
        let record = match known {
            Some(record) => Ok(record),
            None => read_claim(kubelet, pod, &name, entry.is_generated).await,
        };
        found.push(record.map_err(|cause| ClaimError::Unusable { claim: name, cause })?);
    }
    Ok(found)
}

/// Reads a claim from a master, and checks that the pod may use it.
async fn read_claim(
    host: &Host,
    pod: &core::Pod,
    name: &str,
    is_generated: bool,
) -> anyhow::Result<ClaimRecord> {
    let target = Target::object(&ResourceClaim::gvr(), pod.namespace(), name);
    let response = tokio::time::timeout(READ_TIMEOUT, host.client.get(&target)).await;
    let object = ResourceClaim::from_value(response.context("no master answers")??)?;

    if is_generated {
        check_owner(&object, pod)?;
    }
    let allocated = object.status.as_ref().and_then(|status| status.allocation.as_ref());
    let allocated =
        allocated.context("it is not allocated; only the scheduler allocates claims")?;
    ensure!(is_reserved_for(&object, pod.uid()), "it is not reserved for this pod");

    let mut allocation = BTreeSet::new();
    let mut parts = Vec::<DriverPart>::new();
    for one in allocated.devices.iter().flat_map(|devices| devices.results.iter().flatten()) {
        let driver = one.driver.clone();
        let share = one.share_id.as_deref().unwrap_or_default();
        allocation.insert(format!("{} {driver} {} {} {share}", one.request, one.pool, one.device));

        if parts.iter().all(|part| part.driver != driver) {
            parts.push(DriverPart { driver, devices: None, progress: Progress::Unprepared });
        }
    }

    let claim = ResourceClaimId {
        namespace: pod.namespace().to_owned(),
        uid: object.uid().to_owned(),
        name: name.to_owned(),
    };
    Ok(ClaimRecord { claim, allocation, pods: BTreeSet::new(), parts })
}

/// Records that a pod uses all of these claims, or none of them.
fn add_pod(records: &mut Records, pod: &str, wanted: Vec<ClaimRecord>) -> Result<(), ClaimError> {
    for new in &wanted {
        check_no_predecessor(records, new)?;
    }

    for new in wanted {
        match records.claims.iter_mut().find(|known| known.claim == new.claim) {
            Some(known) => {
                known.pods.insert(pod.to_owned());
            }
            None => records.claims.push(ClaimRecord { pods: [pod.to_owned()].into(), ..new }),
        }
    }
    Ok(())
}

/// A forced deletion frees a pod's claim in the API while the node still has it prepared.
fn check_no_predecessor(records: &Records, new: &ClaimRecord) -> Result<(), ClaimError> {
    let ResourceClaimId { namespace, uid, name } = &new.claim;
    let mut known = records.claims.iter();

    match known.find(|old| old.claim.namespace == *namespace && old.claim.name == *name) {
        Some(old) if old.claim.uid != *uid => {
            Err(ClaimError::Replaced { claim: name.clone(), uid: old.claim.uid.clone() })
        }
        Some(old) if old.allocation != new.allocation => Err(ClaimError::Reallocated(name.clone())),
        _ => Ok(()),
    }
}

async fn call_driver(manager: &ClaimManager, pod: &str, driver: &str) -> Result<(), ClaimError> {
    let claims = manager.records.lock().begin_call(pod, driver, Progress::Prepared);
    if claims.is_empty() {
        return Ok(());
    }

    let plugin = manager.wait_for_plugin(driver).await?;
    for Outcome { claim, result } in plugin.prepare(claims).await? {
        if let Some(part) = manager.records.lock().part_mut(&claim, driver) {
            part.devices = Some(result?);
            part.progress = Progress::Prepared;
        }
    }
    Ok(())
}
