//! Records on which machine a directory is used. That only tells which of two running machines is the copy,
//! so no failure here prevents a start.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use crate::certificates::write_secret;
use crate::stdx::ids;

pub(super) const FILE: &str = "machine";

/// A cloned virtual machine has another UUID, and another board has another serial number.
const SOURCES: [&str; 3] = [
    "/sys/class/dmi/id/product_uuid",
    "/sys/firmware/devicetree/base/serial-number",
    "/etc/machine-id",
];

/// Returns whether `directory` is recorded as another machine's. Without a record, it becomes this one's.
pub(super) fn has_changed(directory: &Path) -> bool {
    let Ok(recorded) = std::fs::read_to_string(directory.join(FILE)) else {
        record(directory);
        return false;
    };
    recorded != fingerprint(directory)
}

pub(super) fn record(directory: &Path) {
    if let Err(error) = write_secret(&directory.join(FILE), &fingerprint(directory)) {
        tracing::warn!(%error, "failed to record the data directory's machine");
    }
}

fn fingerprint(directory: &Path) -> String {
    let mut hash = Sha256::new();
    for source in SOURCES {
        hash.update(std::fs::read(source).unwrap_or_default());
    }

    // A copy of the files has other inodes.
    hash.update(directory.metadata().map_or(0, |metadata| metadata.ino()).to_be_bytes());
    ids::hex(&hash.finalize())
}
