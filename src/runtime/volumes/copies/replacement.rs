//! Replaces the live data of a set of volumes by other copies of them.
//!
//! Whatever is slow or likely to fail comes first, and changes no live data. Then [`promotion`] renames the
//! copies while no pod can mount any of the volumes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use jiff::Timestamp;

use super::call::Call;
use super::linked;
use super::slots::{self, Complete, Reserved};
use super::store::{IMAGE, Store};
use super::{description, image, live, promotion};
use crate::model::volume_copies::{Candidate, Promotion};
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::volumes::local_path::Volume;
use crate::runtime::volumes::presence;
use crate::volume_worker::job::Origin;

struct Replacement {
    member: Promotion,
    reserved: Reserved,
    copy: Complete,
}

pub(super) async fn promote(
    kubelet: &Kubelet,
    call: &Call,
    members: Vec<Promotion>,
    token: String,
) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let mut set = settle(kubelet, call, members, &token).await?;
    if set.is_empty() {
        return Ok(());
    }

    let scratch = store.with_lock(Store::new_scratch).await?;
    for Replacement { member: Promotion { volume, .. }, copy, .. } in &mut set {
        let is_image = copy.data.ends_with(IMAGE);
        ensure!(volume.enforce_size || !is_image, "the copy needs a StorageClass with enforceSize");

        if volume.enforce_size && !is_image {
            let image = scratch.join(&volume.handle);
            image::build(kubelet, call, &copy.data, &image, volume.capacity_bytes).await?;
            copy.data = image;
        }
    }

    let volumes: Vec<_> = set.iter().map(|it| it.member.volume.clone()).collect();
    let _locks = live::lock_when_unused(kubelet, call, &volumes).await?;
    for Replacement { member, copy, .. } in &set {
        let volume = Volume::new(kubelet, &member.volume.handle);
        kubelet.volumes.readers.stop(&member.volume.handle).await;
        volume.unmount().await?;

        // The PVC may have grown since the image was kept.
        if copy.data.ends_with(IMAGE) && matches!(member.from, Candidate::Kept(_)) {
            volume.resize_at_next_mount().await?;
        }
    }

    let (bound, set) = set.into_iter().partition(|entry| entry.member.volume.host_path.is_some());
    replace_host_paths(kubelet, bound, &token).await?;

    let now = kubelet.clock.now();
    let promoted = store.with_lock(move |store| {
        promotion::recover(store)?;
        let plans: Result<Vec<_>> = set.iter().map(|it| it.plan(store, &token, now)).collect();
        promotion::run(store, &plans?)?;

        for Replacement { member, .. } in &set {
            tracing::info!(volume = member.volume.handle, from = ?member.from, "promoted a copy");
        }
        Ok(())
    });
    promoted.await
}

/// Fails if a path of the host could not be replaced even after the pods of its namespace have stopped.
pub(super) async fn check_ahead(
    kubelet: &Kubelet,
    call: &Call,
    volume: &Origin,
    from: &Candidate,
) -> Result<()> {
    let dir = slots::candidate_dir(kubelet, &volume.handle, from);
    let reserved = slots::reserve(kubelet, call, dir).await?;
    let copy = reserved.complete(call).await?;

    let _locks = call.wait(live::lock_all(kubelet, std::slice::from_ref(volume))).await?;
    let pods = kubelet.pods.list(&volume.namespace);
    let stopping = Vec::from_iter(pods.iter().map(|pod| pod.uid().to_owned()));
    linked::check_replaceable(kubelet, volume, &copy.data, &stopping).await
}

/// Replaces the files at paths of the host, once all of them have been checked.
async fn replace_host_paths(
    kubelet: &Kubelet,
    mut set: Vec<Replacement>,
    token: &str,
) -> Result<()> {
    set.sort_unstable_by(|a, b| a.member.volume.host_path.cmp(&b.member.volume.host_path));
    for Replacement { member, copy, .. } in &set {
        linked::check_replaceable(kubelet, &member.volume, &copy.data, &[]).await?;
    }

    // A directory comes before those inside it, and its retained data has their former files too.
    let mut replaced = Vec::new();
    for Replacement { member, copy, reserved } in &set {
        // A link may lead out of the directory, and may have come back with it only now.
        let path = member.volume.host_path.clone().unwrap_or_default();
        let path = tokio::fs::canonicalize(&path).await.unwrap_or(path);
        let is_inside = replaced.iter().any(|outer| path.starts_with(outer));
        replaced.push(path);

        let displaced = (!is_inside).then_some(&member.displaced);
        linked::replace(kubelet, &member.volume, &copy.data, displaced, token).await?;
        let slot = reserved.dir.clone();
        kubelet.volumes.copies.with_lock(move |store| store.discard(&slot)).await?;
    }
    Ok(())
}

/// Finds the copies of the members that `token` has not promoted yet.
async fn settle(
    kubelet: &Kubelet,
    call: &Call,
    mut members: Vec<Promotion>,
    token: &str,
) -> Result<Vec<Replacement>> {
    // All are reserved first, or a transfer could update one after another has been settled.
    members.sort_by_cached_key(|it| slots::candidate_dir(kubelet, &it.volume.handle, &it.from));
    let mut reservations = Vec::new();
    for member in &members {
        let dir = slots::candidate_dir(kubelet, &member.volume.handle, &member.from);
        reservations.push(slots::reserve(kubelet, call, dir).await?);
    }

    let mut set = Vec::new();
    for (member, reserved) in members.into_iter().zip(reservations) {
        if live::find(kubelet, &member.volume).await?.token.as_deref() != Some(token) {
            let copy = reserved.complete(call).await?;
            set.push(Replacement { member, reserved, copy });
        }
    }

    let times: BTreeSet<Timestamp> = set.iter().filter_map(|it| it.copy.time).collect();
    ensure!(
        times.len() <= 1,
        "the standbys are of different points in time, {times:?}: wait for their next update, or \
         restore a backup"
    );
    Ok(set)
}

impl Replacement {
    fn plan(&self, store: &Store, token: &str, now: Timestamp) -> Result<promotion::Promotion> {
        let live = store.live_path(&self.member.volume);
        presence::mark_restored(&self.copy.data)?;

        // Data is always retained, and the promotion fails if that is impossible. Only an empty directory
        // that stands for missing data is discarded, because it must not become a copy that can be restored.
        let mut displaced = None;
        if presence::is_intact(&live)? {
            let provenance = description::provenance(store, &self.member.volume)?;
            let record = provenance.displaced_by(token, &self.member.displaced, now);
            let kept = store.prepare_retained(&live, record)?;
            displaced = Some(relative(store, &kept)?);
        } else {
            store.discard(&live)?;
        }

        Ok(promotion::Promotion {
            token: token.to_owned(),
            copy: relative(store, &self.copy.data)?,
            copy_dir: relative(store, &self.reserved.dir)?,
            live: relative(store, &live)?,
            displaced,
        })
    }
}

fn relative(store: &Store, path: &Path) -> Result<PathBuf> {
    Ok(path.strip_prefix(&store.storage)?.to_owned())
}
