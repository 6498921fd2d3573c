//! The layered format of a node's store, which has each layer once, however many images use it.
//!
//! `image-HEX` holds an image's configuration, and `layer-HEX` the layer with that digest. Each file is one
//! tar entry in one Zstandard frame. Joining an image's files therefore gives an archive of
//! [`Format::Layered`](super::archive::Format), so a node serves them without compressing anything again.
//!
//! A node has an image only while it has all of these files. The methods block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use super::archive::{self, Config};
use super::store::{Store, if_exists};
use crate::model::shared_images::{ImageId, LayerDigest, file_header};

pub(super) const IMAGE_PREFIX: &str = "image-";
pub(super) const LAYER_PREFIX: &str = "layer-";

const COMPRESSION_LEVEL: i32 = 3;
const TAR_BLOCK_BYTES: u64 = 512;

/// Another stored image, whose lowest layers are the same.
pub(super) struct Relative {
    pub id: ImageId,
    pub common_layers: usize,
}

/// Writes a file of the layered format.
pub(super) fn write_entry(
    output: impl Write,
    name: &str,
    size: u64,
    content: impl Read,
) -> io::Result<()> {
    let mut header = file_header(size);
    header.set_path(name)?;
    header.set_cksum();

    let mut output = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
    output.write_all(header.as_bytes())?;
    if io::copy(&mut content.take(size), &mut output)? != size {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the archive ends within a layer",
        ));
    }

    let padding = size.next_multiple_of(TAR_BLOCK_BYTES) - size;
    io::copy(&mut io::repeat(0).take(padding), &mut output)?;
    output.finish().map(drop)
}

/// Reads files one after the other, and has only one of them open.
pub(super) struct Joined {
    paths: std::vec::IntoIter<PathBuf>,
    current: Option<File>,
}

impl Joined {
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        Self { paths: paths.into_iter(), current: None }
    }
}

impl Read for Joined {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(file) = &mut self.current {
                let length = file.read(buffer)?;
                if length > 0 || buffer.is_empty() {
                    return Ok(length);
                }
            }

            let Some(path) = self.paths.next() else { return Ok(0) };
            self.current = Some(File::open(path)?);
        }
    }
}

impl Store {
    pub(super) fn config_path(&self, id: &ImageId) -> PathBuf {
        self.dir.join(format!("{IMAGE_PREFIX}{}", id.hex()))
    }

    pub(super) fn layer_path(&self, digest: &LayerDigest) -> PathBuf {
        self.dir.join(format!("{LAYER_PREFIX}{}", digest.hex()))
    }

    /// Returns the configuration of a layered image, unless its file is missing or damaged.
    pub(super) fn layered_config(&self, id: &ImageId) -> io::Result<Option<Config>> {
        let Some(bytes) = if_exists(fs::read(self.config_path(id)))? else { return Ok(None) };
        Ok(archive::read_config(bytes.as_slice(), id).ok())
    }

    /// Returns the configuration of a layered image, if this node also has all of its layers.
    pub(super) fn complete_config(&self, id: &ImageId) -> io::Result<Option<Config>> {
        let Some(config) = self.layered_config(id)? else { return Ok(None) };
        for digest in &config.layers {
            if !self.layer_path(digest).try_exists()? {
                return Ok(None);
            }
        }
        Ok(Some(config))
    }

    /// Returns the files of an image's archive, with only the layers whose index `is_wanted`.
    pub(super) fn files(&self, config: &Config, is_wanted: impl Fn(usize) -> bool) -> Vec<PathBuf> {
        let layers = config.layers.iter().enumerate().filter(|(index, _)| is_wanted(*index));
        let layers = layers.map(|(_, digest)| self.layer_path(digest));
        std::iter::once(self.config_path(&config.id)).chain(layers).collect()
    }

    /// Returns the layers that the stored images use.
    pub(super) fn used_layers(&self) -> io::Result<BTreeSet<LayerDigest>> {
        let mut used = BTreeSet::new();
        for id in self.named(IMAGE_PREFIX)? {
            used.extend(self.layered_config(&id)?.into_iter().flat_map(|config| config.layers));
        }
        Ok(used)
    }

    /// Returns the relatives of a layered image, the nearest first.
    pub(super) fn relatives(&self, id: &ImageId) -> io::Result<Vec<Relative>> {
        let Some(own) = self.complete_config(id)? else { return Ok(Vec::new()) };

        let mut relatives = Vec::new();
        for other in self.named(IMAGE_PREFIX)?.into_iter().filter(|other| other != id) {
            let Some(config) = self.layered_config(&other)? else { continue };
            let pairs = own.layers.iter().zip(&config.layers);
            let common_layers = pairs.take_while(|(own, other)| own == other).count();
            relatives.extend((common_layers > 0).then_some(Relative { id: other, common_layers }));
        }

        relatives.sort_unstable_by_key(|relative| std::cmp::Reverse(relative.common_layers));
        Ok(relatives)
    }

    /// Removes the files of those `layers` that are damaged. Returns whether there was one.
    pub(super) fn remove_damaged_layers(&self, layers: &[LayerDigest]) -> io::Result<bool> {
        let mut has_removed = false;
        for digest in layers {
            let path = self.layer_path(digest);
            let Some(file) = if_exists(File::open(&path))? else { continue };

            if let Err(error) = archive::verify_layer(file, digest) {
                tracing::warn!(path = %path.display(), %error, "removing a damaged layer of an image");
                if_exists(fs::remove_file(path))?;
                has_removed = true;
            }
        }
        Ok(has_removed)
    }
}
