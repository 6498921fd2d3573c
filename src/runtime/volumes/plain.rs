//! Writes a Secret or ConfigMap volume as plain files with given owners, as a bind mount in Docker has.
//!
//! The layout of [`super::atomic`] shows each file twice, and as a symbolic link. Containers mount these
//! volumes read-only, so nobody else puts a link into them.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Component, Path};

use k8s_openapi::api::core::v1 as core;

use super::content::Files;
use crate::object::annotations::{FILES_PREFIX, FileAccess, FileTable};
use crate::reconcile::Object;
use crate::runtime::pod::model::PodModel;

/// A file until it is complete. No path of a volume starts with two dots.
const UNFINISHED: &str = "..unfinished";

/// A pod's annotation is not a [`FileTable`].
#[derive(Debug, thiserror::Error)]
#[error("invalid annotation {key}: {source}")]
pub(super) struct InvalidTable {
    key: String,
    source: serde_json::Error,
}

/// Returns the table of a volume in `dir` that is to have plain files.
pub(super) fn table(
    model: &PodModel,
    volume: &core::Volume,
    dir: &Path,
) -> Result<Option<FileTable>, InvalidTable> {
    let key = format!("{FILES_PREFIX}{}", volume.name);
    let Some(text) = model.pod.annotation(&key) else { return Ok(None) };

    // A running pod keeps the layout with which it started.
    if dir.join("..data").is_symlink() {
        return Ok(None);
    }
    serde_json::from_str(text).map(Some).map_err(|source| InvalidTable { key, source })
}

/// Adds the files to `dir`, and replaces those that have changed.
pub(super) fn write(dir: &Path, files: &Files, table: &FileTable) -> io::Result<()> {
    for (path, file) in files {
        let mut parts = Path::new(path).components();
        if path.starts_with("..") || !parts.all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!("invalid path {path:?}")));
        }

        for parent in Path::new(path).ancestors().skip(1) {
            let access = parent.to_str().and_then(|parent| table.get(parent));
            fs::create_dir_all(dir.join(parent))?;
            set_access(&dir.join(parent), access.copied().unwrap_or(FileAccess::of_root(0o755)))?;
        }

        let target = dir.join(path);
        let access = table.get(path).copied().unwrap_or(FileAccess::of_root(file.mode));
        if fs::read(&target).is_ok_and(|bytes| bytes == file.bytes) {
            set_access(&target, access)?;
            continue;
        }

        let unfinished = dir.join(UNFINISHED);
        fs::write(&unfinished, [])?;
        set_access(&unfinished, access)?;
        fs::write(&unfinished, &file.bytes)?;
        fs::rename(&unfinished, &target)?;
    }
    Ok(())
}

fn set_access(path: &Path, access: FileAccess) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.is_symlink() {
        return Err(io::Error::other(format!("{} is a symbolic link", path.display())));
    }

    if found.uid() != access.uid || found.gid() != access.gid {
        lchown(path, Some(access.uid), Some(access.gid))?;
    }

    // A tenant must not get a setuid program onto the node.
    let mode = access.mode & 0o777;
    if found.mode() & 0o7777 != mode {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::volumes::atomic::File;

    fn one_file(path: &str, text: &str) -> Files {
        [(path.to_owned(), File { bytes: text.into(), mode: 0o444, user: false })].into()
    }

    #[test]
    fn files_are_plain_and_have_their_owner_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().metadata().unwrap();
        let uid = if own.uid() == 0 { 70 } else { own.uid() };
        let access = |mode| FileAccess { uid, gid: own.gid(), mode };
        let table = [("", 0o755), ("tls", 0o700), ("tls/key", 0o4600)];
        let table = table.map(|(path, mode)| (path.to_owned(), access(mode))).into();

        for text in ["old", "new"] {
            write(dir.path(), &one_file("tls/key", text), &table).unwrap();
            assert_eq!(fs::read_to_string(dir.path().join("tls/key")).unwrap(), text);
        }

        let key = dir.path().join("tls/key").symlink_metadata().unwrap();
        assert_eq!((key.uid(), key.mode()), (uid, 0o100600));
        assert_eq!(dir.path().join("tls").symlink_metadata().unwrap().mode(), 0o40700);
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);

        for path in ["../x", "/x", "a/../../x", UNFINISHED] {
            assert!(write(dir.path(), &one_file(path, ""), &table).is_err(), "{path}");
        }
    }
}
