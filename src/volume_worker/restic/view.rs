//! Shows a point in time to restic without a second copy of the volume.
//!
//! The view has the staged copies of the files that changed during the live pass. Every other file is a
//! placeholder: a hole with the file's size and time, for which restic takes the data from the live snapshot.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::Deserialize;

use super::error::{Error, Result};
use super::process::Event;
use super::program::Restic;
use super::snapshots::VOLUME;
use crate::volume_worker::capture::Capture;

/// A line of `restic diff --json`.
#[derive(Deserialize)]
#[serde(tag = "message_type", rename_all = "camelCase")]
enum Difference {
    Change { path: String, modifier: String },
    Statistics,
}

/// Fails if restic has stored a placeholder's zeros, as it does for a file that the live pass missed.
pub(super) fn verify(restic: &Restic<'_>, capture: &Capture, live: &str, view: &str) -> Result<()> {
    let mut read_from_view = HashSet::new();
    let mut command = restic.command(&["diff", "--no-lock", "--json", live, view]);

    restic.run(&mut command, &mut |event| {
        match event {
            // restic goes on after a directory that it cannot load, and exits with 0.
            Event::Warning(line) if line.starts_with("error") => return Err(Error::NotCompared),
            Event::Line(line) => {
                if let Difference::Change { path, modifier } = serde_json::from_str(line)?
                    && modifier != "-"
                {
                    read_from_view.insert(path.trim_end_matches('/').to_owned());
                }
            }
            _ => {}
        }
        Ok(())
    })?;

    let listing = &capture.listing;
    for index in listing.indices() {
        if listing[index].metadata.size == 0 || capture.staged(index).is_some() {
            continue;
        }

        // restic does not list the contents of a directory that has replaced a file.
        let path = printed_path(&listing.path(index));
        let mut ancestors = Path::new(&path).ancestors().filter_map(Path::to_str);
        if ancestors.any(|ancestor| read_from_view.contains(ancestor)) {
            return Err(Error::NotRead(path));
        }
    }
    Ok(())
}

/// Go's JSON replaces each invalid byte, whereas `to_string_lossy` replaces a cut character once.
fn printed_path(path: &Path) -> String {
    let mut text = format!("/{VOLUME}/");
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}
