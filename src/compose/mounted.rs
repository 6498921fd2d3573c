//! The local files that a project's secrets, configs and relative bind mounts name.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use crate::object::annotations::FileAccess;

/// The content of a Secret or ConfigMap is limited to 1 MiB.
pub(crate) const BYTES_MAX: u64 = 1 << 20;
/// Each file of a directory is listed in the pod's spec.
pub(crate) const ENTRIES_MAX: usize = 200;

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
