//! File operations whose caller can go on without the result.

use std::io;
use std::path::Path;

/// Returns the result of an operation on `path`. Any error but a missing file is logged, at debug level,
/// because processes, cgroups and pod directories disappear while a healthy node reads them.
pub(crate) fn or_log<T>(result: io::Result<T>, path: impl AsRef<Path>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::debug!(path = %path.as_ref().display(), %error, "failed to access a file");
            None
        }
    }
}

/// Returns the text of a file, or "" if it cannot be read.
pub(crate) fn read_or_empty(path: impl AsRef<Path>) -> String {
    or_log(std::fs::read_to_string(&path), path).unwrap_or_default()
}
