//! The file that holds the sequence number of the next log entry to export.
//!
//! It has [`MAGIC`], the number and the number's CRC-32, in little-endian order. It is overwritten in place
//! and not synced: that works on a full disk, and an old position only repeats entries.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The start of the file. Its last byte is the format's version.
const MAGIC: &[u8; 4] = b"CLE\x01";

fn encode(sequence: u64) -> Vec<u8> {
    let number = sequence.to_le_bytes();
    [&MAGIC[..], &number, &crc32fast::hash(&number).to_le_bytes()].concat()
}

/// Returns the saved position, or 0 for the oldest stored entry.
pub(super) fn load(path: &Path) -> u64 {
    let content = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return 0,
        content => content
            .inspect_err(
                |error| tracing::debug!(%error, "failed to read the log export's position"),
            )
            .unwrap_or_default(),
    };

    let number = content.strip_prefix(MAGIC).and_then(|rest| rest.first_chunk::<8>());
    let sequence = number.map(|number| u64::from_le_bytes(*number));
    sequence.filter(|sequence| content.starts_with(&encode(*sequence))).unwrap_or_else(|| {
        let file = path.display();
        tracing::warn!(%file, "cannot read the log export's position; exporting all stored entries");
        0
    })
}

pub(super) fn save(path: &Path, sequence: u64) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all_at(&encode(sequence), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_damaged_position_starts_at_the_oldest_entry() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("position");
        assert_eq!(load(&path), 0);
        save(&path, 1 << 40).unwrap();
        assert_eq!(load(&path), 1 << 40);
        let mut damaged = fs::read(&path).unwrap();
        damaged[6] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(load(&path), 0);
    }
}
