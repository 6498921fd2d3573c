//! Reads the local files that a project's secrets, configs and relative bind mounts name.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::cli::ctl::compose::model::Project;
use crate::cli::ctl::compose::read_file;
use crate::object::annotations::FileAccess;
use crate::stdx::sort::StableSort;

/// The content of a Secret or ConfigMap is limited to 1 MiB.
const BYTES_MAX: u64 = 1 << 20;
/// Each file of a directory is listed in the pod's spec.
const ENTRIES_MAX: usize = 200;

/// A file or a directory.
pub(crate) struct File {
    /// The path below the source, or "" for the source itself.
    pub path: String,
    /// `None` for a directory.
    pub bytes: Option<Vec<u8>>,
    pub access: FileAccess,
}

/// Why the files at a source cannot be copied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("{} is not a plain file", .0.display())]
    NotPlain(PathBuf),
    #[error("{} is empty", .0.display())]
    EmptyDirectory(PathBuf),
    #[error("it has over {ENTRIES_MAX} files")]
    TooManyFiles,
    #[error("it is larger than 1 MiB")]
    TooLarge,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The files at each source.
pub(crate) type Files = BTreeMap<PathBuf, Result<Vec<File>, CopyError>>;

pub(crate) fn read(project: &Project) -> Files {
    let data = project.secrets.values().chain(project.configs.values());
    let mounts = project.services.values().flat_map(|service| &service.volumes);
    let binds = mounts.filter(|mount| mount.kind == "bind" && mount.bind.relative);
    let binds = binds.filter_map(|mount| {
        let source = PathBuf::from(mount.source.as_ref()?);
        (mount.read_only || source.is_file()).then_some(source)
    });

    let sources = data.filter_map(|data| data.file.clone()).chain(binds);
    sources.map(|source| (source.clone(), read_tree(&source))).collect()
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
            return Err(CopyError::NotPlain(path));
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
                return Err(CopyError::EmptyDirectory(path));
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

#[cfg(test)]
mod tests {
    use super::*;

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
