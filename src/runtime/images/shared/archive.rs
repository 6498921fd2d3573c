//! Verifies an image's archive, and turns it into input for `docker load`.
//!
//! Docker never reads the archive itself. It would give the image any name that the archive asks for, and
//! would supply a missing layer from another user's image.

use std::io::{self, BufRead, BufReader, Read, Write};

use flate2::bufread::GzDecoder;
use sha2::{Digest, Sha256};

use super::node::BUFFER_BYTES;
use super::oci::OciManifest;
use crate::model::shared_images::pack::ZSTD_MAGIC;
use crate::model::shared_images::{
    CONFIG_BYTES_MAX, CONFIG_ENTRY, DockerManifest, ImageId, LayerDigest, append_file, layer_entry,
    layers_of,
};
use crate::stdx::ids;

/// The limit of an archive, and of its uncompressed layers.
pub(super) const IMAGE_BYTES_MAX: u64 = 64 << 30;
/// Limits a decoder's memory to 8 MiB. Nodes write frames that need 2 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiveError {
    #[error("cannot read the image's archive: {0}")]
    Io(#[from] io::Error),
    #[error("the image's archive lacks {0}")]
    Missing(String),
    #[error("{0} in the image's archive does not match the image's ID")]
    Mismatch(String),
    #[error("the image's configuration is invalid: {0}")]
    Config(#[from] serde_json::Error),
    #[error("the image's configuration is larger than {} MiB", CONFIG_BYTES_MAX >> 20)]
    LargeConfig,
    #[error("the image is larger than {} GiB", IMAGE_BYTES_MAX >> 30)]
    LargeImage,
}

/// How an archive is compressed, and how it names its layers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// One gzip stream, with layers named by their index. Clients send it, and earlier releases stored it.
    Whole,
    /// The joined files of a layered image, with layers named by their digest; see [`super::layers`].
    Layered,
}

impl Format {
    pub(super) fn of(archive: &mut impl BufRead) -> io::Result<Self> {
        Ok(if archive.fill_buf()?.starts_with(ZSTD_MAGIC) { Self::Layered } else { Self::Whole })
    }

    fn entry_name(self, index: usize, digest: &LayerDigest) -> String {
        match self {
            Self::Whole => layer_entry(index),
            Self::Layered => digest.hex().to_owned(),
        }
    }
}

/// An archive of either format, decompressed.
struct Opened<'a> {
    format: Format,
    tar: tar::Archive<Box<dyn Read + 'a>>,
}

impl<'a> Opened<'a> {
    fn new(archive: impl Read + 'a) -> io::Result<Self> {
        let mut archive = BufReader::with_capacity(BUFFER_BYTES, archive);
        let format = Format::of(&mut archive)?;

        let decoder: Box<dyn Read + 'a> = match format {
            Format::Whole => Box::new(GzDecoder::new(archive)),
            Format::Layered => {
                let mut decoder = zstd::Decoder::with_buffer(archive)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        };
        Ok(Self { format, tar: tar::Archive::new(decoder) })
    }

    fn entries(&mut self) -> io::Result<tar::Entries<'_, Box<dyn Read + 'a>>> {
        // Otherwise extension headers of any size are read into memory.
        Ok(self.tar.entries()?.raw(true))
    }
}

/// An image's configuration.
pub(super) struct Config {
    pub id: ImageId,
    pub bytes: Vec<u8>,
    pub layers: Vec<LayerDigest>,
}

/// How Docker is to load an image.
pub(super) struct Loading {
    pub name: String,
    /// The number of lowest layers that Docker has, and that the archive leaves out.
    pub present_layers: usize,
    pub oci_manifest: Option<OciManifest>,
}

impl Loading {
    pub(super) fn whole(name: String) -> Self {
        Self { name, present_layers: 0, oci_manifest: None }
    }
}

/// What a verified archive holds.
pub(super) struct Content {
    pub id: ImageId,
    pub layer_bytes: u64,
}

struct Hashing<R> {
    reader: R,
    hash: Sha256,
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(buffer)?;
        self.hash.update(&buffer[..length]);
        Ok(length)
    }
}

/// Returns the image's name in Docker. No registry can have it.
pub(super) fn local_name(id: &ImageId) -> String {
    format!("clusterd.invalid/pushed:{}", id.hex())
}

pub(super) fn verify(archive: impl Read, id: &ImageId) -> Result<(), ArchiveError> {
    convert(archive, Some(id), None, io::sink()).map(drop)
}

/// Verifies the layers against the archive's own configuration.
pub(super) fn identify(archive: impl Read) -> Result<Content, ArchiveError> {
    convert(archive, None, None, io::sink())
}

/// Verifies the file of one layer of a layered image, and returns the layer's uncompressed size.
pub(super) fn verify_layer(file: impl Read, digest: &LayerDigest) -> Result<u64, ArchiveError> {
    let mut opened = Opened::new(file)?;
    let entry = next_entry(&mut opened.entries()?, digest.hex())?;
    let size = entry.size();
    copy_layer(entry, digest, digest.hex(), &mut tar::Builder::new(io::sink()))?;

    // Damage after the content would spoil the next layer of a joined archive.
    io::copy(&mut opened.tar.into_inner(), &mut io::sink())?;
    Ok(size)
}

/// Returns the uncompressed size of the layer in a file of a layered image. It verifies nothing.
pub(super) fn layer_size(file: impl Read, digest: &LayerDigest) -> Result<u64, ArchiveError> {
    let mut opened = Opened::new(file)?;
    let size = next_entry(&mut opened.entries()?, digest.hex())?.size();
    Ok(size)
}

/// Writes the input of `docker load`.
///
/// The manifests are written last, so Docker loads nothing unless all layers are right.
pub(super) fn write_for_docker(
    archive: impl Read,
    id: &ImageId,
    loading: Loading,
    output: impl Write,
) -> Result<(), ArchiveError> {
    convert(archive, Some(id), Some(loading), output).map(drop)
}

/// Returns the configuration at the start of an archive, if it is that of `id`.
pub(super) fn read_config(archive: impl Read, id: &ImageId) -> Result<Config, ArchiveError> {
    let mut opened = Opened::new(archive)?;
    let mut entries = opened.entries()?;
    next_config(&mut entries, Some(id))
}

/// Calls `visit` with the digest, size and content of each layer that an archive has. The content is not
/// verified, and the archive may leave layers out.
pub(super) fn for_each_layer(
    archive: impl Read,
    id: &ImageId,
    mut visit: impl FnMut(&LayerDigest, u64, &mut dyn Read) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut opened = Opened::new(archive)?;
    let format = opened.format;
    let mut entries = opened.entries()?;
    let config = next_config(&mut entries, Some(id))?;

    let mut remaining = config.layers.iter().enumerate();
    let mut bytes_left = IMAGE_BYTES_MAX;
    for entry in entries {
        let mut entry = entry.map_err(ArchiveError::Io)?;
        let name = entry.path_bytes().into_owned();
        let found =
            remaining.find(|(index, digest)| format.entry_name(*index, digest).as_bytes() == name);
        let Some((_, digest)) = found else { break };

        let size = entry.size();
        bytes_left = bytes_left.checked_sub(size).ok_or(ArchiveError::LargeImage)?;
        visit(digest, size, &mut entry)?;
    }
    Ok(())
}

/// Verifies an archive while it writes it uncompressed, with a manifest if it is for `loading`.
fn convert(
    archive: impl Read,
    expected: Option<&ImageId>,
    loading: Option<Loading>,
    output: impl Write,
) -> Result<Content, ArchiveError> {
    let mut opened = Opened::new(archive)?;
    let format = opened.format;
    let mut entries = opened.entries()?;
    let mut output = tar::Builder::new(output);

    let Config { id, bytes, layers } = next_config(&mut entries, expected)?;
    append_file(&mut output, CONFIG_ENTRY, bytes.len() as u64, bytes.as_slice())?;

    let present_layers = loading.as_ref().map_or(0, |loading| loading.present_layers);
    let mut bytes_left = IMAGE_BYTES_MAX;
    for (index, digest) in layers.iter().enumerate().skip(present_layers) {
        let entry = next_entry(&mut entries, &format.entry_name(index, digest))?;
        bytes_left = bytes_left.checked_sub(entry.size()).ok_or(ArchiveError::LargeImage)?;
        copy_layer(entry, digest, &layer_entry(index), &mut output)?;
    }

    if let Some(Loading { name, oci_manifest, .. }) = loading {
        if let Some(manifest) = oci_manifest {
            manifest.append_to(&mut output, &name)?;
        }

        let manifest = serde_json::to_vec(&[DockerManifest {
            config: CONFIG_ENTRY.to_owned(),
            repo_tags: Some(vec![name]),
            layers: (0..layers.len()).map(layer_entry).collect(),
        }])?;
        append_file(
            &mut output,
            DockerManifest::ENTRY,
            manifest.len() as u64,
            manifest.as_slice(),
        )?;
    }
    output.into_inner()?.flush()?;

    Ok(Content { id, layer_bytes: IMAGE_BYTES_MAX - bytes_left })
}

/// Appends a layer as `name`, and then fails unless it had this digest.
fn copy_layer(
    entry: tar::Entry<'_, impl Read>,
    digest: &LayerDigest,
    name: &str,
    output: &mut tar::Builder<impl Write>,
) -> Result<(), ArchiveError> {
    let size = entry.size();
    let mut layer = Hashing { reader: entry, hash: Sha256::new() }.take(size);
    append_file(output, name, size, &mut layer)?;

    let is_whole = layer.limit() == 0;
    let found = ids::hex(&layer.into_inner().hash.finalize());
    if !is_whole || digest.hex() != found {
        return Err(ArchiveError::Mismatch(name.to_owned()));
    }
    Ok(())
}

fn next_entry<'a, R: Read>(
    entries: &mut tar::Entries<'a, R>,
    name: &str,
) -> Result<tar::Entry<'a, R>, ArchiveError> {
    let entry = entries.next().transpose()?;
    let expected = entry.filter(|entry| *entry.path_bytes() == *name.as_bytes());
    expected.ok_or_else(|| ArchiveError::Missing(name.to_owned()))
}

fn next_config(
    entries: &mut tar::Entries<'_, impl Read>,
    expected: Option<&ImageId>,
) -> Result<Config, ArchiveError> {
    let mut entry = next_entry(entries, CONFIG_ENTRY)?;
    if entry.size() > CONFIG_BYTES_MAX {
        return Err(ArchiveError::LargeConfig);
    }

    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes)?;

    let id = ImageId::of_config(&bytes);
    if expected.is_some_and(|expected| *expected != id) {
        return Err(ArchiveError::Mismatch(CONFIG_ENTRY.to_owned()));
    }
    Ok(Config { id, layers: layers_of(&bytes)?, bytes })
}

#[cfg(test)]
pub(super) mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use serde_json::json;

    use super::*;

    pub(in crate::runtime::images) fn config_with_layer(layer: &str) -> String {
        json!({"rootfs": {"diff_ids": [ImageId::of_config(layer.as_bytes())]}}).to_string()
    }

    pub(in crate::runtime::images) fn pack(files: &[(&str, &str)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, text) in files {
            append_file(&mut archive, name, text.len() as u64, text.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn docker_gets_no_name_from_the_archive() {
        let config = config_with_layer("files");
        let id = ImageId::of_config(config.as_bytes());
        let manifest = ("manifest.json", r#"[{"RepoTags": ["nginx:1"]}]"#);
        let archive = pack(&[(CONFIG_ENTRY, &config), ("layer-0.tar", "files"), manifest]);

        let mut output = Vec::new();
        let loading = Loading::whole(local_name(&id));
        write_for_docker(archive.as_slice(), &id, loading, &mut output).unwrap();

        let output = String::from_utf8_lossy(&output);
        assert!(output.contains(&local_name(&id)) && !output.contains("nginx"));
    }

    #[test]
    fn an_archive_must_have_all_that_its_id_stands_for() {
        let config = config_with_layer("files");
        let id = ImageId::of_config(config.as_bytes());
        let other = config_with_layer("other");
        let whole = pack(&[(CONFIG_ENTRY, &config), ("layer-0.tar", "files")]);

        for (archive, expected) in [
            (pack(&[(CONFIG_ENTRY, &config)]), "lacks layer-0.tar"),
            (pack(&[(CONFIG_ENTRY, &config), ("layer-0.tar", "other")]), "layer-0.tar in the"),
            (pack(&[(CONFIG_ENTRY, &other), ("layer-0.tar", "other")]), "config.json in the"),
            (whole[..whole.len() / 2].to_vec(), "archive"),
            (b"not an archive".to_vec(), "cannot read"),
        ] {
            let mut output = Vec::new();
            let loading = Loading::whole("a".to_owned());
            let error =
                write_for_docker(archive.as_slice(), &id, loading, &mut output).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert!(!String::from_utf8_lossy(&output).contains(DockerManifest::ENTRY));
        }
    }
}
