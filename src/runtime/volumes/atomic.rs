//! The atomic writer: updates a set of files so that readers see either all old or all new ones.
//!
//! The layout is upstream's, which applications rely on. The files are in a payload directory, the
//! symlink `..data` points to it, and each visible name is a symlink through `..data`. An update writes a
//! new payload directory and replaces `..data` with one rename.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use super::content::Files;
use crate::stdx::ids;
use crate::stdx::os::optional_io::or_log;

/// The symlink to the current payload directory.
const DATA: &str = "..data";
/// The new symlink, before it is renamed to `..data`.
const DATA_NEW: &str = "..data_tmp";
/// The name prefix of payload directories.
const PAYLOAD_PREFIX: &str = "..set_";

/// A file to write into a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The file's content.
    pub bytes: Vec<u8>,
    /// The permission bits.
    pub mode: u32,
    /// Whether the file is owned by the uid that the pod's containers run as ([`Owner::user`]), if that
    /// is set.
    pub user: bool,
}

/// The ownership of a volume's files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Owner {
    /// The uid that all of the pod's containers run as, if they share one.
    pub user: Option<i64>,
    /// The pod's `fsGroup`, which gets read access to all files.
    pub group: Option<i64>,
}

fn is_valid_path(path: &str) -> bool {
    let parts = Path::new(path).components();
    !path.is_empty()
        && !path.starts_with("..")
        && parts.into_iter().all(|part| matches!(part, Component::Normal(_)))
}

/// Atomically replaces the content of `dir` with `files`.
pub fn write(dir: &Path, files: &Files, owner: &Owner) -> io::Result<()> {
    if let Some(path) = files.keys().find(|path| !is_valid_path(path)) {
        return Err(io::Error::other(format!("invalid path {path:?}")));
    }

    if !dir.is_dir() {
        fs::create_dir_all(dir)?;
        set_owner_and_mode(dir, 0o777, owner, false)?;
    }

    let old = or_log(fs::read_link(dir.join(DATA)), dir);
    if let Some(old) = &old
        && contains_exact_files(&dir.join(old), files, owner)?
    {
        return Ok(());
    }

    let name = format!("{PAYLOAD_PREFIX}{}", ids::suffix(10));
    let payload = dir.join(&name);
    fs::create_dir(&payload)?;
    set_owner_and_mode(&payload, 0o755, owner, false)?;
    for (path, file) in files {
        write_file(&payload, path, file, owner)?;
    }

    // The rename is the one step at which readers switch to the new files.
    let new = dir.join(DATA_NEW);
    fs::remove_file(&new).or_else(ignore_missing)?;
    symlink(&name, &new)?;
    fs::rename(&new, dir.join(DATA))?;

    sync_visible_symlinks(dir, files)?;
    if let Some(old) = old.filter(|old| is_payload_dir(old)) {
        fs::remove_dir_all(dir.join(old)).or_else(ignore_missing)?;
    }
    Ok(())
}

fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

fn is_payload_dir(name: &Path) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(PAYLOAD_PREFIX))
}

/// Returns a file's effective mode. As upstream, `fsGroup` adds read access for owner and group.
fn effective_file_mode(file: &File, owner: &Owner) -> u32 {
    if owner.group.is_some() { file.mode | 0o440 } else { file.mode }
}

fn write_file(payload: &Path, path: &str, file: &File, owner: &Owner) -> io::Result<()> {
    let target = payload.join(path);
    let mut missing_dirs: Vec<PathBuf> = Vec::new();
    let mut parent = target.parent();
    while let Some(dir) = parent.filter(|dir| *dir != payload && !dir.exists()) {
        missing_dirs.push(dir.to_owned());
        parent = dir.parent();
    }

    for dir in missing_dirs.iter().rev() {
        fs::create_dir(dir)?;
        set_owner_and_mode(dir, 0o755, owner, false)?;
    }

    let mut options = fs::OpenOptions::new();
    let mut out = options.write(true).create_new(true).mode(0o600).open(&target)?;
    out.write_all(&file.bytes)?;
    set_owner_and_mode(&target, effective_file_mode(file, owner), owner, file.user)
}

fn set_owner_and_mode(
    path: &Path,
    mode: u32,
    owner: &Owner,
    owned_by_user: bool,
) -> io::Result<()> {
    let user = owner.user.filter(|_| owned_by_user).and_then(|user| u32::try_from(user).ok());
    let group = owner.group.and_then(|group| u32::try_from(group).ok());
    if user.is_some() || group.is_some() {
        chown(path, user, group)?;
    }

    // The setgid bit makes new files inherit the group.
    let mode = if group.is_some() && path.is_dir() { mode | 0o2070 } else { mode };
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Whether the payload directory `dir` contains exactly `files`.
fn contains_exact_files(dir: &Path, files: &Files, owner: &Owner) -> io::Result<bool> {
    for (path, file) in files {
        let path = dir.join(path);
        let Ok(metadata) = fs::metadata(&path) else { return Ok(false) };
        let mode = metadata.permissions().mode() & 0o7777;
        if mode != effective_file_mode(file, owner) || fs::read(&path)? != file.bytes {
            return Ok(false);
        }
    }
    Ok(count_files(dir)? == files.len())
}

fn count_files(dir: &Path) -> io::Result<usize> {
    let Some(entries) = or_log(fs::read_dir(dir), dir) else { return Ok(0) };
    let mut files = 0;
    for entry in entries {
        let path = entry?.path();
        files += if path.is_dir() { count_files(&path)? } else { 1 };
    }
    Ok(files)
}

/// Creates the visible symlinks through `..data`, and removes stale ones.
fn sync_visible_symlinks(dir: &Path, files: &Files) -> io::Result<()> {
    let first = |path: &String| path.split('/').next().unwrap_or("").to_owned();
    let names: BTreeSet<String> = files.keys().map(first).collect();
    for name in &names {
        let link = dir.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA).join(name), &link)?;
        }
    }

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // An entry that is not a symlink is the mount point of another volume.
        if !name.starts_with("..") && !names.contains(&name) && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_with_text(text: &str) -> File {
        File { bytes: text.as_bytes().to_vec(), mode: 0o640, user: false }
    }

    #[test]
    fn an_update_replaces_the_payload_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("v");
        let first =
            [("a".to_owned(), file_with_text("1")), ("d/x".to_owned(), file_with_text("2"))].into();
        write(&dir, &first, &Owner::default()).unwrap();
        let before = fs::read_link(dir.join(DATA)).unwrap();
        assert_eq!(fs::read_to_string(dir.join("d/x")).unwrap(), "2");
        assert_eq!(fs::metadata(dir.join("a")).unwrap().permissions().mode() & 0o777, 0o640);
        // Writing the same content changes nothing.
        write(&dir, &first, &Owner::default()).unwrap();
        assert_eq!(fs::read_link(dir.join(DATA)).unwrap(), before);
        let second =
            [("a".to_owned(), file_with_text("3")), ("b".to_owned(), file_with_text("4"))].into();
        write(&dir, &second, &Owner::default()).unwrap();
        assert_eq!(fs::read_to_string(dir.join("a")).unwrap(), "3");
        assert!(!dir.join("d").exists() && !dir.join(before).exists());
        let names: BTreeSet<String> = fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.starts_with(".."))
            .collect();
        assert_eq!(names, ["a", "b"].map(str::to_owned).into());
    }

    #[test]
    fn paths_outside_the_volume_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["../x", "/x", "a/../../x", "..x", ""] {
            let files = [(path.to_owned(), file_with_text("1"))].into();
            assert!(write(dir.path(), &files, &Owner::default()).is_err(), "{path}");
        }
    }
}
