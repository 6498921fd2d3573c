//! Mounts the anonymous volumes of other services of the stack, as `volumes_from` asks.
//!
//! The other service's pod creates and fills them. Until it has, the container does not start, because it
//! would otherwise write to a directory of its own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::implied::StackPod;
use crate::model::stack::claims::{self, anonymous_name, directory_for, target_of};
use crate::model::stack::pods;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::stack::{LENDERS_MAX, VOLUMES_FROM, VolumesFrom};
use crate::reconcile::Object;
use crate::runtime::engine::{ContainerSpec, Mount};
use crate::runtime::labels;
use crate::runtime::pod::model::PodContainer;
use crate::runtime::pod::nested_mounts::normalize_mount_target;
use crate::runtime::volumes::copies::store;
use crate::runtime::volumes::host;
use crate::runtime::volumes::record::IMPLIED_PREFIX;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// What this node knows of the pods of a service.
enum Instance {
    Absent,
    /// No pod has a container yet.
    Starting,
    Created {
        claim: Option<String>,
        /// The paths at which the container has mounts.
        targets: BTreeSet<PathBuf>,
    },
}

/// Adds the other services' anonymous volumes at the paths where the container has no mount yet.
pub(super) async fn add_mounts(
    pod: StackPod<'_>,
    unit: &PodContainer,
    spec: &mut ContainerSpec,
) -> Result<()> {
    let Some(text) = pod.model.pod.annotation(VOLUMES_FROM) else { return Ok(()) };
    let lenders: Vec<VolumesFrom> = serde_json::from_str(text)
        .with_context(|| format!("cannot read the annotation {VOLUMES_FROM}"))?;
    ensure!(lenders.len() <= LENDERS_MAX, "{VOLUMES_FROM} has more than {LENDERS_MAX} entries");

    for lender in &lenders {
        let mounted = add_mounts_of(pod, lender, pod.model.was_created(unit.name()), spec).await;
        mounted.with_context(|| format!("cannot provide the volumes of {}", lender.service))?;
    }
    Ok(())
}

async fn add_mounts_of(
    pod: StackPod<'_>,
    lender: &VolumesFrom,
    is_restart: bool,
    spec: &mut ContainerSpec,
) -> Result<()> {
    // This name has only letters, digits, dashes and a dot, whatever the annotation has.
    let volume = format!("{IMPLIED_PREFIX}from.{}", anonymous_name(&lender.service));
    let instance = find_instance(pod, &lender.service).await?;
    let root = match pod.remount(&volume).await? {
        Some(root) => root,
        None => match choose_claim(pod, lender, &instance, is_restart).await? {
            Some(claim) => pod.mount(&volume, &claim).await?,
            None => return Ok(()),
        },
    };

    let mut targets = stored_targets(&root).await?;
    if let Instance::Created { targets: current, .. } = &instance {
        // The PVC also keeps the volumes that earlier versions of the service had.
        targets.retain(|target| current.contains(target));
    }
    for mount in &spec.mounts {
        targets.remove(&normalize_mount_target(&mount.target));
    }

    let pod_dir = pod.kubelet.config.pod_dir(pod.model.pod.uid());
    for (number, target) in targets.into_iter().enumerate() {
        let source = pod_dir.join("volume-subpaths").join(&volume).join(number.to_string());
        spec.mounts.push(Mount {
            source: source.display().to_string(),
            target: target.display().to_string(),
            read_only: lender.read_only,
            ..Mount::default()
        });

        let root = root.clone();
        let directory = directory_for(&target);
        run_on_blocking_thread(move || Ok(host::mount_sub_path(&root, &directory, &source)?))
            .await?;
    }
    Ok(())
}

/// Returns the paths for which a PVC has an anonymous volume.
async fn stored_targets(root: &Path) -> Result<BTreeSet<PathBuf>> {
    let root = root.to_owned();
    let directories = run_on_blocking_thread(move || store::entries(&root)).await?;

    let names = directories.iter().filter_map(|directory| directory.file_name()?.to_str());
    Ok(names.map(target_of).filter(|target| target.is_absolute()).collect())
}

/// Looks at the oldest pod of the service that has a container, so that all who ask get the same replica.
async fn find_instance(pod: StackPod<'_>, service: &str) -> Result<Instance> {
    let StackPod { kubelet, model, stack } = pod;
    let mut found = kubelet.pods.list(model.pod.namespace());
    found.retain(|other| {
        other.label(STACK_LABEL) == Some(stack)
            && other.label(SERVICE_LABEL) == Some(service)
            && other.controller().is_some()
            && claims::anonymous_name_of(other).is_some()
            && !other.is_deleting()
    });
    found.sort_by_cached_key(|other| other.metadata.creation_timestamp.clone());

    let first = anonymous_name(service);
    for other in &found {
        // The node lists a pod's PVCs before it creates the container, and reports the container later.
        let status = pods::container(other);
        let Some(status) = status.filter(|status| status.container_id.is_some()) else { continue };

        let containers = kubelet.engine.list(labels::POD_UID, other.uid()).await?;
        let mut targets = BTreeSet::new();
        for container in containers {
            if container.labels.get(labels::CONTAINER) == Some(&status.name) {
                let mounts = kubelet.engine.host_mounts(&container.id).await?;
                targets.extend(mounts.iter().map(|mount| normalize_mount_target(&mount.target)));
            }
        }

        // Every container has mounts such as /etc/hosts, so none means that it has been removed.
        if targets.is_empty() {
            return Ok(Instance::Absent);
        }
        let claim = claims::of_pod(other).find(|name| claims::first_name(name) == first);
        return Ok(Instance::Created { claim: claim.map(str::to_owned), targets });
    }

    let has_ended = found.iter().all(|other| matches!(pods::phase(other), "Succeeded" | "Failed"));
    Ok(if has_ended { Instance::Absent } else { Instance::Starting })
}

/// Returns the PVC with the service's anonymous volumes, or `None` if the service has no such volume.
async fn choose_claim(
    pod: StackPod<'_>,
    lender: &VolumesFrom,
    instance: &Instance,
    is_restart: bool,
) -> Result<Option<String>> {
    if matches!(instance, Instance::Created { claim: None, .. }) {
        return Ok(None);
    }
    ensure!(is_restart || !matches!(instance, Instance::Starting), "waiting until it has started");

    let mut all = match pod.list(&anonymous_name(&lender.service)).await {
        // A container that has run without such volumes restarts without a master.
        Err(_) if is_restart && !lender.required => return Ok(None),
        listed => listed?,
    };
    if let Instance::Created { claim: Some(used), .. } = instance {
        all.retain(|claim| claim.name() == used);
    } else if all.is_empty() && !lender.required {
        return Ok(None);
    }

    all.retain(|claim| !claim.is_deleting());
    ensure!(!all.is_empty(), "waiting until it has started and created them");
    for claim in &all {
        if pod.handle_here(claim).await?.is_some() {
            return Ok(Some(claim.name().to_owned()));
        }
    }
    anyhow::bail!("they are on another node; give both services the same node.hostname constraint")
}
