//! Keeps the anonymous volumes of a stack's container, and the `VOLUME`s of its image, in a PVC.
//!
//! A service has one such PVC for each replica. A new pod takes one that another pod is about to free, or
//! else the one that was freed last. So it finds its predecessor's files, and not those of a replica that was
//! removed earlier, and it never shares them with another replica.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tokio::time::{Instant, sleep};

use super::implied::{POLL_INTERVAL, StackPod};
use crate::model::local_path::ANONYMOUS_VOLUMES_MARKS;
use crate::model::stack::claims::{self, directory_for};
use crate::object::annotations::STARTS_FIRST;
use crate::reconcile::{EventType, Object};
use crate::runtime::Kubelet;
use crate::runtime::engine::{ContainerSpec, Mount};
use crate::runtime::images::populate;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::nested_mounts::normalize_mount_target;
use crate::runtime::volumes::host;
use crate::runtime::volumes::record::VolumeBackend;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// The name under which a pod has the PVC.
pub(in crate::runtime) const VOLUME: &str = "~anonymous";
/// How long a replica of a new version waits to hear that one of the old version stops for it.
const HANDOVER_PATIENCE: Duration = Duration::from_secs(5);

/// Who else has a PVC. A new pod prefers the earlier variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Stopping,
    OtherVersion,
    Nobody,
    /// No pod may take it any more.
    Deletion,
    Replica,
}

/// Mounts a directory of the PVC wherever Docker would mount an anonymous volume.
pub(in crate::runtime) async fn add_mounts(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    spec: &mut ContainerSpec,
) -> Result<()> {
    let Some(pod) = StackPod::new(kubelet, model) else { return Ok(()) };

    // The pod of `stack run` has no PVC of its own, but must see the volumes that it takes from others.
    if model.spec().containers.first().is_some_and(|first| first.name == unit.name()) {
        super::borrowed::add_mounts(pod, unit, spec).await?;
    }
    if !is_main(model, unit) {
        return Ok(());
    }

    let targets = targets(pod, unit, spec).await?;
    if targets.is_empty() {
        return Ok(());
    }
    let root = mount(pod).await.context("cannot provide the anonymous volumes")?;

    let mount_points = kubelet.config.pod_dir(model.pod.uid()).join("volume-subpaths").join(VOLUME);
    for (number, (target, is_filled)) in targets.into_iter().enumerate() {
        let source = mount_points.join(number.to_string());
        let root = root.clone();
        let directory = directory_for(&target);
        let mount_point = source.clone();
        run_on_blocking_thread(move || Ok(host::mount_sub_path(&root, &directory, &mount_point)?))
            .await?;

        let shown = target.display().to_string();
        if is_filled {
            populate::fill_if_empty(kubelet, model, &spec.image, &shown, &source).await?;
        }
        set_source(spec, &target, &source);
    }
    Ok(())
}

/// A webhook may add other containers, which keep Kubernetes' behaviour.
pub(in crate::runtime) fn is_main(model: &PodModel, unit: &PodContainer) -> bool {
    let main = model.spec().containers.first();
    main.is_some_and(|main| main.name == unit.name())
        && claims::anonymous_name_of(&model.pod).is_some()
}

/// Mounts `source` at `target`, in place of what the container has there.
pub(super) fn set_source(spec: &mut ContainerSpec, target: &Path, source: &Path) {
    let source = source.display().to_string();
    match spec.mounts.iter_mut().find(|mount| normalize_mount_target(&mount.target) == target) {
        Some(mount) => mount.source = source,
        None => spec.mounts.push(Mount {
            source,
            target: target.display().to_string(),
            ..Mount::default()
        }),
    }
}

/// Returns the paths of the container's anonymous volumes, and whether an empty one gets the image's files.
async fn targets(
    pod: StackPod<'_>,
    unit: &PodContainer,
    spec: &ContainerSpec,
) -> Result<BTreeSet<(PathBuf, bool)>> {
    let covered =
        BTreeSet::from_iter(spec.mounts.iter().map(|mount| normalize_mount_target(&mount.target)));
    let declared = pod.kubelet.engine.declared_volumes(&spec.image).await?;
    let declared = declared.iter().map(|path| normalize_mount_target(path));
    let mut targets = BTreeSet::from_iter(
        declared.filter(|path| !covered.contains(path)).map(|path| (path, true)),
    );

    for volume in pod
        .model
        .spec()
        .volumes
        .iter()
        .flatten()
        .filter(|volume| claims::stands_for_anonymous(&pod.model.pod, volume))
    {
        let mounts =
            unit.spec.volume_mounts.iter().flatten().filter(|mount| mount.name == volume.name);
        let is_filled = populate::is_to_be_filled(pod.model, &volume.name);
        targets.extend(mounts.map(|mount| (normalize_mount_target(&mount.mount_path), is_filled)));
    }
    Ok(targets)
}

/// Returns the directory of the pod's PVC, which it chooses at the first call.
pub(super) async fn mount(pod: StackPod<'_>) -> Result<PathBuf> {
    if let Some(path) = pod.remount(VOLUME).await? {
        return Ok(path);
    }

    let StackPod { kubelet, model, .. } = pod;
    let first = claims::anonymous_name_of(&model.pod).context("the pod belongs to no service")?;
    let started = Instant::now();
    let mut pause = POLL_INTERVAL;
    loop {
        let lock =
            kubelet.volumes.acquire_named_lock(&format!("{}/{first}", model.pod.namespace())).await;
        if let Some(claim) = choose(pod, &first, started.elapsed() < HANDOVER_PATIENCE).await? {
            let path = pod.mount(VOLUME, &claim).await?;
            return mark_for_rollback(pod).await.map(|()| path);
        }
        drop(lock);

        if pause == POLL_INTERVAL {
            let message = "Waiting for the anonymous volumes of an earlier pod".to_owned();
            kubelet.pod_event(model, EventType::Normal, "WaitingForPredecessor", message);
        }
        pause = (2 * pause).min(Duration::from_secs(1));
        sleep(pause).await;
    }
}

/// Returns the PVC to take, or `None` while one is about to become free.
async fn choose(pod: StackPod<'_>, first: &str, is_patient: bool) -> Result<Option<String>> {
    let all = pod.list(first).await?;
    let mut here = Vec::new();
    for claim in &all {
        let Some(handle) = pod.handle_here(claim).await? else { continue };

        // A pod from a snapshot names the PVC that it had.
        let is_new_to_pod = claims::of_pod(&pod.model.pod).all(|own| own != claim.name());
        if claim.is_deleting() && !is_new_to_pod {
            pod.announce(None).await?;
        }
        let holder = match holder_of(pod, claim) {
            Holder::Nobody if !is_new_to_pod && !claim.is_deleting() => {
                return Ok(Some(claim.name().to_owned()));
            }
            Holder::Nobody | Holder::Stopping if claim.is_deleting() => Holder::Deletion,
            holder => holder,
        };

        let mark = pod.kubelet.config.data_dir.join(ANONYMOUS_VOLUMES_MARKS).join(handle);
        let last_use = tokio::fs::metadata(mark).await.ok().filter(|mark| mark.is_file());
        here.push((holder, Reverse(last_use.and_then(|mark| mark.modified().ok())), claim));
    }

    // The stack's controller makes the only pod of a service stop first.
    let shares = pod.model.pod.annotation(STARTS_FIRST).is_some();
    let free = here.iter().filter(|(holder, ..)| *holder == Holder::Nobody).count();
    let awaits_handover = is_patient || (all.len() - free == 1 && is_alone(pod));
    here.retain(|(holder, _, claim)| match holder {
        Holder::OtherVersion if shares => !claim.is_deleting(),
        Holder::OtherVersion => awaits_handover,
        _ => true,
    });

    match here.into_iter().min_by_key(|(holder, last_use, _)| (*holder, *last_use)) {
        Some((Holder::Nobody, _, claim)) => Ok(Some(claim.name().to_owned())),
        Some((Holder::Stopping | Holder::OtherVersion, _, claim)) => {
            Ok(shares.then(|| claim.name().to_owned()))
        }
        Some((Holder::Deletion, ..)) => Ok(None),
        Some((Holder::Replica, ..)) | None => pod.create(first, &all, None).await.map(Some),
    }
}

fn owner_of(pod: &impl Object) -> Option<String> {
    pod.controller().map(|owner| owner.uid.clone())
}

fn holder_of(pod: StackPod<'_>, claim: &PersistentVolumeClaim) -> Holder {
    let StackPod { kubelet, model, .. } = pod;
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let records = kubelet.volumes.records.filter(|record| Some(record.name.as_str()) == volume);
    let neighbours = kubelet.pods.list(model.pod.namespace());

    let holders = records.iter().filter(|record| record.volume == VOLUME).map(|record| {
        match neighbours.iter().find(|other| other.uid() == record.pod) {
            Some(other) if other.is_deleting() || kubelet.workers.is_stopping(other) => {
                Holder::Stopping
            }
            Some(other) if owner_of(&**other) == owner_of(&*model.pod) => Holder::Replica,
            Some(_) => Holder::OtherVersion,
            None => Holder::Stopping,
        }
    });
    holders.max().unwrap_or(Holder::Nobody)
}

/// Whether the node has no other pod of the same version.
fn is_alone(pod: StackPod<'_>) -> bool {
    let own = &*pod.model.pod;
    let others = pod.kubelet.workers.active_pods();
    !others.iter().any(|other| {
        other.uid() != own.uid() && !other.is_deleting() && owner_of(&**other) == owner_of(own)
    })
}

/// Notes that the node has data which release 0.4.0 would hide. The mark's time is that of the last use.
async fn mark_for_rollback(pod: StackPod<'_>) -> Result<()> {
    let Some(VolumeBackend::LocalPath { handle, .. }) =
        pod.record(VOLUME).map(|record| record.source)
    else {
        return Ok(());
    };

    let marks = pod.kubelet.config.data_dir.join(ANONYMOUS_VOLUMES_MARKS);
    tokio::fs::create_dir_all(&marks).await?;
    Ok(tokio::fs::write(marks.join(handle), pod.model.pod.key().to_string()).await?)
}
