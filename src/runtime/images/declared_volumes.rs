//! Keeps an image's `VOLUME` from hiding a part of a PVC.
//!
//! Docker covers each such directory with an anonymous volume, unless something is mounted exactly there. For
//! example, PostgreSQL 17 declares `/var/lib/postgresql/data`, so a PVC on `/var/lib/postgresql` would stay
//! empty. This module mounts the PVC's own subdirectory in that place. Only an empty one gets the image's
//! files.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::populate::fill_if_empty;
use crate::reconcile::{EventType, Object};
use crate::runtime::Kubelet;
use crate::runtime::engine::{ContainerSpec, Mount};
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::nested_mounts::normalize_mount_target;
use crate::runtime::volumes::copies::restore_test;
use crate::runtime::volumes::host::{self, HostError};
use crate::runtime::volumes::stack::anonymous;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::volumes::tree;

/// Adds a mount for each `VOLUME` of the container's image that lies below the mount of a PVC.
pub(in crate::runtime) async fn mount_from_claims(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    spec: &mut ContainerSpec,
) -> Result<()> {
    let of_claims = claim_targets(model, unit);
    if of_claims.is_empty() {
        return Ok(());
    }

    // In this order, a directory is filled before another `VOLUME` inside it makes it non-empty.
    let declared = kubelet.engine.declared_volumes(&spec.image).await?;
    let declared: BTreeSet<_> = declared.iter().map(|path| normalize_mount_target(path)).collect();
    let hidden: Vec<_> =
        declared.iter().filter_map(|path| Hidden::find(path, &spec.mounts, &of_claims)).collect();

    let pod_dir = kubelet.config.pod_dir(model.pod.uid());
    for (number, directory) in hidden.into_iter().enumerate() {
        // No volume's name has a tilde.
        let source =
            pod_dir.join("volume-subpaths/~declared").join(unit.name()).join(number.to_string());
        let mount = Mount {
            source: source.display().to_string(),
            target: directory.target.clone(),
            ..directory.outer.clone()
        };
        let failure = format!("cannot put the image's VOLUME {} on the PVC", mount.target);

        let mount_point = source.clone();
        if !run_on_blocking_thread(move || directory.bind_to(&mount_point))
            .await
            .context(failure.clone())?
        {
            // A stack's container gets an anonymous volume there.
            if anonymous::is_main(model, unit) {
                continue;
            }

            let message = format!(
                "{failure}, which has no writable directory there. What is written to it ends with the container"
            );
            kubelet.pod_event(model, EventType::Warning, "DataOutsidePvc", message);
            continue;
        }

        // A check must see what the backup has, and nothing from the image.
        if !mount.read_only && !restore_test::is_check(model) {
            fill(kubelet, model, &spec.image, &mount).await.context(failure)?;
        }
        spec.mounts.push(mount);
    }
    Ok(())
}

/// Gives an empty directory the image's files, and keeps it writable for the pod.
async fn fill(kubelet: &Kubelet, model: &PodModel, image: &str, mount: &Mount) -> Result<()> {
    let directory = PathBuf::from(&mount.source);
    let before = tokio::fs::metadata(&directory).await?;
    if !fill_if_empty(kubelet, model, image, &mount.target, &directory).await? {
        return Ok(());
    }

    // A directory that clusterd has made is root's. Any other owner was chosen, as by an init container.
    if before.uid() != 0 {
        let directory = directory.clone();
        run_on_blocking_thread(move || {
            chown(&directory, Some(before.uid()), Some(before.gid()))?;
            Ok(fs::set_permissions(&directory, before.permissions())?)
        })
        .await?;
    }
    tree::apply_fs_group(model, &directory).await
}

/// Returns where a container mounts PVCs, or their restored files.
fn claim_targets(model: &PodModel, unit: &PodContainer) -> BTreeSet<PathBuf> {
    let volumes = model.spec().volumes.iter().flatten();
    let claims = volumes.filter(|volume| {
        volume.persistent_volume_claim.is_some()
            || volume.ephemeral.is_some()
            || restore_test::is_check(model)
    });
    let names: BTreeSet<_> = claims.map(|volume| &volume.name).collect();

    let mounts =
        unit.spec.volume_mounts.iter().flatten().filter(|mount| names.contains(&mount.name));
    mounts.map(|mount| normalize_mount_target(&mount.mount_path)).collect()
}

/// A directory of a PVC that Docker would cover.
struct Hidden {
    /// Its path in the container.
    target: String,
    /// The PVC's mount, and the path below that.
    outer: Mount,
    inside: String,
}

impl Hidden {
    fn find(declared: &Path, mounts: &[Mount], of_claims: &BTreeSet<PathBuf>) -> Option<Self> {
        let mount_at =
            |path| mounts.iter().find(|mount| normalize_mount_target(&mount.target) == path);
        let nearest = declared.ancestors().find(|path| mount_at(*path).is_some())?;
        if nearest == declared || !of_claims.contains(nearest) {
            return None;
        }

        let inside = declared.strip_prefix(nearest).ok()?.display().to_string();
        Some(Self {
            target: declared.display().to_string(),
            outer: mount_at(nearest)?.clone(),
            inside,
        })
    }

    /// Mounts the directory on a path of the host, as a `subPath` is mounted. Returns false if the PVC has a
    /// link to the outside there, or is read-only and has no files there.
    fn bind_to(&self, mount_point: &Path) -> Result<bool> {
        let volume = Path::new(&self.outer.source);
        if self.outer.read_only
            && !fs::read_dir(volume.join(&self.inside))
                .is_ok_and(|mut entries| entries.next().is_some())
        {
            return Ok(false);
        }

        match host::mount_sub_path(volume, &self.inside, mount_point) {
            Err(HostError::SubPathOutside(_)) => Ok(false),
            Ok(()) if !mount_point.is_dir() => anyhow::bail!(
                "the PVC has a file at {:?}, where the image needs a directory: rename or remove that file",
                self.inside
            ),
            result => Ok(result.map(|()| true)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_whose_nearest_mount_is_a_pvc_is_hidden() {
        let mounts = ["/db/", "/db/config"]
            .map(|target| Mount { target: target.to_owned(), ..Mount::default() });
        let inside = |declared: &str| {
            Some(Hidden::find(Path::new(declared), &mounts, &["/db".into()].into())?.inside)
        };

        assert_eq!(inside("/db/17/data").as_deref(), Some("17/data"));
        for declared in ["/db", "/db2", "/", "/db/config", "/db/config/more"] {
            assert_eq!(inside(declared), None, "{declared}");
        }
    }
}
