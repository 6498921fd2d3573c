//! Fills an empty volume with the image's files at its mount path, as Docker does for its own volumes.
//!
//! Other containers may write to the volume meanwhile. Every file is therefore created through the
//! descriptor of its directory, which is opened without following symlinks.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use futures::StreamExt;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use tar::EntryType;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tokio_util::sync::CancellationToken;

use super::temporary::never_started_container;
use crate::model::stack::claims;
use crate::object::annotations::COPY_FROM_IMAGE;
use crate::reconcile::Object;
use crate::runtime::engine::EngineError;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::volumes::Volumes;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::{Host, Kubelet};
use crate::stdx::os::confined::{self, Links, Mounts};

/// A directory that exists in the volume until the copy is complete, so that a broken copy is repeated.
const INCOMPLETE: &str = ".clusterd-copy-incomplete";
/// A file in a pod's directory, which says that its volumes get no more files from images.
const FILLED: &str = "volumes-filled";
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Whether the pod's annotation asks for the image's files in a volume.
pub(in crate::runtime) fn is_to_be_filled(model: &PodModel, volume: &str) -> bool {
    let names = model.pod.annotation(COPY_FROM_IMAGE);
    names.is_some_and(|names| names.split(',').any(|name| name.trim() == volume))
}

/// Fills the container's empty volumes that the pod's annotation names.
pub(in crate::runtime) async fn fill_empty_volumes(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    image_id: &str,
    volumes: &Volumes,
) -> Result<()> {
    for mount in unit.spec.volume_mounts.iter().flatten() {
        let is_whole = mount.sub_path.is_none() && mount.sub_path_expr.is_none();
        let is_named = is_to_be_filled(model, &mount.name);
        let mut declared = model.spec().volumes.iter().flatten();
        let is_writable = declared.find(|one| one.name == mount.name).is_some_and(|volume| {
            (volume.empty_dir.is_some() && !claims::stands_for_anonymous(&model.pod, volume))
                || volume.ephemeral.is_some()
                || volume.persistent_volume_claim.is_some()
        }) && !kubelet.volumes.is_read_only(model, &mount.name);
        let Some(root) = volumes.get(&mount.name).filter(|_| is_whole && is_named && is_writable)
        else {
            continue;
        };

        fill_if_empty(kubelet, model, image_id, &mount.mount_path, root).await?;
    }
    Ok(())
}

/// Ends the filling of a pod's volumes. Otherwise one that is still empty would get the image's owner again,
/// after a `pre_start` step has given it to the service's user.
pub(in crate::runtime) async fn mark_as_filled(host: &Host, model: &PodModel) -> io::Result<()> {
    tokio::fs::write(host.config.pod_dir(model.pod.uid()).join(FILLED), "").await
}

/// Copies the image's `directory` to `root` on the host, unless that has files. Returns whether it was empty.
pub(in crate::runtime) async fn fill_if_empty(
    kubelet: &Kubelet,
    model: &PodModel,
    image_id: &str,
    directory: &str,
    root: &Path,
) -> Result<bool> {
    if tokio::fs::try_exists(kubelet.config.pod_dir(model.pod.uid()).join(FILLED)).await? {
        return Ok(false);
    }

    // Each container may have the directory under another path.
    let metadata = tokio::fs::metadata(root).await?;
    let _copying =
        kubelet.images.lock_pull(&format!("fill {}:{}", metadata.dev(), metadata.ino())).await;

    let path = root.to_owned();
    let is_empty = run_on_blocking_thread(move || Ok(needs_copy(&path)?)).await?;
    if is_empty {
        let filled = fill(kubelet, model, image_id, directory, root.to_owned()).await;
        filled.with_context(|| format!("cannot copy {directory} from the image to its volume"))?;
    }
    Ok(is_empty)
}

fn needs_copy(root: &Path) -> io::Result<bool> {
    let mut entries = fs::read_dir(root)?.flatten();
    Ok(root.join(INCOMPLETE).symlink_metadata().is_ok()
        || entries.all(|entry| entry.file_name() == "lost+found"))
}

/// Copies a directory out of a container that is never started.
async fn fill(
    host: &Host,
    model: &PodModel,
    image_id: &str,
    directory: &str,
    root: PathBuf,
) -> Result<()> {
    let spec = never_started_container(host, model, "image-volume", image_id);
    let id = host.engine.create(&spec).await?;

    let copy = async {
        let archive = match host.engine.export_directory(&id, directory).await {
            Err(EngineError::NotFound(_)) => return Ok(()),
            other => other?,
        };

        // End the stream when this future is dropped, so that the blocking thread exits.
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let archive = archive.take_until(cancelled.clone().cancelled_owned()).boxed();
        let archive = SyncIoBridge::new(StreamReader::new(archive));
        run_on_blocking_thread(move || Ok(unpack(archive, &root, &cancelled)?)).await
    };

    let copied: Result<()> = copy.await;
    host.engine.remove(&id).await?;
    copied
}

/// Unpacks an archive of one directory into `root`, without devices, pipes and setuid bits.
fn unpack(archive: impl Read, root: &Path, cancelled: &CancellationToken) -> io::Result<()> {
    let root = rustix::fs::open(root, DIRECTORY, Mode::empty())?;
    create_directory(&root, INCOMPLETE.as_ref())?;
    for entry in tar::Archive::new(archive).entries()? {
        unpack_entry(&root, &mut entry?)?;
    }

    if cancelled.is_cancelled() {
        return Err(io::ErrorKind::Interrupted.into());
    }
    rustix::fs::syncfs(&root)?;
    Ok(rustix::fs::unlinkat(&root, INCOMPLETE, AtFlags::REMOVEDIR)?)
}

fn unpack_entry(root: &OwnedFd, entry: &mut tar::Entry<'_, impl Read>) -> io::Result<()> {
    let header = entry.header().clone();
    let uid = header.uid()? as u32;
    let gid = header.gid()? as u32;
    let is_root = rustix::process::geteuid().is_root();
    let set_attributes = |file: &File| -> io::Result<()> {
        if is_root {
            fchown(file, Some(uid), Some(gid))?;
        }
        let kept = if header.entry_type().is_dir() { 0o3777 } else { 0o777 };
        file.set_permissions(Permissions::from_mode(header.mode()? & kept))
    };

    let path = below_top(&entry.path()?)?;
    let Some(name) = path.file_name() else {
        return match header.entry_type() {
            EntryType::Directory => set_attributes(&File::from(root.try_clone()?)),
            _ => Ok(()),
        };
    };

    let parent = open_parent(root, &path)?;
    if header.entry_type().is_dir() {
        create_directory(&parent, name)?;
        let flags = DIRECTORY | OFlags::NOFOLLOW;
        let created = rustix::fs::openat(&parent, name, flags, Mode::empty())?;
        return set_attributes(&File::from(created));
    }

    // An earlier, incomplete copy may have left the file.
    rustix::fs::unlinkat(&parent, name, AtFlags::empty()).ok();
    let link = entry.link_name()?.map(|link| link.into_owned()).unwrap_or_default();
    match header.entry_type() {
        EntryType::Regular => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let mut file = File::from(rustix::fs::openat(&parent, name, flags, Mode::RUSR)?);
            io::copy(entry, &mut file)?;
            let modified = Duration::from_secs(header.mtime()?.min(u32::MAX.into()));
            file.set_modified(SystemTime::UNIX_EPOCH + modified)?;
            set_attributes(&file)
        }
        EntryType::Symlink => Ok(rustix::fs::symlinkat(&link, &parent, name)?),
        EntryType::Link => {
            let source = below_top(&link)?;
            let from = open_parent(root, &source)?;
            let file = source.file_name();
            Ok(rustix::fs::linkat(from, file.unwrap_or_default(), &parent, name, AtFlags::empty())?)
        }
        _ => Ok(()),
    }
}

/// Removes the first component of a path in the archive, which stands for the exported directory.
fn below_top(path: &Path) -> io::Result<PathBuf> {
    let rest: PathBuf = path.components().skip(1).collect();
    match rest.components().all(|part| matches!(part, Component::Normal(_))) {
        true => Ok(rest),
        false => Err(io::Error::other(format!("{path:?} is outside the directory"))),
    }
}

fn open_parent(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let parent = Path::new(".").join(path.parent().unwrap_or(Path::new("")));
    Ok(confined::open(root.as_fd(), &parent, DIRECTORY, Links::Refuse, Mounts::Enter)?)
}

fn create_directory(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, path, link) in entries {
            let content: &[u8] = if kind.is_file() { b"text" } else { b"" };
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o4750);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(1);
            header.set_size(content.len() as u64);
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(link).unwrap();
            header.set_cksum();
            builder.append(&header, content).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn an_empty_volume_is_filled_and_an_interrupted_copy_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let archive = archive(&[
            (EntryType::Directory, "./", ""),
            (EntryType::Directory, "./lib/", ""),
            (EntryType::Regular, "./lib/file", ""),
            (EntryType::Link, "./hard", "./lib/file"),
            (EntryType::Symlink, "./soft", "lib/file"),
            (EntryType::Char, "./device", ""),
        ]);
        assert!(needs_copy(root).unwrap());
        let cancelled = CancellationToken::new();
        cancelled.cancel();
        assert!(unpack(archive.as_slice(), root, &cancelled).is_err());
        assert!(needs_copy(root).unwrap());
        unpack(archive.as_slice(), root, &CancellationToken::new()).unwrap();
        assert!(!needs_copy(root).unwrap());
        assert_eq!(fs::read_dir(root).unwrap().count(), 3);
        for name in ["hard", "soft"] {
            assert_eq!(fs::read(root.join(name)).unwrap(), b"text");
        }
        for path in [root.to_owned(), root.join("hard")] {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o7777, 0o750);
        }
    }

    #[test]
    fn nothing_is_written_outside_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        fs::create_dir(&root).unwrap();
        fs::create_dir(&outside).unwrap();
        let link = (EntryType::Symlink, "./link", "../outside");
        for entry in [
            (EntryType::Regular, "./link/file", ""),
            (EntryType::Regular, "./../outside/file", ""),
            (EntryType::Directory, "./link", ""),
        ] {
            let archive = archive(&[link, entry]);
            assert!(unpack(archive.as_slice(), &root, &CancellationToken::new()).is_err());
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "{entry:?}");
        }
    }
}
