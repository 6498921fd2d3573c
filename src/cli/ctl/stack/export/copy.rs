//! Copies directories of this machine as they are at one moment, while their pods go on running.
//!
//! The workers are those of a standby: they copy ahead, and pause the pods only for what has changed since.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::cli::ctl::images::docker;
use crate::cli::ctl::stack::import::mount_source;
use crate::model::stack::pods;
use crate::volume_worker::frames::Frame;
use crate::volume_worker::job::{Comparison, Destination, Job, Reserve, SINGLE_FILE, Source};
use crate::volume_worker::launch;

const CGROUPS: &str = "/sys/fs/cgroup";

pub(super) fn container_id(pod: &Pod) -> Option<&str> {
    pods::container(pod)?.container_id.as_deref()?.strip_prefix("docker://")
}

/// Returns the directory from which a running pod has all of a PVC.
pub(super) async fn mounted_directory(pods: &[&Pod], claim: &str) -> Result<Option<PathBuf>> {
    let mut mounts = pods.iter().filter(|pod| pods::is_running(pod)).filter_map(|pod| {
        let spec = pod.spec.as_ref()?;
        let mut volumes = spec.volumes.iter().flatten();
        let volume = volumes.find(|volume| {
            volume.persistent_volume_claim.as_ref().is_some_and(|source| source.claim_name == claim)
        })?;

        let mut mounts = spec.containers.first()?.volume_mounts.iter().flatten();
        Some((
            container_id(pod)?,
            mounts.find(|mount| mount.name == volume.name && mount.sub_path.is_none())?,
        ))
    });

    match mounts.next() {
        Some((container, mount)) => mount_source(container, &mount.mount_path).await.map(Some),
        None => Ok(None),
    }
}

/// Returns the freezer cgroup of a running pod.
async fn freezer_of(pod: &Pod) -> Result<Option<PathBuf>> {
    let Some(id) = container_id(pod) else { return Ok(None) };
    let Ok(process) = docker(&["container", "inspect", "--format={{.State.Pid}}", "--", id]).await
    else {
        return Ok(None);
    };
    if process == "0" {
        return Ok(None);
    }

    let text = tokio::fs::read_to_string(format!("/proc/{process}/cgroup")).await?;
    let find = |marker| text.lines().find_map(|line| Some(line.split_once(marker)?.1));
    let own = match (find(":freezer:/"), find("0::/")) {
        (Some(path), _) => Path::new(CGROUPS).join("freezer").join(path),
        (None, path) => Path::new(CGROUPS).join(path.context("a container has no cgroup")?),
    };

    // A backup pauses the whole pod, and must not end this pause.
    let of_pod = own
        .ancestors()
        .find(|path| path.file_name().is_some_and(|name| name.to_string_lossy().contains("pod")));
    Ok(Some(of_pod.unwrap_or(&own).to_owned()))
}

/// Copies each source to its place in the folder.
pub(super) async fn at_one_time(
    sources: &BTreeMap<PathBuf, PathBuf>,
    pods: &[&Pod],
    folder: &Path,
    reserve: Reserve,
) -> Result<()> {
    if sources.is_empty() {
        return Ok(());
    }
    let mut cgroups = Vec::new();
    for pod in pods {
        cgroups.extend(freezer_of(pod).await?);
    }

    let work = tempfile::TempDir::new_in(folder)?;
    let mut sent = Vec::new();
    let mut replicas = Vec::new();
    for (index, directory) in sources.values().enumerate() {
        let [scratch, replica] =
            ["scratch", "copy"].map(|name| work.path().join(format!("{name}-{index}")));
        fs::create_dir(&scratch)?;
        fs::create_dir(&replica)?;
        sent.push(Source { directory: directory.clone(), scratch, cgroups: cgroups.clone() });
        replicas.push(Destination {
            directory: replica,
            lineage: None,
            comparison: Comparison::default(),
        });
    }

    let (to_sender, sender_input) = mpsc::channel(2);
    let (to_receiver, receiver_input) = mpsc::channel(2);
    // A job ends with its input, which must thus outlast the other job.
    let _open = (to_sender.clone(), to_receiver.clone());
    let sending = run(Job::Send { sources: sent }, reserve, sender_input, to_receiver);
    let receiving =
        run(Job::Receive { replicas: replicas.clone() }, reserve, receiver_input, to_sender);
    futures::future::try_join(sending, receiving).await.context("cannot copy the stack's data")?;

    for (place, replica) in sources.keys().zip(replicas) {
        let data = replica.directory.join("data");
        let file = data.join(SINGLE_FILE);
        let target = folder.join(place);
        fs::create_dir_all(target.parent().unwrap_or(folder))?;
        fs::rename(if sources[place].is_file() { file } else { data }, target)?;
    }
    Ok(())
}

async fn run(
    job: Job,
    reserve: Reserve,
    input: mpsc::Receiver<Frame>,
    other: mpsc::Sender<Frame>,
) -> Result<()> {
    let mut output = launch::start(&job, reserve, ReceiverStream::new(input).map(Ok).boxed())?;
    loop {
        match output.next().await.context("a worker ended without a result")?? {
            Frame::Done(_) => return Ok(()),
            Frame::Failed(message) => bail!(message),
            // If the other job has ended, its own result says why.
            data @ Frame::Data(_) => _ = other.send(data).await,
            Frame::Request(_) | Frame::Progress(_) => {}
        }
    }
}
