//! Turns the output of `docker save` into the archive that the cluster stores. The functions block.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;

use super::{CONFIG_BYTES_MAX, CONFIG_ENTRY, DockerManifest, ImageId, append_file, layer_entry};

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

const MISSING_LAYER: &str = "Docker's containerd image store cannot export a layer that it first \
    got from a differently compressed image (push from another machine)";

/// A place in the output of `docker save`.
#[derive(Clone, Copy)]
struct Extent {
    offset: u64,
    size: u64,
}

pub(crate) struct SavedImage {
    file: File,
    config: Vec<u8>,
    layers: Vec<Extent>,
}

impl SavedImage {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        Self::new(File::open(path)?)
    }

    pub(crate) fn new(file: File) -> Result<Self> {
        let files = index(&file)?;

        let manifest = read(&file, find(&files, DockerManifest::ENTRY)?)?;
        let manifests: Vec<DockerManifest> = serde_json::from_reader(manifest)?;
        let manifest = manifests.first().context("it has no image")?;

        let extent = find(&files, &manifest.config)?;
        ensure!(extent.size <= CONFIG_BYTES_MAX, "the image's configuration is too large");
        let mut config = Vec::new();
        read(&file, extent)?.read_to_end(&mut config)?;

        let layers = manifest.layers.iter().map(|name| find(&files, name).context(MISSING_LAYER));
        let layers = layers.collect::<Result<_>>()?;
        Ok(Self { file, config, layers })
    }

    pub(crate) fn id(&self) -> ImageId {
        ImageId::of_config(&self.config)
    }

    pub(crate) fn pack(&self, output: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::fast()));
        append_file(&mut archive, CONFIG_ENTRY, self.config.len() as u64, self.config.as_slice())?;

        for (index, &layer) in self.layers.iter().enumerate() {
            // The size comes before the content.
            let size = io::copy(&mut self.uncompressed(layer)?, &mut io::sink())?;
            append_file(&mut archive, &layer_entry(index), size, self.uncompressed(layer)?)?;
        }
        archive.into_inner()?.finish()?.flush()
    }

    /// Docker's containerd image store saves layers as they came from the registry.
    fn uncompressed(&self, layer: Extent) -> io::Result<Box<dyn Read + '_>> {
        let mut reader = read(&self.file, layer)?;
        let start = reader.fill_buf()?;

        Ok(if start.starts_with(GZIP_MAGIC) {
            Box::new(MultiGzDecoder::new(reader))
        } else if start.starts_with(ZSTD_MAGIC) {
            Box::new(zstd::Decoder::with_buffer(reader)?)
        } else {
            Box::new(reader)
        })
    }
}

fn read(mut file: &File, extent: Extent) -> io::Result<impl BufRead + '_> {
    file.seek(SeekFrom::Start(extent.offset))?;
    Ok(BufReader::new(file.take(extent.size)))
}

fn find(files: &HashMap<String, Extent>, name: &str) -> Result<Extent> {
    files.get(name).copied().with_context(|| format!("it lacks {name}"))
}

fn index(file: &File) -> Result<HashMap<String, Extent>> {
    let mut files = HashMap::new();
    let mut links = HashMap::new();

    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        if let Some(target) = entry.link_name()? {
            links.insert(name, target.to_string_lossy().into_owned());
        } else {
            files.insert(name, Extent { offset: entry.raw_file_position(), size: entry.size() });
        }
    }

    // A repeated layer is a link from one top-level directory to another.
    for (name, target) in links {
        if let Some(&extent) = files.get(target.trim_start_matches("../")) {
            files.insert(name, extent);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn compressed_and_repeated_layers_become_plain_files() {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(b"two").unwrap();
        let manifest =
            r#"[{"Config": "c", "RepoTags": null, "Layers": ["a/l", "gz", "zst", "b/l"]}]"#;

        let file = tempfile::NamedTempFile::new().unwrap();
        let mut saved = tar::Builder::new(file.as_file());
        for (name, bytes) in [
            ("a/l", b"one".to_vec()),
            ("gz", gzip.finish().unwrap()),
            ("zst", zstd::encode_all(&b"three"[..], 1).unwrap()),
            ("c", b"{}".to_vec()),
            (DockerManifest::ENTRY, manifest.into()),
        ] {
            append_file(&mut saved, name, bytes.len() as u64, bytes.as_slice()).unwrap();
        }
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        saved.append_link(&mut link, "b/l", "../a/l").unwrap();
        saved.finish().unwrap();

        let mut packed = Vec::new();
        SavedImage::open(file.path()).unwrap().pack(&mut packed).unwrap();

        let mut archive = tar::Archive::new(GzDecoder::new(packed.as_slice()));
        let entries = archive.entries().unwrap();
        let texts: Vec<_> = entries.map(|it| io::read_to_string(it.unwrap()).unwrap()).collect();
        assert_eq!(texts, ["{}", "one", "two", "three", "one"]);
    }
}
