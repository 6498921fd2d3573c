//! Takes the data that a container of an earlier release has outside its PVCs into them.
//!
//! That data is in a Docker volume or an `emptyDir`, and would end with the container or its pod. A running
//! container keeps its mount when the directory is renamed, so nothing restarts:
//!
//! 1. [`park`] renames the directory to `parked-volumes/NAMESPACE_PVC/POD-UID/TARGET` on the same disk, where
//!    nothing removes it. That needs no master.
//! 2. [`move_in`] renames it into the PVC. If that is on another disk, it is copied when its container has
//!    stopped. If there is no room for that, the next container mounts it where it is.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::implied::StackPod;
use super::{anonymous, host_paths};
use crate::model::stack::claims::{self, directory_for, target_of};
use crate::reconcile::Object;
use crate::runtime::engine::{ContainerSpec, HostMount, MOVED_NOTE, State};
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::nested_mounts::normalize_mount_target;
use crate::runtime::volumes::copies::space;
use crate::runtime::volumes::copies::store::{self, Store};
use crate::runtime::volumes::host;
use crate::runtime::volumes::system::{self, run_on_blocking_thread};
use crate::runtime::{Kubelet, SharedKubelet, labels};
use crate::stdx::ids;
use crate::stdx::os::confined::{self, Links, Mounts};
use crate::stdx::tasks::RESTART;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

const PARKED: &str = "parked-volumes";
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Where the data of one target belongs.
struct Home {
    /// The PVC that has it, or the first PVC of the service's anonymous volumes.
    claim: String,
    /// The pod's name for that PVC.
    volume: String,
    inside: PathBuf,
}

impl Home {
    /// Returns the PVC that is mounted above `target`, unless that is read-only, or has a link on the way.
    fn below_claim(
        kubelet: &Kubelet,
        model: &PodModel,
        unit: &PodContainer,
        target: &Path,
    ) -> Option<Self> {
        let above = unit.spec.volume_mounts.iter().flatten().filter_map(|mount| {
            Some((mount, target.strip_prefix(normalize_mount_target(&mount.mount_path)).ok()?))
        });
        let (mount, below) = above.min_by_key(|(_, below)| below.as_os_str().len())?;
        let record = kubelet.volumes.records.get(model.pod.uid(), &mount.name)?;

        let inside = Path::new(mount.sub_path.as_deref().unwrap_or("")).join(below);
        let root = record.state.path.as_ref()?;
        let is_usable = !record.read_only
            && mount.read_only != Some(true)
            && mount.sub_path_expr.is_none()
            && below.file_name().is_some()
            && !inside
                .ancestors()
                .any(|path| path.file_name().is_some() && root.join(path).is_symlink());
        is_usable.then_some(Self { claim: record.claim?, volume: record.volume, inside })
    }

    fn of(kubelet: &Kubelet, model: &PodModel, unit: &PodContainer, target: &Path) -> Option<Self> {
        Self::below_claim(kubelet, model, unit, target).or_else(|| {
            let claim = claims::anonymous_name_of(&model.pod)
                .filter(|_| anonymous::is_main(model, unit))?;
            let volume = anonymous::VOLUME.to_owned();
            Some(Self { claim, volume, inside: directory_for(target).into() })
        })
    }
}

/// Returns the places for parked data: on the node's disk, and on Docker's.
fn parking_places(kubelet: &Kubelet) -> [PathBuf; 2] {
    let docker = PathBuf::from(&kubelet.engine_info.read().root);
    [kubelet.config.data_dir.join(PARKED), docker.join(format!("clusterd-{PARKED}"))]
}

/// Returns the names of the PVCs to which the pod's parked data may belong.
fn possible_claims(model: &PodModel) -> impl Iterator<Item = String> {
    let sources = model.spec().volumes.iter().flatten();
    let named = sources
        .filter_map(|source| Some(source.persistent_volume_claim.as_ref()?.claim_name.clone()));
    named.chain(claims::anonymous_name_of(&model.pod))
}

fn group_name(model: &PodModel, claim: &str) -> String {
    format!("{}_{claim}", model.pod.namespace())
}

/// Saves the directories of the pod's newest containers that would end with them.
pub(in crate::runtime) async fn park(
    kubelet: &Kubelet,
    model: &PodModel,
    containers: &[(String, String)],
) -> Result<()> {
    if possible_claims(model).next().is_none() {
        return Ok(());
    }

    for (name, id) in containers {
        let Some(unit) = model.unit(name) else { continue };
        for mount in kubelet.engine.host_mounts(id).await? {
            let target = normalize_mount_target(&mount.target);
            let home =
                Home::of(kubelet, model, unit, &target).filter(|_| is_temporary(model, &mount));
            let Some(home) = home else { continue };

            let group = Path::new(&group_name(model, &home.claim)).join(model.pod.uid());
            let places = parking_places(kubelet)
                .map(|place| place.join(&group).join(directory_for(&target)));
            let parked =
                run_on_blocking_thread(move || park_directory(&mount.source, &places)).await;
            parked.with_context(|| format!("cannot save the data in {}", target.display()))?;
        }
    }
    Ok(())
}

fn is_temporary(model: &PodModel, mount: &HostMount) -> bool {
    let mut volumes = model.spec().volumes.iter().flatten();
    let is_source = |name: &str| mount.source.ends_with(format!("kubernetes.io~empty-dir/{name}"));
    mount.is_volume
        || volumes.any(|volume| {
            claims::stands_for_anonymous(&model.pod, volume) && is_source(&volume.name)
        })
}

fn park_directory(source: &Path, places: &[PathBuf; 2]) -> Result<()> {
    if !source.try_exists()?
        || source.join(MOVED_NOTE).try_exists()?
        || places.iter().any(|place| place.exists())
    {
        return Ok(());
    }

    let try_place = |place: &PathBuf| {
        store::create_dir(store::parent(place))?;
        store::rename(source, place).inspect_err(|_| remove_empty_parents(place))
    };
    try_place(&places[0]).or_else(|_| try_place(&places[1]))?;

    // Docker expects the directory, and a second call must not take it for data.
    let stand_in = source.with_extension("stand-in");
    fs::create_dir_all(&stand_in)?;
    fs::write(stand_in.join(MOVED_NOTE), "The files are in a PVC of the container's pod.\n")?;
    store::rename(&stand_in, source)
}

fn remove_empty_parents(path: &Path) {
    path.ancestors().skip(1).take(3).try_for_each(fs::remove_dir).ok();
}

/// Returns the pod's parked directories, each with its target. A new pod inherits those of a stopped one.
async fn parked_for(
    kubelet: &Kubelet,
    model: &PodModel,
    inherits: bool,
) -> Result<Vec<(PathBuf, PathBuf)>> {
    let uid = model.pod.uid();
    let mut found = Vec::new();
    for claim in possible_claims(model) {
        let groups = parking_places(kubelet).map(|place| place.join(group_name(model, &claim)));
        let has_own = groups.iter().any(|group| group.join(uid).exists());
        if inherits && !has_own {
            inherit(kubelet, &groups, uid).await?;
        }

        for group in groups {
            for directory in store::entries(&group.join(uid))? {
                let target =
                    target_of(&directory.file_name().unwrap_or_default().to_string_lossy());
                found.push((target, directory));
            }
        }
    }
    found.sort_unstable();
    Ok(found)
}

async fn inherit(kubelet: &Kubelet, groups: &[PathBuf; 2], heir: &str) -> Result<()> {
    let _lock = kubelet.volumes.acquire_named_lock(PARKED).await;
    for owner in [store::entries(&groups[0])?, store::entries(&groups[1])?].concat() {
        let uid = owner.file_name().unwrap_or_default().to_string_lossy();
        let containers = kubelet.engine.list(labels::POD_UID, &uid).await?;
        let is_in_use =
            containers.iter().any(|container| matches!(container.state, State::Running { .. }))
                || kubelet
                    .workers
                    .active_pods()
                    .iter()
                    .any(|pod| pod.uid() == uid && !pod.is_deleting());
        if is_in_use {
            continue;
        }

        for group in groups.iter().filter(|group| group.join(&*uid).exists()) {
            store::rename(&group.join(&*uid), &group.join(heir))?;
        }
        break;
    }
    Ok(())
}

/// Moves the parked data of a container that is about to start into its PVCs. Returns the targets whose data
/// stays where it is, each with its directory.
pub(in crate::runtime) async fn before_start(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    is_first_start: bool,
) -> Result<Vec<(PathBuf, PathBuf)>> {
    let mut left = Vec::new();
    for (target, directory) in parked_for(kubelet, model, is_first_start).await? {
        let Some(home) = Home::of(kubelet, model, unit, &target) else { continue };
        if !move_in(kubelet, model, &home, &directory, true).await? {
            left.push((target, directory));
        }
    }
    Ok(left)
}

/// Mounts the result of [`before_start`].
pub(in crate::runtime) fn mount_in_place(spec: &mut ContainerSpec, left: &[(PathBuf, PathBuf)]) {
    left.iter().for_each(|(target, directory)| anonymous::set_source(spec, target, directory));
}

/// Returns false if the directory stays where it is.
async fn move_in(
    kubelet: &Kubelet,
    model: &PodModel,
    home: &Home,
    parked: &Path,
    may_copy: bool,
) -> Result<bool> {
    let root = match StackPod::new(kubelet, model).filter(|_| home.volume == anonymous::VOLUME) {
        Some(pod) => anonymous::mount(pod).await?,
        None => {
            let record = kubelet.volumes.records.get(model.pod.uid(), &home.volume);
            record.and_then(|record| record.state.path).context("the PVC is not mounted")?
        }
    };

    if !put(parked, &root, &home.inside).await? {
        if !may_copy || space::measure(parked.to_owned()).await? > space::room(kubelet).await? {
            return Ok(false);
        }

        // The parked directory counts until it is gone, so a kill only repeats the copy.
        let scratch = kubelet.volumes.copies.with_lock(Store::new_scratch).await?;
        let copy = scratch.join("copy");
        system::copy_directory(parked, &copy).await?;
        if !put(&copy, &root, &home.inside).await? {
            return Ok(false);
        }

        // The copy is synced and in the PVC. The rename keeps a half-erased original from being copied again.
        let copied = parked.ancestors().nth(3).unwrap_or(parked).with_extension("copied");
        let parked = parked.to_owned();
        run_on_blocking_thread(move || {
            host::remove(&copied)?;
            store::rename(&parked, &copied)?;
            Ok(host::remove(&copied)?)
        })
        .await?;
    }

    tracing::info!(claim = home.claim, directory = %home.inside.display(), "moved a container's data into its PVC");
    remove_empty_parents(parked);
    Ok(true)
}

/// Renames a directory to a path in a volume, which pods may change meanwhile. Files that are there are set
/// aside. Returns false if the volume is on another disk.
async fn put(directory: &Path, root: &Path, inside: &Path) -> Result<bool> {
    let directory = directory.to_owned();
    let root = root.to_owned();
    let inside = inside.to_owned();
    run_on_blocking_thread(move || {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut parent = rustix::fs::open(&root, flags, Mode::empty())?;
        for name in inside.parent().into_iter().flatten() {
            rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755)).ok();
            parent = confined::open(
                parent.as_fd(),
                Path::new(name),
                flags,
                Links::Refuse,
                Mounts::Enter,
            )?;
        }

        let name = inside.file_name().ok_or(std::io::Error::from(ErrorKind::InvalidInput))?;
        let rename = || rustix::fs::renameat(rustix::fs::CWD, &directory, &parent, name);
        match rename() {
            Err(Errno::XDEV) => return Ok(false),
            Err(Errno::NOTEMPTY | Errno::EXIST) => {
                let aside = format!("{}.set-aside-{}", name.to_string_lossy(), ids::suffix(5));
                rustix::fs::renameat(&parent, name, &parent, aside.as_str())?;
                rename()?;
            }
            renamed => renamed?,
        }
        rustix::fs::fsync(&parent)?;
        Ok(true)
    })
    .await
}

/// Gives a pod that was running before this process the PVCs that it lacks, without disturbing it.
pub(in crate::runtime) fn protect_running(
    kubelet: &SharedKubelet,
    model: &PodModel,
    stop: &CancellationToken,
) {
    if possible_claims(model).next().is_none() {
        return;
    }

    let shared = kubelet.clone();
    let model = model.clone();
    let stop = stop.clone();
    let shutdown = kubelet.tasks.stop_token();
    let work = async move {
        let mut retry = Retry::new(BACKOFF);
        while let Some(Err(error)) = stop.run_until_cancelled(protect(&shared, &model)).await {
            tracing::debug!(pod = %model.pod.key(), "failed to protect a pod's data: {error:#}");
            stop.run_until_cancelled(retry.sleep()).await;
        }
    };
    kubelet.tasks.spawn_once("protection of a pod's data", async move {
        shutdown.run_until_cancelled(Box::pin(work)).await;
    });
}

async fn protect(kubelet: &Kubelet, model: &PodModel) -> Result<()> {
    // With this lock, the pod's teardown finds every mount, and its next container waits.
    let _lock = kubelet.volumes.acquire_named_lock(model.pod.uid()).await;
    for (target, directory) in parked_for(kubelet, model, false).await? {
        if let Some(home) =
            model.units.iter().find_map(|unit| Home::of(kubelet, model, unit, &target))
        {
            move_in(kubelet, model, &home, &directory, false).await?;
        }
    }
    host_paths::protect(kubelet, model).await?.map_or(Ok(()), Err)
}

/// Raises an alert while the node has parked data, which is in no backup.
pub(in crate::runtime) fn start_reports(kubelet: &SharedKubelet) {
    let shared = kubelet.clone();
    kubelet
        .tasks
        .spawn_loop("reports of parked data", RESTART, move || report_forever(shared.clone()));
}

async fn report_forever(kubelet: SharedKubelet) -> Result<()> {
    let mut job = None;
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let places = parking_places(&kubelet);
        let groups = run_on_blocking_thread(move || {
            Ok([store::entries(&places[0])?, store::entries(&places[1])?].concat())
        });

        match groups.await?.first() {
            None => job = None,
            Some(group) => {
                let job = job.get_or_insert_with(|| BackgroundJob::new(JobKind::PARKED_DATA));
                job.failed(format_args!(
                    "the data in {} is in no backup, because its PVC is on another disk. It \
                     moves there when its container next starts, if that disk has room",
                    group.display()
                ));
            }
        }
    }
}
