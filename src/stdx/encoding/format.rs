//! The version of clusterd's data formats, and the file that marks a directory with it.
//!
//! A release writes the marker before it first uses a new format in a directory. Every release reads
//! the marker before it opens anything else there. A directory without one has version 1.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::stdx::os::files;

/// The data format version assumed for data and peers that do not declare one.
pub(crate) const INITIAL: u32 = 1;
/// The version from which nodes may store each layer of the pushed images once. Version 2 added the
/// kinds and fields of Kubernetes 1.37.
pub(crate) const LAYERED_IMAGES: u32 = 3;
/// The newest data format version that this release reads and writes.
pub(crate) const SUPPORTED: u32 = LAYERED_IMAGES;
/// The name of the marker file, which holds the format version as a decimal number.
pub(crate) const MARKER: &str = "format-version";

/// The error message for data, described by `what`, that only a newer release can read.
pub(crate) fn newer_release_message(what: &str) -> String {
    format!(
        "{what} was written by a newer release of clusterd; this release supports format version \
         {SUPPORTED}. The data is not damaged, do not remove it: run the newer release"
    )
}

/// If `dir` is marked with an unsupported format version, returns a description of it to pass to
/// [`newer_release_message`].
pub(crate) fn describe_unsupported_format(dir: &Path) -> io::Result<Option<String>> {
    let version = read_format_version(dir)?;
    Ok((version > SUPPORTED).then(|| format!("{} (format version {version})", dir.display())))
}

/// Fails if a directory is marked with a data format version that only a newer release supports.
pub(crate) fn check_format_version(dir: &Path) -> io::Result<()> {
    match describe_unsupported_format(dir)? {
        Some(what) => Err(io::Error::new(ErrorKind::Unsupported, newer_release_message(&what))),
        None => Ok(()),
    }
}

/// Durably raises the data format version in a directory's marker file. The version is never lowered.
pub(crate) fn raise_format_version(dir: &Path, version: u32) -> io::Result<()> {
    if version <= read_format_version(dir)? {
        return Ok(());
    }
    files::replace(&dir.join(MARKER), format!("{version}\n").as_bytes())
}

fn read_format_version(dir: &Path) -> io::Result<u32> {
    let path = dir.join(MARKER);
    let failed = |why: &str| io::Error::other(format!("cannot read {}: {why}", path.display()));
    match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().map_err(|_| failed("expected a version number")),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(INITIAL)
        }
        Err(error) => Err(failed(&error.to_string())),
    }
}
