//! A node's copies of pushed images. They are outside Docker, so neither image garbage collection nor
//! `docker image prune` removes the last one.
//!
//! An image is [layered](super::layers), or one whole archive that an earlier release has stored under its
//! ID. Every file but a partial one has been verified. The methods block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::RwLock;

use super::archive::{self, IMAGE_BYTES_MAX};
use super::layers::{IMAGE_PREFIX, Joined, LAYER_PREFIX};
use super::verified::VerifiedLayers;
use crate::model::shared_images::ImageId;
use crate::stdx::ids;

/// In the kubelet's directory. Another format needs other names for its files.
const DIRECTORY: &str = "pushed-images-v1";
const PARTIAL_PREFIX: &str = "partial-";

/// Writing stops where less than this share of the disk is free, and less than [`RESERVED_BYTES_MAX`].
const RESERVED_PERCENT: u64 = 15;
const RESERVED_BYTES_MAX: u64 = 10 << 30;

pub(super) fn has_room(disk: &rustix::fs::StatVfs, bytes: u64) -> bool {
    let share = disk.f_blocks * disk.f_frsize / 100 * RESERVED_PERCENT;
    disk.f_bavail * disk.f_frsize >= share.min(RESERVED_BYTES_MAX).saturating_add(bytes)
}

/// Turns the error about a missing file into `None`.
pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[derive(Clone)]
pub(super) struct Store {
    pub(super) dir: PathBuf,
    /// Commits share it, and a sweep needs it alone, so that no layer goes while a new image comes to use it.
    pub(super) commits: Arc<RwLock<()>>,
    pub(super) verified: Arc<VerifiedLayers>,
}

impl Store {
    pub(super) fn new(node_dir: &Path) -> Self {
        Self { dir: node_dir.join(DIRECTORY), commits: Arc::default(), verified: Arc::default() }
    }

    /// Returns the path of an image's whole archive.
    pub(super) fn path(&self, id: &ImageId) -> PathBuf {
        self.dir.join(id.hex())
    }

    pub(super) fn partial_path(&self, key: &str) -> Result<PathBuf> {
        ensure!(key.bytes().all(|byte| byte.is_ascii_alphanumeric()), "invalid upload key");
        Ok(self.dir.join(format!("{PARTIAL_PREFIX}{key}")))
    }

    pub(super) fn create_directory(&self) -> io::Result<()> {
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

    pub(super) fn has(&self, id: &ImageId) -> io::Result<bool> {
        Ok(self.complete_config(id)?.is_some() || self.path(id).try_exists()?)
    }

    /// Opens an image's archive. That of a layered image leaves out the lowest `omitted_layers`.
    pub(super) fn open(&self, id: &ImageId, omitted_layers: usize) -> io::Result<Joined> {
        Ok(Joined::new(match self.complete_config(id)? {
            Some(config) => self.files(&config, |index| index >= omitted_layers),
            None => vec![self.path(id)],
        }))
    }

    /// Removes the damaged files of an image, so that they are fetched again. Returns whether there was one.
    pub(super) fn remove_if_damaged(&self, id: &ImageId) -> Result<bool> {
        let Err(error) = archive::verify(self.open(id, 0)?, id) else { return Ok(false) };

        let path = match self.complete_config(id)? {
            Some(config) if self.remove_damaged_layers(&config.layers)? => return Ok(true),
            Some(_) => self.config_path(id),
            None => self.path(id),
        };

        // An error in opening the file says nothing about its content.
        if if_exists(File::open(&path))?.is_some() {
            tracing::warn!(path = %path.display(), %error, "removing a damaged copy of an image");
            fs::remove_file(path)?;
        }
        Ok(true)
    }

    /// Returns the rest of each file name that starts with `prefix`.
    fn names_after(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in if_exists(fs::read_dir(&self.dir))?.into_iter().flatten() {
            let name = entry?.file_name();
            names.extend(name.to_string_lossy().strip_prefix(prefix).map(str::to_owned));
        }
        Ok(names)
    }

    /// Returns the digests of the files whose name is `prefix` and a digest.
    pub(super) fn named(&self, prefix: &str) -> io::Result<Vec<ImageId>> {
        let names = self.names_after(prefix)?;
        Ok(names.iter().filter_map(|hex| ImageId::parse(&format!("sha256:{hex}")).ok()).collect())
    }

    /// Returns the partial files, the images that are not `wanted`, if that is known, and the unused layers.
    pub(super) fn unwanted(&self, wanted: Option<&BTreeSet<ImageId>>) -> io::Result<Vec<PathBuf>> {
        let partial = self.names_after(PARTIAL_PREFIX)?;
        let mut paths: Vec<PathBuf> =
            partial.iter().map(|key| self.dir.join(format!("{PARTIAL_PREFIX}{key}"))).collect();

        let is_unwanted = |id: &&ImageId| wanted.is_some_and(|wanted| !wanted.contains(*id));
        paths.extend(self.named("")?.iter().filter(is_unwanted).map(|id| self.path(id)));
        let layered = self.named(IMAGE_PREFIX)?;
        paths.extend(layered.iter().filter(is_unwanted).map(|id| self.config_path(id)));

        let used = self.used_layers()?;
        let layers = self.named(LAYER_PREFIX)?;
        paths.extend(layers.iter().filter(|it| !used.contains(*it)).map(|it| self.layer_path(it)));
        Ok(paths)
    }

    /// Removes the unwanted files that nobody has written for `age`. Returns whether others remain, which is
    /// also the case if a commit has prevented the sweep.
    pub(super) fn sweep(
        &self,
        wanted: Option<&BTreeSet<ImageId>>,
        age: Duration,
    ) -> io::Result<bool> {
        let Some(_commits_wait) = self.commits.try_write() else { return Ok(true) };

        // The first pass removes images, and the second one the layers that only those images used.
        self.remove_unwanted(wanted, age)?;
        self.remove_unwanted(wanted, age)
    }

    fn remove_unwanted(
        &self,
        wanted: Option<&BTreeSet<ImageId>>,
        age: Duration,
    ) -> io::Result<bool> {
        let mut has_young_files = false;
        for path in self.unwanted(wanted)? {
            let Some(metadata) = if_exists(fs::metadata(&path))? else { continue };

            if metadata.modified()?.elapsed().unwrap_or_default() >= age {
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
    use crate::runtime::images::shared::commit::Terms;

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
        let terms = Terms::new(Vec::new());
        assert!(store.commit("a", &id, &terms).is_err() && !store.has(&id).unwrap());

        store.write_part("a", 0, &archive[..20]).unwrap();
        store.write_part("a", 20, &archive[20..]).unwrap();
        assert!(store.commit_copy("a", &id).unwrap().is_empty());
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
