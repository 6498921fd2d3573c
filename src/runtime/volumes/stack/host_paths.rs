//! Gives each directory or file that a stack's pod binds a PVC that stands for it.
//!
//! The container still mounts the host's path itself. The PVC keeps it from starting on missing data, and has
//! the data backed up.

use std::path::Path;

use anyhow::{Result, ensure};

use super::implied::StackPod;
use crate::model::stack::claims::host_path_name;
use crate::model::stack::one_off::{EXTRA_VOLUME_PREFIX, is_one_off};
use crate::model::stack::system_paths::may_hold_data;
use crate::reconcile::{EventType, Object};
use crate::runtime::Kubelet;
use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::record::IMPLIED_PREFIX;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// What a path is when a container starts.
#[derive(PartialEq)]
enum Found {
    Data,
    Nothing,
    /// A socket, a device, or a directory that has the node's own files.
    Other,
}

/// Fails if the pod binds a path whose data is missing, outdated or being restored.
///
/// A path that cannot get a PVC only causes an event, because it is no less safe than under Docker.
pub(in crate::runtime) async fn guard(kubelet: &Kubelet, model: &PodModel) -> Result<()> {
    if let Some(failure) = protect(kubelet, model).await? {
        kubelet.pod_event(model, EventType::Warning, "NotBackedUp", format!("{failure:#}"));
    }
    Ok(())
}

/// Like [`guard`], but returns why a path has no PVC.
pub(super) async fn protect(kubelet: &Kubelet, model: &PodModel) -> Result<Option<anyhow::Error>> {
    let Some(pod) = StackPod::new(kubelet, model) else { return Ok(None) };

    let mut failure = None;
    for volume in model.spec().volumes.iter().flatten() {
        let Some(path) = volume.host_path.as_ref().map(|source| Path::new(&source.path)) else {
            continue;
        };
        if is_one_off(&*model.pod) && volume.name.starts_with(EXTRA_VOLUME_PREFIX) {
            continue;
        }
        let name = format!("{IMPLIED_PREFIX}{}", volume.name);

        if may_hold_data(path) && pod.remount(&name).await?.is_none() {
            let unprotected = mount(pod, &name, path).await?;
            failure = unprotected
                .map(|cause| cause.context(format!("{} has no PVC", path.display())))
                .or(failure);
        }
    }
    Ok(failure)
}

async fn mount(pod: StackPod<'_>, volume: &str, path: &Path) -> Result<Option<anyhow::Error>> {
    let found = inspect(pod.kubelet, path).await?;
    if found == Found::Other {
        return Ok(None);
    }

    let first = host_path_name(pod.stack, path);
    let lock = format!("{}/{first}", pod.model.pod.namespace());
    let _lock = pod.kubelet.volumes.acquire_named_lock(&lock).await;
    let claims = match pod.list(&first).await {
        // A pod that has run restarts without a master.
        Err(error) if pod.model.units.iter().any(|unit| pod.model.was_created(unit.name())) => {
            return Ok(Some(error));
        }
        listed => listed?,
    };

    for claim in &claims {
        if pod.handle_here(claim).await?.is_some() {
            if claim.is_deleting() {
                // The annotation of a pod from a snapshot would keep the PVC for ever.
                pod.announce(None).await?;
            }
            ensure!(!claim.is_deleting(), "waiting until the PVC {} is deleted", claim.name());
            return pod.mount(volume, claim.name()).await.map(|_| None);
        }
    }

    // The pod's setup creates the path, and its container's start then creates the PVC.
    if found == Found::Nothing {
        return Ok(None);
    }
    match pod.create(&first, &claims, Some(path)).await {
        Ok(claim) => pod.mount(volume, &claim).await.map(|_| None),
        Err(error) => Ok(Some(error)),
    }
}

async fn inspect(kubelet: &Kubelet, path: &Path) -> Result<Found> {
    let docker = kubelet.engine_info.read().root.clone().into();
    let own = [kubelet.volumes.storage_dir.clone(), kubelet.config.data_dir.clone(), docker];
    let path = path.to_owned();

    run_on_blocking_thread(move || {
        let Ok(path) = path.canonicalize() else { return Ok(Found::Nothing) };
        let mut own = own.iter().filter_map(|own| own.canonicalize().ok());
        let is_own = own.any(|own| own.starts_with(&path) || path.starts_with(&own));

        let is_data = (path.is_dir() || path.is_file()) && may_hold_data(&path) && !is_own;
        Ok(if is_data { Found::Data } else { Found::Other })
    })
    .await
}
