//! Reads the host's optional files, such as those in /proc that exist only with a kernel module.

use std::io::ErrorKind;
use std::path::Path;

/// Returns a file's text, or nothing if it is missing. Other errors are logged and have the same result.
pub(super) fn read_or_empty(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();

    std::fs::read_to_string(path).unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::debug!(path = %path.display(), %error, "failed to read a file of the host");
        }
        String::new()
    })
}
