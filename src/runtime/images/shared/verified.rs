//! Remembers the layer files that this process has verified, so that a push need not read its base again.
//!
//! A file is read again if it has changed, after a restart, and once a week, because a disk can damage a file
//! without changing its time.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use super::archive::{self, ArchiveError};
use crate::model::shared_images::LayerDigest;

const VALIDITY: Duration = Duration::from_secs(7 * 24 * 3600);

/// Changes when a file is written or replaced, but not when it is renamed or linked.
#[derive(PartialEq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    modified: SystemTime,
}

struct Verification {
    file: FileVersion,
    layer_bytes: u64,
    time: Instant,
}

#[derive(Default)]
pub(super) struct VerifiedLayers(Mutex<BTreeMap<LayerDigest, Verification>>);

impl VerifiedLayers {
    /// Fails unless the file has this layer, and returns the layer's uncompressed size. It blocks.
    pub(super) fn verify(&self, path: &Path, digest: &LayerDigest) -> Result<u64, ArchiveError> {
        let opened = File::open(path)?;
        let metadata = opened.metadata()?;
        let modified = metadata.modified()?;
        let file = FileVersion { inode: metadata.ino(), bytes: metadata.len(), modified };

        {
            let mut known = self.0.lock();
            known.retain(|_, earlier| earlier.time.elapsed() < VALIDITY);
            if let Some(earlier) = known.get(digest).filter(|earlier| earlier.file == file) {
                return Ok(earlier.layer_bytes);
            }
        }

        let layer_bytes = archive::verify_layer(opened, digest)?;
        let verification = Verification { file, layer_bytes, time: Instant::now() };
        self.0.lock().insert(digest.clone(), verification);
        Ok(layer_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::runtime::images::shared::layers::write_entry;

    #[test]
    fn a_file_is_read_again_only_if_it_has_changed() {
        let digest = LayerDigest::of_config(b"files");
        let layer = tempfile::NamedTempFile::new().unwrap();
        let file = layer.as_file();
        write_entry(file, digest.hex(), 5, &b"files"[..]).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

        let verified = VerifiedLayers::default();
        assert_eq!(verified.verify(layer.path(), &digest).unwrap(), 5);
        assert!(verified.verify(layer.path(), &LayerDigest::of_config(b"other")).is_err());

        file.write_all_at(b"damage", 0).unwrap();
        assert!(verified.verify(layer.path(), &digest).is_err());

        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(verified.verify(layer.path(), &digest).is_ok(), "it has read the file");
        assert!(VerifiedLayers::default().verify(layer.path(), &digest).is_err());
    }
}
