//! A node's copies of pushed images. They are outside Docker, so neither image garbage collection nor
//! `docker image prune` removes the last one.
//!
//! A file that is named by an ID has been verified. The methods block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::archive::{self, IMAGE_BYTES_MAX};
use crate::model::shared_images::ImageId;
use crate::stdx::ids;

/// In the kubelet's directory. Another archive format needs another directory.
const DIRECTORY: &str = "pushed-images-v1";
const PARTIAL_PREFIX: &str = "partial-";

/// Writing stops where less than this share of the disk is free, and less than [`RESERVED_BYTES_MAX`].
const RESERVED_PERCENT: u64 = 15;
const RESERVED_BYTES_MAX: u64 = 10 << 30;

pub(super) fn has_room(disk: &rustix::fs::StatVfs, bytes: u64) -> bool {
    let share = disk.f_blocks * disk.f_frsize / 100 * RESERVED_PERCENT;
    disk.f_bavail * disk.f_frsize >= share.min(RESERVED_BYTES_MAX).saturating_add(bytes)
}

#[derive(Clone)]
pub(super) struct Store {
    dir: PathBuf,
}

impl Store {
    pub(super) fn new(node_dir: &Path) -> Self {
        Self { dir: node_dir.join(DIRECTORY) }
    }

    pub(super) fn path(&self, id: &ImageId) -> PathBuf {
        self.dir.join(id.hex())
    }

    fn partial_path(&self, key: &str) -> Result<PathBuf> {
        ensure!(key.bytes().all(|byte| byte.is_ascii_alphanumeric()), "invalid upload key");
        Ok(self.dir.join(format!("{PARTIAL_PREFIX}{key}")))
    }

    fn create_directory(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)
    }

    /// Not by `O_TMPFILE`, which some filesystems lack.
    pub(super) fn unnamed_file(&self) -> Result<File> {
        self.create_directory()?;

        let path = self.partial_path(&ids::suffix(20))?;
        let file = File::create_new(&path)?;
        fs::remove_file(path)?;
        Ok(file)
    }

    /// Writes a part of an archive. A part may be repeated, and the first one starts the file again.
    pub(super) fn write_part(&self, key: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let end = offset.saturating_add(bytes.len() as u64);
        ensure!(end <= IMAGE_BYTES_MAX, archive::ArchiveError::LargeImage);

        let is_first = offset == 0;
        if is_first {
            self.create_directory()?;
        }
        self.check_free_space()?;

        let path = self.partial_path(key)?;
        let file = File::options().write(true).create(true).truncate(is_first).open(path)?;
        ensure!(offset <= file.metadata()?.len(), "an earlier part of the image is missing");
        Ok(file.write_all_at(bytes, offset)?)
    }

    fn check_free_space(&self) -> Result<()> {
        ensure!(
            has_room(&rustix::fs::statvfs(&self.dir)?, 0),
            "the disk of {} is nearly full: free space, or remove images with `ctl image rm`",
            self.dir.display()
        );
        Ok(())
    }

    /// Verifies the parts, and makes them the durable archive of `id`. Returns its size.
    pub(super) fn commit(&self, key: &str, id: &ImageId) -> Result<u64> {
        let partial = self.partial_path(key)?;
        let file = File::open(&partial)?;
        if let Err(error) = archive::verify(BufReader::new(&file), id) {
            fs::remove_file(&partial)?;
            return Err(error.into());
        }

        file.sync_all()?;
        fs::rename(&partial, self.path(id))?;
        File::open(&self.dir)?.sync_all()?;
        Ok(file.metadata()?.len())
    }

    /// Removes a damaged archive, so that it is fetched again. Returns whether it was damaged.
    pub(super) fn remove_if_damaged(&self, id: &ImageId) -> Result<bool> {
        let path = self.path(id);
        let Err(error) = archive::verify(BufReader::new(File::open(&path)?), id) else {
            return Ok(false);
        };

        tracing::warn!(path = %path.display(), %error, "removing a damaged copy of an image");
        fs::remove_file(path)?;
        Ok(true)
    }

    /// Returns the partial files, and the archives that are not `wanted`, if that is known.
    pub(super) fn unwanted(&self, wanted: Option<&BTreeSet<ImageId>>) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut paths = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_unwanted = match ImageId::parse(&format!("sha256:{name}")) {
                Ok(id) => wanted.is_some_and(|wanted| !wanted.contains(&id)),
                Err(_) => name.starts_with(PARTIAL_PREFIX),
            };
            paths.extend(is_unwanted.then(|| entry.path()));
        }
        Ok(paths)
    }

    /// Removes the unwanted files that nobody has written for `age`. Returns whether younger ones remain.
    pub(super) fn sweep(
        &self,
        wanted: Option<&BTreeSet<ImageId>>,
        age: Duration,
    ) -> io::Result<bool> {
        let mut has_young_files = false;
        for path in self.unwanted(wanted)? {
            let modified = match fs::metadata(&path) {
                // An upload has just been committed.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?.modified()?,
            };

            if modified.elapsed().unwrap_or_default() >= age {
                fs::remove_file(path)?;
            } else {
                has_young_files = true;
            }
        }
        Ok(has_young_files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::images::shared::archive::tests::{config_with_layer, pack};

    #[test]
    fn only_verified_and_wanted_archives_stay() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path());
        let config = config_with_layer("files");
        let id = ImageId::of_config(config.as_bytes());
        let archive = pack(&[("config.json", &config), ("layer-0.tar", "files")]);

        store.write_part("a", 0, &archive[..20]).unwrap();
        assert!(store.write_part("a", 21, &archive[21..]).is_err());
        assert!(store.write_part("../a", 0, &archive).is_err());
        assert!(store.commit("a", &id).is_err() && !store.path(&id).exists());

        store.write_part("a", 0, &archive[..20]).unwrap();
        store.write_part("a", 20, &archive[20..]).unwrap();
        assert_eq!(store.commit("a", &id).unwrap(), archive.len() as u64);
        assert!(!store.remove_if_damaged(&id).unwrap());

        store.write_part("abandoned", 0, b"x").unwrap();
        let none = BTreeSet::new();
        assert!(store.sweep(Some(&none), Duration::MAX).unwrap());
        store.sweep(None, Duration::ZERO).unwrap();
        store.sweep(Some(&[id.clone()].into()), Duration::ZERO).unwrap();
        assert_eq!(store.unwanted(Some(&none)).unwrap(), [store.path(&id)]);

        store.sweep(Some(&none), Duration::ZERO).unwrap();
        assert!(!store.path(&id).exists());
    }
}
