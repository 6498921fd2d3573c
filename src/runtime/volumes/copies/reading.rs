//! Runs a job that reads one point in time of the live data of a set of volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::call::Call;
use super::hooks::Hooks;
use super::linked;
use super::readers::Reader;
use super::store::Store;
use super::{checkpoints, description, live, space};
use crate::model::stack::data::writes_to;
use crate::reconcile::Object;
use crate::runtime::engine::{Container, State};
use crate::runtime::pod::placement::Placement;
use crate::runtime::volumes::local_path::Volume;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::{Kubelet, cgroups, labels};
use crate::volume_worker::job::{BackupOptions, Job, Member, Origin, Repository, Source};

/// The running containers of the volumes' pods, by pod uid.
type RunningPods = BTreeMap<String, Vec<Container>>;

/// Where the data goes.
pub(super) enum Purpose {
    Backup { repository: Repository, options: BackupOptions },
    Send,
    Checkpoint { targets: Vec<PathBuf> },
}

pub(super) async fn read(
    kubelet: &Kubelet,
    call: &Call,
    volumes: &[Origin],
    purpose: Purpose,
) -> Result<Bytes> {
    let mut job = Box::pin(run_job(kubelet, call, volumes, purpose));
    let result = tokio::select! {
        result = &mut job => result,
        () = space::protect_writers(kubelet, &call.interrupt) => job.await,
    };

    close(kubelet, volumes).await;
    result
}

pub(super) async fn measure(kubelet: &Kubelet, call: &Call, volume: &Origin) -> Result<u64> {
    let volumes = std::slice::from_ref(volume);
    let locks = call.wait(live::lock_all(kubelet, volumes)).await?;
    let directory = open(kubelet, volume).await?;

    // Containers cannot start under the lock, and only an image needs it, to stay mounted.
    let locks = volume.enforce_size.then_some(locks);
    let bytes = space::measure(directory).await;
    drop(locks);

    close(kubelet, volumes).await;
    bytes
}

/// Returns the directory with the volume's files. The caller holds its lock, and calls [`close`] later.
async fn open(kubelet: &Kubelet, origin: &Origin) -> Result<PathBuf> {
    linked::finish_replacement(kubelet, &origin.handle).await?;
    let volume = Volume::new(kubelet, &origin.handle);
    ensure!(
        live::find(kubelet, origin).await?.is_present,
        "the data in {} is missing, so it was not copied",
        origin.host_path.as_deref().unwrap_or(volume.data(origin.enforce_size)).display()
    );

    let expected = origin.clone();
    let store = &kubelet.volumes.copies;
    store.with_lock(move |store| description::ensure_generation(store, &expected)).await?;

    if origin.enforce_size { volume.mount_for_job().await } else { Ok(volume.directory) }
}

async fn close(kubelet: &Kubelet, volumes: &[Origin]) {
    for volume in volumes {
        if volume.enforce_size {
            live::unmount_if_unused(kubelet, &volume.handle).await;
        }
    }
}

async fn run_job(
    kubelet: &Kubelet,
    call: &Call,
    volumes: &[Origin],
    purpose: Purpose,
) -> Result<Bytes> {
    let locks = call.wait(live::lock_all(kubelet, volumes)).await?;
    let mut sources = Vec::new();
    let mut pins = Vec::new();
    for volume in volumes {
        let directory = open(kubelet, volume).await?;
        // Scratch files also tell the next start of clusterd to look for frozen pods.
        let scratch = kubelet.volumes.copies.with_lock(Store::new_scratch).await?;
        sources.push(Source { directory, scratch: scratch.to_path_buf(), cgroups: Vec::new() });
        pins.push(scratch);
    }

    let _reading = call.point_in_time.clone().drop_guard();
    let reader = kubelet.volumes.readers.add(Reader {
        handles: volumes.iter().map(|volume| volume.handle.clone()).collect(),
        cgroups: Default::default(),
        point_in_time: call.point_in_time.clone(),
        interrupt: call.interrupt.clone(),
        is_copying_ahead: matches!(purpose, Purpose::Checkpoint { .. }).into(),
    });
    drop(locks);

    if let Purpose::Checkpoint { targets } = purpose {
        return checkpoints::run_job(kubelet, call, volumes, &reader, sources, targets).await;
    }

    let pods = call.wait(running_pods(kubelet, volumes)).await??;
    let freezers = freezers(kubelet, &pods).await?;
    for source in &mut sources {
        source.cgroups = freezers.values().cloned().collect();
    }
    *reader.cgroups.lock() = freezers;

    let reserve = space::reserve(kubelet)?;
    let Purpose::Backup { repository, options } = purpose else {
        return call.run(&Job::Send { sources }, reserve).await;
    };
    let members = sources.into_iter().zip(volumes.to_vec());
    let volumes = members.map(|(source, origin)| Member { source, origin }).collect();
    let job = Job::Backup { repository, volumes, options };

    let mut hooks = Hooks::default();
    let prepared = hooks.run_pre_hooks(kubelet, call, &reader.handles, &pods).await;
    let backup = async {
        let _reading = call.point_in_time.clone().drop_guard();
        prepared?;
        call.run(&job, reserve).await
    };
    let post_hooks = async {
        call.point_in_time.cancelled().await;
        hooks.run_post_hooks(kubelet).await;
    };

    tokio::join!(backup, post_hooks).0
}

/// A pod without a sandbox is left out. It has yet to pass `Readers::admit_container`.
pub(super) async fn running_pods(kubelet: &Kubelet, volumes: &[Origin]) -> Result<RunningPods> {
    let records = volumes.iter().flat_map(|volume| live::mounts(kubelet, &volume.handle));
    let mut uids: BTreeSet<String> = records.map(|record| record.pod).collect();

    // A pod may write to a bound directory through a mount of its own, above or below that directory.
    for path in volumes.iter().filter_map(|volume| volume.host_path.as_ref()) {
        let writers = kubelet.workers.active_pods().into_iter().filter(|pod| writes_to(pod, path));
        uids.extend(writers.map(|pod| pod.uid().to_owned()));
    }

    let mut pods = RunningPods::new();
    for uid in uids {
        let listed = kubelet.engine.list(labels::POD_UID, &uid).await;
        let mut containers = listed.context("cannot find the containers that use the volume")?;

        containers.retain(|container| matches!(container.state, State::Running { .. }));
        if !containers.is_empty() {
            pods.insert(uid, containers);
        }
    }

    Ok(pods)
}

pub(super) async fn freezers(
    kubelet: &Kubelet,
    pods: &RunningPods,
) -> Result<BTreeMap<String, PathBuf>> {
    let node_dir = kubelet.config.data_dir.clone();
    let existing = run_on_blocking_thread(move || Ok(cgroups::pod_freezers(&node_dir))).await?;

    let mut freezers = BTreeMap::new();
    for (uid, containers) in pods {
        // Only the sandbox's label shows that the containers are in the cgroup.
        let mut placements = containers.iter().map(Placement::from_sandbox);
        let freezer = placements.find_map(|placement| existing.get(placement.cgroup_parent()));

        let name = containers.iter().find_map(|container| container.labels.get(labels::POD_NAME));
        let freezer = freezer.with_context(|| {
            format!(
                "cannot pause pod {} for a consistent copy, because it has no freezer cgroup: \
                 recreate the pod, or stop it during the copy",
                name.unwrap_or(uid)
            )
        })?;
        freezers.insert(uid.clone(), freezer.clone());
    }

    Ok(freezers)
}
