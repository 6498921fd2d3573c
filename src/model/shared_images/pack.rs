//! Turns an image that Docker has exported into the archive that the cluster stores. The functions block.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use flate2::bufread::MultiGzDecoder;
use indicatif::ProgressBar;

use super::gzip::GzipWriter;
use super::overlay::{OverlayLayer, OverlayStore};
use super::{
    CONFIG_BYTES_MAX, CONFIG_ENTRY, DockerManifest, ImageId, LayerDigest, append_file, layer_entry,
    layers_of,
};

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
pub(crate) const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

const MISSING_LAYER: &str = "Docker's containerd image store cannot export a layer that it first \
    got from a differently compressed image (push from another machine)";

/// A part of a file.
#[derive(Clone)]
struct Extent {
    file: Arc<File>,
    offset: u64,
    size: u64,
}

impl Extent {
    fn whole(file: Arc<File>) -> io::Result<Self> {
        Ok(Self { offset: 0, size: file.metadata()?.len(), file })
    }

    fn read(&self) -> io::Result<impl BufRead + '_> {
        let mut file = &*self.file;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(BufReader::new(file.take(self.size)))
    }
}

enum Layer {
    /// It may be compressed.
    Exported(Extent),
    InOverlay(OverlayLayer),
}

impl Layer {
    /// Returns the size as Docker has it.
    fn size(&self) -> u64 {
        match self {
            Self::Exported(extent) => extent.size,
            Self::InOverlay(layer) => layer.size,
        }
    }

    fn uncompressed_size(&self) -> io::Result<u64> {
        if let Self::Exported(extent) = self {
            let mut content = extent.read()?;
            let start = content.fill_buf()?;
            if start.starts_with(GZIP_MAGIC) || start.starts_with(ZSTD_MAGIC) {
                return io::copy(&mut uncompressed(content)?, &mut io::sink());
            }
        }
        Ok(self.size())
    }

    /// Returns the tar file. `bar` counts up to [`Self::size`].
    fn read(&self, bar: &ProgressBar) -> io::Result<Box<dyn Read + '_>> {
        match self {
            Self::Exported(extent) => uncompressed(bar.wrap_read(extent.read()?)),
            Self::InOverlay(layer) => Ok(Box::new(bar.wrap_read(layer.read()?))),
        }
    }
}

pub(crate) struct SavedImage {
    config: Vec<u8>,
    /// A layer is `None` if Docker has left it out.
    layers: Vec<Option<Layer>>,
    digests: Vec<LayerDigest>,
}

impl SavedImage {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        Self::new(File::open(path)?)
    }

    /// Reads the output of `docker save`.
    pub(crate) fn new(file: File) -> Result<Self> {
        let files = index(&Arc::new(file))?;

        let manifests: Vec<DockerManifest> =
            serde_json::from_reader(find(&files, DockerManifest::ENTRY)?.read()?)?;
        let manifest = manifests.first().context("it has no image")?;

        let layers = manifest.layers.iter().map(|name| find(&files, name).context(MISSING_LAYER));
        let layers = layers.map(|layer| layer.map(Some)).collect::<Result<_>>()?;
        Self::with_layers(&find(&files, &manifest.config)?, layers)
    }

    /// Takes the files that Docker has pushed. Fails if a layer is missing that is not `known`.
    pub(crate) fn from_blobs(
        config: Arc<File>,
        layers: Vec<Option<Arc<File>>>,
        known: &BTreeSet<LayerDigest>,
    ) -> Result<Self> {
        let layers = layers.into_iter().map(|layer| layer.map(Extent::whole).transpose());
        let image = Self::with_layers(&Extent::whole(config)?, layers.collect::<io::Result<_>>()?)?;

        for (index, digest) in image.digests.iter().enumerate() {
            let is_present = image.layers.get(index).is_some_and(Option::is_some);
            ensure!(is_present || known.contains(digest), "Docker has left out the layer {digest}");
        }
        Ok(image)
    }

    /// Finds the layers that are not `known` among Docker's own files.
    pub(crate) fn in_overlay(
        store: &OverlayStore,
        id: &ImageId,
        known: &BTreeSet<LayerDigest>,
    ) -> Result<Self> {
        let config = Extent::whole(Arc::new(store.config(id)?))?;
        let mut image = Self::with_layers(&config, Vec::new())?;
        ensure!(image.id() == *id, "Docker's file has another configuration than {id}");

        let layers = store.layers(&image.digests, known)?;
        image.layers = layers.into_iter().map(|layer| layer.map(Layer::InOverlay)).collect();
        Ok(image)
    }

    /// Whether Docker has exported all layers, so that `docker save` would give nothing else.
    pub(crate) fn is_exported(&self) -> bool {
        self.layers.iter().all(|layer| matches!(layer, Some(Layer::Exported(_))))
    }

    fn with_layers(config_file: &Extent, layers: Vec<Option<Extent>>) -> Result<Self> {
        ensure!(config_file.size <= CONFIG_BYTES_MAX, "the image's configuration is too large");
        let mut config = Vec::new();
        config_file.read()?.read_to_end(&mut config)?;

        let digests = layers_of(&config).context("the image's configuration is invalid")?;
        let layers = layers.into_iter().map(|layer| layer.map(Layer::Exported)).collect();
        Ok(Self { config, layers, digests })
    }

    pub(crate) fn id(&self) -> ImageId {
        ImageId::of_config(&self.config)
    }

    /// Writes the archive with all layers.
    pub(crate) fn pack(&self, output: impl Write) -> io::Result<()> {
        self.pack_without(&BTreeSet::new(), &ProgressBar::hidden(), output)
    }

    /// Writes the archive without the `known` layers. `bar` counts the bytes of the others as Docker saved
    /// them.
    pub(crate) fn pack_without(
        &self,
        known: &BTreeSet<LayerDigest>,
        bar: &ProgressBar,
        output: impl Write,
    ) -> io::Result<()> {
        let is_known =
            |index: usize| self.digests.get(index).is_some_and(|own| known.contains(own));
        let layers = self.layers.iter().enumerate().filter(|(index, _)| !is_known(*index));
        let layers = layers.filter_map(|(index, layer)| Some((index, layer.as_ref()?)));
        bar.set_length(layers.clone().map(|(_, layer)| layer.size()).sum());

        let mut archive = tar::Builder::new(GzipWriter::new(output)?);
        append_file(&mut archive, CONFIG_ENTRY, self.config.len() as u64, self.config.as_slice())?;

        for (index, layer) in layers {
            let size = layer.uncompressed_size()?;
            append_file(&mut archive, &layer_entry(index), size, layer.read(bar)?)?;
        }
        archive.into_inner()?.finish()
    }
}

/// Docker's containerd image store saves layers as they came from the registry.
fn uncompressed<'a>(mut layer: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let start = layer.fill_buf()?;

    Ok(if start.starts_with(GZIP_MAGIC) {
        Box::new(MultiGzDecoder::new(layer))
    } else if start.starts_with(ZSTD_MAGIC) {
        Box::new(zstd::Decoder::with_buffer(layer)?)
    } else {
        Box::new(layer)
    })
}

fn find(files: &HashMap<String, Extent>, name: &str) -> Result<Extent> {
    files.get(name).cloned().with_context(|| format!("it lacks {name}"))
}

fn index(file: &Arc<File>) -> Result<HashMap<String, Extent>> {
    let mut files = HashMap::new();
    let mut links = HashMap::new();

    for entry in tar::Archive::new(&**file).entries_with_seek()? {
        let entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        if let Some(target) = entry.link_name()? {
            links.insert(name, target.to_string_lossy().into_owned());
        } else {
            let offset = entry.raw_file_position();
            files.insert(name, Extent { file: file.clone(), offset, size: entry.size() });
        }
    }

    // A repeated layer is a link from one top-level directory to another.
    for (name, target) in links {
        if let Some(extent) = files.get(target.trim_start_matches("../")).cloned() {
            files.insert(name, extent);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzDecoder;
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn compressed_and_repeated_layers_become_plain_files() {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(b"two").unwrap();
        let manifest =
            r#"[{"Config": "c", "RepoTags": null, "Layers": ["a/l", "gz", "zst", "b/l"]}]"#;

        let digests = ["one", "two", "three", "one"].map(|it| ImageId::of_config(it.as_bytes()));
        let config = serde_json::json!({"os": "linux", "architecture": "arm64",
            "rootfs": {"diff_ids": digests}});
        let config = config.to_string();

        let file = tempfile::NamedTempFile::new().unwrap();
        let mut saved = tar::Builder::new(file.as_file());
        for (name, bytes) in [
            ("a/l", b"one".to_vec()),
            ("gz", gzip.finish().unwrap()),
            ("zst", zstd::encode_all(&b"three"[..], 1).unwrap()),
            ("c", config.clone().into()),
            (DockerManifest::ENTRY, manifest.into()),
        ] {
            append_file(&mut saved, name, bytes.len() as u64, bytes.as_slice()).unwrap();
        }
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        saved.append_link(&mut link, "b/l", "../a/l").unwrap();
        saved.finish().unwrap();

        let image = SavedImage::open(file.path()).unwrap();
        let mut packed = Vec::new();
        image.pack(&mut packed).unwrap();
        assert_eq!(texts(&packed), [config.as_str(), "one", "two", "three", "one"]);

        let mut packed = Vec::new();
        let bar = ProgressBar::hidden();
        image.pack_without(&[digests[0].clone()].into(), &bar, &mut packed).unwrap();
        assert_eq!(texts(&packed), [config.as_str(), "two", "three"]);
        assert_eq!(Some(bar.position()), bar.length());
    }

    #[test]
    fn an_export_may_lack_only_the_layers_that_the_cluster_has() {
        let blob = |text: &str| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(text.as_bytes()).unwrap();
            Arc::new(file)
        };
        let digests = ["base", "top"].map(|layer| ImageId::of_config(layer.as_bytes()));
        let config = serde_json::json!({"rootfs": {"diff_ids": digests}}).to_string();
        let export = |known: &BTreeSet<LayerDigest>| {
            SavedImage::from_blobs(blob(&config), vec![None, Some(blob("top"))], known)
        };
        assert!(export(&BTreeSet::new()).is_err());

        let known = [digests[0].clone()].into();
        let mut packed = Vec::new();
        export(&known).unwrap().pack_without(&known, &ProgressBar::hidden(), &mut packed).unwrap();
        assert_eq!(texts(&packed), [config.as_str(), "top"]);
    }

    fn texts(packed: &[u8]) -> Vec<String> {
        let mut archive = tar::Archive::new(GzDecoder::new(packed));
        let entries = archive.entries().unwrap();
        entries.map(|it| io::read_to_string(it.unwrap()).unwrap()).collect()
    }
}
