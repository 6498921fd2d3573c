//! Records on which hardware a data directory is used. The record only helps to tell which of two running
//! hosts is the clone, so no failure here prevents a start.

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

/// Returns whether `directory` was last used on other hardware, or has been copied. If the directory has no
/// record yet, this function writes one.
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
