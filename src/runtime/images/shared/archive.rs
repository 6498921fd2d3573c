//! Verifies an image's archive, and turns it into input for `docker load`.
//!
//! Docker never reads the archive itself. It would give the image any name that the archive asks for, and
//! would supply a missing layer from another user's image.

use std::io::{self, Read, Write};

use flate2::read::GzDecoder;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::model::shared_images::{
    CONFIG_BYTES_MAX, CONFIG_ENTRY, DockerManifest, ImageId, append_file, layer_entry,
};
use crate::stdx::ids;

/// The limit of an archive, and of its uncompressed layers.
pub(super) const IMAGE_BYTES_MAX: u64 = 64 << 30;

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

#[derive(Deserialize)]
struct Config {
    rootfs: RootFilesystem,
}

#[derive(Deserialize)]
struct RootFilesystem {
    #[serde(default)]
    diff_ids: Vec<String>,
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
    convert(archive, Some(id), "", io::sink()).map(drop)
}

/// Verifies the layers against the archive's own configuration.
pub(super) fn identify(archive: impl Read) -> Result<Content, ArchiveError> {
    convert(archive, None, "", io::sink())
}

/// The manifest is written last, so Docker loads nothing unless all layers are right.
pub(super) fn write_for_docker(
    archive: impl Read,
    id: &ImageId,
    name: &str,
    output: impl Write,
) -> Result<(), ArchiveError> {
    convert(archive, Some(id), name, output).map(drop)
}

fn convert(
    archive: impl Read,
    expected: Option<&ImageId>,
    tag: &str,
    output: impl Write,
) -> Result<Content, ArchiveError> {
    let mut archive = tar::Archive::new(GzDecoder::new(archive));
    // Otherwise extension headers of any size are read into memory.
    let mut entries = archive.entries()?.raw(true);
    let mut output = tar::Builder::new(output);

    let config = read_config(next_entry(&mut entries, CONFIG_ENTRY)?)?;
    let id = ImageId::of_config(&config);
    if expected.is_some_and(|expected| *expected != id) {
        return Err(ArchiveError::Mismatch(CONFIG_ENTRY.to_owned()));
    }

    let digests = serde_json::from_slice::<Config>(&config)?.rootfs.diff_ids;
    append_file(&mut output, CONFIG_ENTRY, config.len() as u64, config.as_slice())?;

    let layers: Vec<String> = (0..digests.len()).map(layer_entry).collect();
    let mut bytes_left = IMAGE_BYTES_MAX;
    for (name, digest) in layers.iter().zip(digests) {
        let entry = next_entry(&mut entries, name)?;
        let size = entry.size();
        bytes_left = bytes_left.checked_sub(size).ok_or(ArchiveError::LargeImage)?;

        let mut layer = Hashing { reader: entry, hash: Sha256::new() }.take(size);
        append_file(&mut output, name, size, &mut layer)?;

        let is_whole = layer.limit() == 0;
        let found = ids::hex(&layer.into_inner().hash.finalize());
        if !is_whole || digest != format!("sha256:{found}") {
            return Err(ArchiveError::Mismatch(name.clone()));
        }
    }

    let repo_tags = Some(vec![tag.to_owned()]);
    let manifest = DockerManifest { config: CONFIG_ENTRY.to_owned(), repo_tags, layers };
    let manifest = serde_json::to_vec(&[manifest])?;
    append_file(&mut output, DockerManifest::ENTRY, manifest.len() as u64, manifest.as_slice())?;
    output.into_inner()?.flush()?;

    Ok(Content { id, layer_bytes: IMAGE_BYTES_MAX - bytes_left })
}

fn next_entry<'a, R: Read>(
    entries: &mut tar::Entries<'a, R>,
    name: &str,
) -> Result<tar::Entry<'a, R>, ArchiveError> {
    let entry = entries.next().transpose()?;
    let expected = entry.filter(|entry| *entry.path_bytes() == *name.as_bytes());
    expected.ok_or_else(|| ArchiveError::Missing(name.to_owned()))
}

fn read_config(mut entry: tar::Entry<'_, impl Read>) -> Result<Vec<u8>, ArchiveError> {
    if entry.size() > CONFIG_BYTES_MAX {
        return Err(ArchiveError::LargeConfig);
    }

    let mut config = Vec::new();
    entry.read_to_end(&mut config)?;
    Ok(config)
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
        write_for_docker(archive.as_slice(), &id, &local_name(&id), &mut output).unwrap();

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
            let error = write_for_docker(archive.as_slice(), &id, "a", &mut output).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert!(!String::from_utf8_lossy(&output).contains(DockerManifest::ENTRY));
        }
    }
}
