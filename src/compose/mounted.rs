//! The local files that a project's secrets, configs and relative bind mounts name.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::object::annotations::FileAccess;

/// The content of a Secret or ConfigMap is limited to 1 MiB.
pub(crate) const BYTES_MAX: u64 = 1 << 20;
/// Each file of a directory is listed in the pod's spec.
pub(crate) const ENTRIES_MAX: usize = 200;

/// A file or a directory.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct File {
    /// The path below the source, or "" for the source itself.
    pub path: String,
    /// `None` for a directory.
    #[serde(with = "base64_bytes")]
    pub bytes: Option<Vec<u8>>,
    pub access: FileAccess,
}

/// Why the files at a source cannot be copied.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub(crate) enum CopyError {
    #[error("{0} is not a plain file")]
    NotPlain(String),
    #[error("{0} is empty")]
    EmptyDirectory(String),
    #[error("it has over {ENTRIES_MAX} files")]
    TooManyFiles,
    #[error("it is larger than 1 MiB")]
    TooLarge,
    #[error("{0}")]
    Io(String),
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

/// The files at each source.
pub(crate) type Files = BTreeMap<PathBuf, Result<Vec<File>, CopyError>>;

mod base64_bytes {
    use k8s_openapi::ByteString;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(
        bytes: &Option<Vec<u8>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        bytes.clone().map(ByteString).serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<Vec<u8>>, D::Error> {
        Ok(Option::<ByteString>::deserialize(input)?.map(|bytes| bytes.0))
    }
}
