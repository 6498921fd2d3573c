//! Reads single layers from the directory of Docker's storage driver overlay2, which only root can open.
//!
//! Docker itself exports either all layers, through a temporary copy, or compresses each one slowly. It keeps
//! a layer as its files and a recipe in the format of tar-split, which has all other bytes of the tar file.
//!
//! Docker does not promise this layout. That is safe, because a node verifies each layer by its digest, and
//! the client asks Docker for the image after any failure. The functions block.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use k8s_openapi::ByteString;
use rustix::fs::OFlags;
use serde::Deserialize;

use super::{ImageId, LayerDigest};
use crate::stdx::os::confined::{self, Links, Mounts};

/// The type of a [`Piece`] that stands for the content of a file.
const FILE_PIECE: u8 = 1;

/// Docker's data directory, such as `/var/lib/docker`.
#[derive(Clone)]
pub(crate) struct OverlayStore(pub PathBuf);

impl OverlayStore {
    pub(super) fn config(&self, id: &ImageId) -> io::Result<File> {
        File::open(self.0.join("image/overlay2/imagedb/content/sha256").join(id.hex()))
    }

    /// Returns an image's layers, with `None` for those that are `known`.
    pub(super) fn layers(
        &self,
        digests: &[LayerDigest],
        known: &BTreeSet<LayerDigest>,
    ) -> io::Result<Vec<Option<OverlayLayer>>> {
        let mut layers = Vec::new();
        let mut below: Option<ImageId> = None;

        for digest in digests {
            // This is the "chain ID" of the OCI image specification.
            let chain = match &below {
                Some(below) => ImageId::of_config(format!("{below} {digest}").as_bytes()),
                None => digest.clone(),
            };
            layers.push(if known.contains(digest) { None } else { Some(self.layer(&chain)?) });
            below = Some(chain);
        }
        Ok(layers)
    }

    fn layer(&self, chain: &ImageId) -> io::Result<OverlayLayer> {
        let record = self.0.join("image/overlay2/layerdb/sha256").join(chain.hex());
        let name = fs::read_to_string(record.join("cache-id"))?;
        let files = self.0.join("overlay2").join(name.trim()).join("diff");
        let recipe = record.join("tar-split.json.gz");

        let mut size = 0;
        for piece in pieces(&recipe)? {
            size += piece?.length();
        }
        Ok(OverlayLayer { files, recipe, size })
    }
}

pub(super) struct OverlayLayer {
    files: PathBuf,
    recipe: PathBuf,
    /// The size of the tar file.
    pub size: u64,
}

impl OverlayLayer {
    /// Returns the layer's tar file.
    pub(super) fn read(&self) -> io::Result<impl Read + use<>> {
        let files = File::open(&self.files)?;
        Ok(Assembly { files, pieces: pieces(&self.recipe)?, current: Box::new(io::empty()) })
    }
}

/// A line of a recipe. It names a file, or has the bytes between two files as its payload.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Piece {
    r#type: u8,
    name: String,
    /// Replaces a name that is not UTF-8.
    name_raw: Option<ByteString>,
    size: u64,
    payload: Option<ByteString>,
}

impl Piece {
    fn length(&self) -> u64 {
        if self.r#type == FILE_PIECE {
            return self.size;
        }
        self.payload.as_ref().map_or(0, |payload| payload.0.len() as u64)
    }

    fn open(self, files: &File) -> io::Result<Box<dyn Read>> {
        if self.r#type != FILE_PIECE {
            return Ok(Box::new(Cursor::new(self.payload.unwrap_or_default().0)));
        }
        if self.size == 0 {
            return Ok(Box::new(io::empty()));
        }

        // A later entry of the layer may have replaced the file with a pipe, or with a link to the host.
        let name = self.name_raw.map_or(self.name.into_bytes(), |raw| raw.0);
        let path = Path::new(OsStr::from_bytes(&name));
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = confined::open(files.as_fd(), path, flags, Links::InRoot, Mounts::Enter)?;

        let file = File::from(file);
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.len() != self.size {
            return Err(io::Error::other(format!("{path:?} differs from its layer's recipe")));
        }
        Ok(Box::new(file.take(self.size)))
    }
}

fn pieces(recipe: &Path) -> io::Result<impl Iterator<Item = io::Result<Piece>> + use<>> {
    let lines = BufReader::new(GzDecoder::new(File::open(recipe)?)).lines();
    Ok(lines.map(|line| Ok(serde_json::from_str(&line?)?)))
}

struct Assembly<P> {
    files: File,
    pieces: P,
    current: Box<dyn Read>,
}

impl<P: Iterator<Item = io::Result<Piece>>> Read for Assembly<P> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.current.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }

            let Some(piece) = self.pieces.next() else { return Ok(0) };
            self.current = piece?.open(&self.files)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    /// The payloads are "head " and " end". That of a file is a checksum.
    const RECIPE: &str = r#"{"type":2,"payload":"aGVhZCA=","position":0}
        {"type":1,"name":"directory/","payload":null,"position":1}
        {"type":1,"name":"./file","size":4,"payload":"AAAAAAAAAAA=","position":2}
        {"type":2,"payload":"IGVuZA==","position":3}"#;

    #[test]
    fn a_layer_is_assembled_only_from_its_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let digests = ["base", "top"].map(|layer| ImageId::of_config(layer.as_bytes()));
        let chain = ImageId::of_config(format!("{} {}", digests[0], digests[1]).as_bytes());

        let record = dir.path().join("image/overlay2/layerdb/sha256").join(chain.hex());
        fs::create_dir_all(&record).unwrap();
        fs::write(record.join("cache-id"), "top").unwrap();
        let recipe = File::create(record.join("tar-split.json.gz")).unwrap();
        let mut recipe = GzEncoder::new(recipe, Compression::fast());
        recipe.write_all(RECIPE.as_bytes()).unwrap();
        recipe.finish().unwrap();

        let file = dir.path().join("overlay2/top/diff/file");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "body").unwrap();

        let store = OverlayStore(dir.path().to_owned());
        assert!(store.layers(&digests, &BTreeSet::new()).is_err(), "the base is missing");
        let layers = store.layers(&digests, &[digests[0].clone()].into()).unwrap();
        let top = layers[1].as_ref().unwrap();
        assert_eq!(io::read_to_string(top.read().unwrap()).unwrap(), "head body end");
        assert_eq!(top.size, 13);

        let outside = dir.path().join("outside");
        fs::rename(&file, &outside).unwrap();
        std::os::unix::fs::symlink(&outside, &file).unwrap();
        assert!(io::read_to_string(top.read().unwrap()).is_err());
    }
}
