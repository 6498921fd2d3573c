//! Reads the files that a project's services mount, from any place that has the project.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::compose::mounted::{BYTES_MAX, CopyError, ENTRIES_MAX, File, Files};
use crate::compose::project::model::Project;
use crate::compose::project::stored::Disk;
use crate::compose::routes::proxy::{LocalFile, file_name};
use crate::object::annotations::FileAccess;
use crate::stdx::sort::StableSort;

/// The most directory entries that are read for a proxy. The limit also ends a cycle of symbolic links.
const PROXY_ENTRIES_MAX: usize = 500;

/// The files with which a repository keeps a directory that is otherwise empty.
const PLACEHOLDERS: [&str; 3] = [".gitkeep", ".gitignore", ".keep"];

/// What is at a path. A link or a device is neither a file nor a directory.
pub(crate) struct Entry {
    pub is_file: bool,
    pub is_directory: bool,
    pub access: FileAccess,
}

impl From<Metadata> for Entry {
    fn from(metadata: Metadata) -> Self {
        let mode = metadata.mode() & 0o777;
        let access = FileAccess { uid: metadata.uid(), gid: metadata.gid(), mode };
        Self { is_file: metadata.is_file(), is_directory: metadata.is_dir(), access }
    }
}

/// A place that has a project's directories as well as its Compose files.
pub(crate) trait ProjectFiles: Disk {
    /// Describes a path. With `follows_link`, a symbolic link there stands for its target.
    fn entry(&self, path: &Path, follows_link: bool) -> io::Result<Entry>;

    /// Returns the whole paths of at most `count_max` entries of a directory.
    fn list(&self, directory: &Path, count_max: usize) -> io::Result<Vec<PathBuf>>;

    /// Reads a file. Fails with [`io::ErrorKind::FileTooLarge`] if it has more than `bytes_max` bytes.
    fn read_up_to(&self, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>>;
}

/// Implements [`Disk::has_files`]. A directory with only placeholders such as `.gitkeep` counts as empty.
pub(crate) fn has_files(files: &dyn ProjectFiles, path: &Path) -> bool {
    let mut pending = vec![path.to_owned()];
    for _ in 0..ENTRIES_MAX {
        let Some(path) = pending.pop() else { return false };
        match files.entry(&path, false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(entry) if entry.is_file && PLACEHOLDERS.contains(&file_name(&path).as_str()) => {}
            Ok(entry) if entry.is_directory => match files.list(&path, ENTRIES_MAX) {
                Ok(entries) => pending.extend(entries),
                Err(_) => return true,
            },
            // Copying it will report an error, whereas an empty volume would hide the error.
            _ => return true,
        }
    }
    true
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

pub(super) fn read_mounted(files: &dyn ProjectFiles, project: &Project) -> Files {
    let is_file = |source: &PathBuf| files.entry(source, true).is_ok_and(|entry| entry.is_file);

    let mut sources = copied_paths(project);
    sources.extend(relative_binds(project).map(|(source, _)| source).filter(is_file));
    sources.into_iter().map(|source| (source.clone(), read_tree(files, &source))).collect()
}

pub(crate) fn read_tree(files: &dyn ProjectFiles, source: &Path) -> Result<Vec<File>, CopyError> {
    let mut found = Vec::new();
    let mut pending = vec![source.to_owned()];
    let mut bytes_left = BYTES_MAX;
    let mut count = 0;

    while let Some(path) = pending.pop() {
        let Entry { is_file, is_directory, access } = files.entry(&path, path == source)?;
        let relative = path.strip_prefix(source).ok().and_then(Path::to_str);
        let Some(relative) = relative.filter(|_| is_file || is_directory) else {
            return Err(CopyError::NotPlain(path.display().to_string()));
        };

        if is_directory {
            let entries = files.list(&path, ENTRIES_MAX + 1)?;
            count += entries.len();
            if count > ENTRIES_MAX {
                return Err(CopyError::TooManyFiles);
            }
            if entries.is_empty() {
                return Err(CopyError::EmptyDirectory(path.display().to_string()));
            }

            pending.extend(entries);
            found.push(File { path: relative.to_owned(), bytes: None, access });
            continue;
        }

        let bytes = files.read_up_to(&path, bytes_left).map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => CopyError::TooLarge,
            _ => error.into(),
        })?;
        bytes_left = bytes_left.checked_sub(bytes.len() as u64).ok_or(CopyError::TooLarge)?;
        found.push(File { path: relative.to_owned(), bytes: Some(bytes), access });
    }
    found.sort_stable_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

/// Returns the file at a path, or all files below the directory at that path.
pub(super) fn read_for_proxy(files: &dyn ProjectFiles, path: &Path) -> io::Result<Vec<LocalFile>> {
    let mut pending = vec![path.to_owned()];
    let mut found = Vec::new();

    for _ in 0..PROXY_ENTRIES_MAX {
        let Some(path) = pending.pop() else { return Ok(found) };
        let entry = files.entry(&path, true)?;
        if entry.is_directory {
            let mut entries = files.list(&path, PROXY_ENTRIES_MAX)?;
            entries.sort_unstable();
            pending.extend(entries.into_iter().rev());
        } else if entry.is_file {
            let bytes = files.read_up_to(&path, BYTES_MAX)?;
            let text = String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned();
            found.push(LocalFile { name: file_name(&path), text });
        }
    }
    Err(io::Error::other(format!("it has over {PROXY_ENTRIES_MAX} files")))
}
