//! Turns a received archive, which may leave layers out, into a stored image.
//!
//! - A push may leave out only layers of its *bases*, which are the images that its namespace can already
//!   use. Naming any other layer fails in the same way whether or not the node has that layer.
//! - Every layer is verified before any file gets its final name. A reused layer is not read again if this
//!   process has [verified](super::verified) its file lately.
//! - The configuration gets its name last, so a crash leaves only files that the sweep removes.
//!
//! The functions block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::archive::{self, ArchiveError, Config, Format, IMAGE_BYTES_MAX};
use super::layers::write_entry;
use super::scratch::Scratch;
use super::store::{Store, if_exists};
use crate::model::shared_images::{CONFIG_ENTRY, ImageId, LAYERS_MAX, LayerDigest, layer_entry};
use crate::stdx::ids;

/// What a master allows for the commit of an upload.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Terms {
    /// The images whose layers the upload may leave out, the newest first.
    bases: Vec<ImageId>,
    /// Only a node of release 0.4.0 reads this, and requires it.
    #[serde(default)]
    is_layered: bool,
}

impl Terms {
    pub(super) fn new(bases: Vec<ImageId>) -> Self {
        Self { bases, is_layered: true }
    }
}

/// Where a node has a layer.
#[derive(PartialEq)]
pub(super) enum Source {
    LayerFile,
    WholeArchive(ImageId),
}

impl Store {
    /// Returns where this node has the layers of `bases`.
    pub(super) fn sources(&self, bases: &[ImageId]) -> io::Result<BTreeMap<LayerDigest, Source>> {
        let mut sources = BTreeMap::new();
        for base in bases {
            for digest in self.layered_config(base)?.into_iter().flat_map(|config| config.layers) {
                if self.layer_path(&digest).try_exists()? {
                    sources.insert(digest, Source::LayerFile);
                }
            }

            // A damaged archive offers no layers, so the client sends them.
            let whole = if_exists(File::open(self.path(base)))?;
            let config = whole.and_then(|file| archive::read_config(file, base).ok());
            for digest in config.into_iter().flat_map(|config| config.layers) {
                sources.entry(digest).or_insert_with(|| Source::WholeArchive(base.clone()));
            }
        }
        Ok(sources)
    }

    /// Verifies an upload, and makes it the durable image `id`. Returns the image's compressed size.
    pub(super) fn commit(&self, key: &str, id: &ImageId, terms: &Terms) -> Result<u64> {
        let _sweeps_wait = self.commits.read();
        let upload = Temporary(self.partial_path(key)?);
        ensure!(upload.format()? == Format::Whole, "the image's archive is not a gzipped file");

        let mut draft = Draft::new(self, &upload, id)?;
        drop(upload);
        draft.complete_from(&self.sources(&terms.bases)?)?;
        draft.store_layered()
    }

    /// Stores another node's copy in the format that it has there.
    ///
    /// Returns the indexes of the layers that neither the archive nor this node has. If there are any,
    /// nothing is stored.
    pub(super) fn commit_copy(&self, key: &str, id: &ImageId) -> Result<Vec<usize>> {
        let _sweeps_wait = self.commits.read();
        let copy = Temporary(self.partial_path(key)?);
        if copy.format()? == Format::Whole {
            archive::verify(copy.open()?, id)?;
            self.publish(&copy, &self.path(id))?;
            return Ok(Vec::new());
        }

        let draft = Draft::new(self, &copy, id)?;
        drop(copy);

        let mut missing = Vec::new();
        for (index, digest) in draft.config.layers.iter().enumerate() {
            missing.extend((!draft.layer_path(digest).try_exists()?).then_some(index));
        }
        if missing.is_empty() {
            draft.store_layered()?;
        }
        Ok(missing)
    }

    /// Gives a verified file its final name, durably. Returns its size.
    fn publish(&self, verified: &Temporary, path: &Path) -> io::Result<u64> {
        let file = verified.open()?;
        file.sync_all()?;
        fs::rename(&verified.0, path)?;
        File::open(&self.dir)?.sync_all()?;
        Ok(file.metadata()?.len())
    }
}

/// A partial file, which is removed unless it has been renamed.
struct Temporary(PathBuf);

impl Temporary {
    /// Creates a file with what `fill` writes. Writes fail before the disk is full.
    fn write(store: &Store, fill: impl FnOnce(Scratch) -> Result<()>) -> Result<Self> {
        let temporary = Self(store.partial_path(&ids::suffix(20))?);
        fill(Scratch::new(File::create_new(&temporary.0)?))?;
        Ok(temporary)
    }

    fn with_entry(store: &Store, name: &str, size: u64, content: impl Read) -> Result<Self> {
        Self::write(store, |file| Ok(write_entry(file, name, size, content)?))
    }

    fn open(&self) -> io::Result<File> {
        File::open(&self.0)
    }

    fn format(&self) -> io::Result<Format> {
        Format::of(&mut BufReader::new(self.open()?))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = if_exists(fs::remove_file(&self.0)) {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove a part of an image");
        }
    }
}

/// The files of an image in the layered format, before they are verified.
struct Draft<'a> {
    store: &'a Store,
    config: Config,
    config_file: Temporary,
    new_layers: BTreeMap<LayerDigest, Temporary>,
}

impl<'a> Draft<'a> {
    fn new(store: &'a Store, received: &Temporary, id: &ImageId) -> Result<Self> {
        let config = archive::read_config(received.open()?, id)?;
        ensure!(config.layers.len() <= LAYERS_MAX, "the image has more than {LAYERS_MAX} layers");

        let size = config.bytes.len() as u64;
        let config_file =
            Temporary::with_entry(store, CONFIG_ENTRY, size, config.bytes.as_slice())?;

        let mut draft = Self { store, config, config_file, new_layers: BTreeMap::new() };
        draft.take_layers(received.open()?, id, |_| true)?;
        Ok(draft)
    }

    /// Copies layers from an archive of the image `id`, which may be a base.
    fn take_layers(
        &mut self,
        archive: File,
        id: &ImageId,
        is_offered: impl Fn(&LayerDigest) -> bool,
    ) -> Result<()> {
        archive::for_each_layer(archive, id, |digest, size, content| {
            let is_needed =
                self.config.layers.contains(digest) && !self.new_layers.contains_key(digest);
            if is_needed && is_offered(digest) {
                let file = Temporary::with_entry(self.store, digest.hex(), size, content)?;
                self.new_layers.insert(digest.clone(), file);
            }
            Ok(())
        })
    }

    /// Fails unless `sources` has every layer that was left out, and copies those that have no file yet.
    fn complete_from(&mut self, sources: &BTreeMap<LayerDigest, Source>) -> Result<()> {
        for (index, digest) in self.config.layers.clone().iter().enumerate() {
            if self.new_layers.contains_key(digest) {
                continue;
            }

            let source = sources.get(digest);
            if let Some(Source::WholeArchive(base)) = source {
                let archive = File::open(self.store.path(base))?;
                self.take_layers(archive, base, |other| sources.get(other) == source)?;
            }
            if source != Some(&Source::LayerFile) && !self.new_layers.contains_key(digest) {
                bail!(ArchiveError::Missing(layer_entry(index)));
            }
        }
        Ok(())
    }

    fn layer_path(&self, digest: &LayerDigest) -> PathBuf {
        let new = self.new_layers.get(digest);
        new.map_or_else(|| self.store.layer_path(digest), |file| file.0.clone())
    }

    fn files(&self) -> Vec<PathBuf> {
        let layers = self.config.layers.iter().map(|digest| self.layer_path(digest));
        std::iter::once(self.config_file.0.clone()).chain(layers).collect()
    }

    fn verify_layers(&self) -> Result<(), ArchiveError> {
        let mut bytes_left = IMAGE_BYTES_MAX;
        for digest in &self.config.layers {
            let size = self.store.verified.verify(&self.layer_path(digest), digest)?;
            bytes_left = bytes_left.checked_sub(size).ok_or(ArchiveError::LargeImage)?;
        }
        Ok(())
    }

    fn store_layered(self) -> Result<u64> {
        if let Err(error) = self.verify_layers() {
            // If a reused layer is at fault, the next attempt must send it.
            let mut reused = self.config.layers.clone();
            reused.retain(|digest| !self.new_layers.contains_key(digest));
            self.store.remove_damaged_layers(&reused)?;
            return Err(error.into());
        }

        let mut bytes = 0;
        for path in self.files() {
            bytes += fs::metadata(path)?.len();
        }

        for (digest, file) in &self.new_layers {
            self.store.publish(file, &self.store.layer_path(digest))?;
        }
        self.store.publish(&self.config_file, &self.store.config_path(&self.config.id))?;
        Ok(bytes)
    }
}
