//! Runs a job that reads one point in time of a volume's live data.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::call::Call;
use super::hooks::Hooks;
use super::live;
use super::readers::Reader;
use super::store::Store;
use crate::runtime::engine::{Container, State};
use crate::runtime::pod::placement::Placement;
use crate::runtime::volumes::local_path::Volume;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::{Kubelet, cgroups, labels};
use crate::volume_data::job::{Job, Origin, Source};

/// The running containers of a volume's pods, by pod uid.
type RunningPods = BTreeMap<String, Vec<Container>>;

pub(super) async fn read(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
    make_job: impl FnOnce(Source) -> Job,
) -> Result<Bytes> {
    let volume = Volume::new(kubelet, &origin.handle);
    let lock = call.wait(live::lock(kubelet, &origin.handle)).await?;
    ensure!(
        live::inspect(kubelet, origin).await?.is_present,
        "the data in {} is missing, so it was not copied",
        volume.data(origin.enforce_size).display()
    );

    let directory = match origin.enforce_size {
        true => volume.mount_for_job().await?,
        false => volume.directory,
    };
    let reading = call.point_in_time.clone().drop_guard();
    let reader = kubelet.volumes.readers.add(Reader {
        handle: origin.handle.clone(),
        cgroups: Default::default(),
        point_in_time: call.point_in_time.clone(),
        interrupt: call.interrupt.clone(),
    });
    drop(lock);

    let result = run_job(kubelet, call, &reader, directory, make_job).await;
    drop(reading);

    if origin.enforce_size {
        live::unmount_if_unused(kubelet, &origin.handle).await;
    }
    result
}

async fn run_job(
    kubelet: &Kubelet,
    call: &Call,
    reader: &Reader,
    directory: PathBuf,
    make_job: impl FnOnce(Source) -> Job,
) -> Result<Bytes> {
    // This comes first, because scratch files tell the next start of clusterd to look for frozen pods.
    let scratch = kubelet.volumes.copies.with_lock(Store::new_scratch).await?;

    let pods = call.wait(running_pods(kubelet, &reader.handle)).await??;
    let freezers = freezers(kubelet, &pods).await?;
    let cgroups = freezers.values().cloned().collect();
    *reader.cgroups.lock() = freezers;

    let job = make_job(Source { directory, scratch: scratch.to_path_buf(), cgroups });
    if !matches!(job, Job::Backup { .. }) {
        return call.run(&job).await;
    }

    let mut hooks = Hooks::default();
    let prepared = hooks.run_pre_hooks(kubelet, call, &reader.handle, &pods).await;
    let backup = async {
        let _reading = call.point_in_time.clone().drop_guard();
        prepared?;
        call.run(&job).await
    };
    let post_hooks = async {
        call.point_in_time.cancelled().await;
        hooks.run_post_hooks(kubelet).await;
    };

    tokio::join!(backup, post_hooks).0
}

/// A pod without a sandbox is left out. It has yet to pass `Readers::admit_container`.
async fn running_pods(kubelet: &Kubelet, handle: &str) -> Result<RunningPods> {
    let mut pods = RunningPods::new();
    for record in live::mounts(kubelet, handle) {
        let listed = kubelet.engine.list(labels::POD_UID, &record.pod).await;
        let mut containers = listed.context("cannot find the containers that use the volume")?;

        containers.retain(|container| matches!(container.state, State::Running { .. }));
        if !containers.is_empty() {
            pods.insert(record.pod, containers);
        }
    }

    Ok(pods)
}

async fn freezers(kubelet: &Kubelet, pods: &RunningPods) -> Result<BTreeMap<String, PathBuf>> {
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
