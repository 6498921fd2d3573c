//! Reads a project's files from this machine: its Compose files, and those that its services mount.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::compose::mounted::{BYTES_MAX, CopyError, ENTRIES_MAX, File, Files};
use crate::compose::project::model::Project;
use crate::compose::project::stored::Disk;
use crate::compose::routes::proxy::{LocalFile, file_name};
use crate::object::annotations::FileAccess;
use crate::stdx::sort::StableSort;

/// The most directory entries that are read for a proxy. The limit also ends a cycle of symbolic links.
const PROXY_ENTRIES_MAX: usize = 500;

/// The limit for a Compose file or an environment file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// This machine's files. It keeps what it has read, because a project may be loaded more than once, and a
/// file may be a pipe.
#[derive(Default)]
pub(super) struct LocalDisk(Mutex<HashMap<PathBuf, Vec<u8>>>);

impl Disk for LocalDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if let Some(bytes) = self.0.lock().get(path) {
            return Ok(bytes.clone());
        }

        let bytes = match path == Path::new("-") {
            true => read_bounded(&mut io::stdin(), FILE_BYTES_MAX)?,
            false => read_file(path, FILE_BYTES_MAX)?,
        };
        self.0.lock().insert(path.to_owned(), bytes.clone());
        Ok(bytes)
    }

    fn is_file(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|metadata| !metadata.is_dir())
    }
}

/// Reads a file, and fails if it is larger than `limit` bytes.
fn read_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_bounded(&mut std::fs::File::open(path)?, limit)
}

fn read_bounded(input: &mut dyn Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let message = format!("the file is larger than {} KiB", limit >> 10);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Returns the paths that a deployment copies into the cluster, whatever is at them.
pub(super) fn copied_paths(project: &Project) -> BTreeSet<PathBuf> {
    let data = project.secrets.values().chain(project.configs.values());
    let binds = relative_binds(project).filter(|(_, is_read_only)| *is_read_only);
    data.filter_map(|data| data.file.clone()).chain(binds.map(|(source, _)| source)).collect()
}

/// Returns the source of each relative bind mount, and whether the mount is read-only.
fn relative_binds(project: &Project) -> impl Iterator<Item = (PathBuf, bool)> {
    let mounts = project.services.values().flat_map(|service| &service.volumes);
    let binds = mounts.filter(|mount| mount.kind == "bind" && mount.bind.relative);
    binds.filter_map(|mount| Some((PathBuf::from(mount.source.as_ref()?), mount.read_only)))
}

pub(super) fn read(project: &Project) -> Files {
    let mut sources = copied_paths(project);
    sources.extend(
        relative_binds(project).map(|(source, _)| source).filter(|source| source.is_file()),
    );
    sources.into_iter().map(|source| (source.clone(), read_tree(&source))).collect()
}

fn read_tree(source: &Path) -> Result<Vec<File>, CopyError> {
    let mut files = Vec::new();
    let mut pending = vec![source.to_owned()];
    let mut bytes_left = BYTES_MAX;
    let mut entries = 0;

    while let Some(path) = pending.pop() {
        let is_top = path == source;
        let metadata = if is_top { path.metadata()? } else { path.symlink_metadata()? };
        let relative = path.strip_prefix(source).ok().and_then(Path::to_str);
        let Some(relative) = relative.filter(|_| metadata.is_file() || metadata.is_dir()) else {
            return Err(CopyError::NotPlain(path.display().to_string()));
        };
        let mode = metadata.mode() & 0o777;
        let access = FileAccess { uid: metadata.uid(), gid: metadata.gid(), mode };

        if metadata.is_dir() {
            let before = entries;
            for entry in std::fs::read_dir(&path)? {
                entries += 1;
                if entries > ENTRIES_MAX {
                    return Err(CopyError::TooManyFiles);
                }
                pending.push(entry?.path());
            }
            if entries == before {
                return Err(CopyError::EmptyDirectory(path.display().to_string()));
            }
            files.push(File { path: relative.to_owned(), bytes: None, access });
            continue;
        }

        bytes_left = bytes_left.checked_sub(metadata.len()).ok_or(CopyError::TooLarge)?;
        let bytes = Some(read_file(&path, BYTES_MAX)?);
        files.push(File { path: relative.to_owned(), bytes, access });
    }
    files.sort_stable_by(|a, b| a.path.cmp(&b.path));
    Ok(files)
}

/// Returns the file at a path, or all files below the directory at that path.
pub(super) fn read_proxy_files(path: &Path) -> io::Result<Vec<LocalFile>> {
    let mut pending = vec![path.to_owned()];
    let mut files = Vec::new();

    for _ in 0..PROXY_ENTRIES_MAX {
        let Some(path) = pending.pop() else { return Ok(files) };
        let metadata = path.metadata()?;
        if metadata.is_dir() {
            let entries = std::fs::read_dir(&path)?.take(PROXY_ENTRIES_MAX);
            let mut entries =
                entries.map(|it| Ok(it?.path())).collect::<io::Result<Vec<PathBuf>>>()?;
            entries.sort_unstable();
            pending.extend(entries.into_iter().rev());
        } else if metadata.is_file() {
            let bytes = read_file(&path, BYTES_MAX)?;
            let text = String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned();
            files.push(LocalFile { name: file_name(&path), text });
        }
    }
    Err(io::Error::other(format!("it has over {PROXY_ENTRIES_MAX} files")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compose_file_is_read_only_up_to_the_limit() {
        let error = LocalDisk::default().read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than 4096 KiB");
    }

    #[test]
    fn a_directory_is_read_in_order_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for name in ["z", "sub/b", "a"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        let paths = |source: &Path| {
            read_tree(source).map(|files| files.into_iter().map(|file| file.path).collect())
        };
        let found: Vec<String> = paths(dir.path()).unwrap();
        assert_eq!(found, ["", "a", "sub", "sub/b", "z"]);
        assert_eq!(paths(&dir.path().join("a")).unwrap(), [""]);
        std::fs::write(dir.path().join("large"), vec![0; 1 << 20]).unwrap();
        assert_eq!(paths(dir.path()).unwrap_err().to_string(), "it is larger than 1 MiB");
    }
}
