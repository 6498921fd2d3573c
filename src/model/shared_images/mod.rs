//! Images that are pushed to the cluster instead of a registry: the masters' API, and the archive format.
//!
//! An archive is a gzipped tar file of [`CONFIG_ENTRY`] followed by the uncompressed layers, in order. It
//! holds no name. The image's ID is the SHA-256 of the configuration, which has that of each layer, so the ID
//! verifies all of it. An upload may leave out the layers that its namespace has pushed before.

pub(crate) mod catalog;
mod gzip;
pub(crate) mod overlay;
pub(crate) mod pack;
pub(crate) mod platform;
pub(crate) mod reference;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read, Write};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::stdx::ids;

/// The prefix of the masters' API. Its parameter `namespace` is empty for all namespaces.
///
/// | request | parameters | response |
/// |---|---|---|
/// | GET | `earlier=true` to include earlier builds | a list of [`SharedImage`] |
/// | DELETE | `name`, and optionally the `id` that it must still have | |
/// | POST [`UPLOADS`] | `name`, `id` | an [`Upload`], or null if the cluster has the data |
/// | PUT [`UPLOADS`] | `node`, `key`, `offset` | |
/// | POST [`COMMIT`] | `name`, `id`, and the upload's `node` and `key` | `Result<Pushed, Status>` |
/// | GET [`PLATFORMS`] | | the platforms of the nodes |
/// | GET [`ARCHIVE`] | `id`, `skip`, `layers` | the archive, only for nodes |
/// | POST [`PULLED`] | a [`PulledImage`] as the body | an archive or 404, only for nodes |
///
/// The body of POST [`UPLOADS`] is a list of [`LayerDigest`]. The optional parameter `layers` is a
/// JSON list of indexes.
pub(crate) const API_PATH: &str = "/clusterd/v1/images";
pub(crate) const UPLOADS: &str = "/uploads";
pub(crate) const COMMIT: &str = "/commit";
pub(crate) const PLATFORMS: &str = "/platforms";
pub(crate) const ARCHIVE: &str = "/archive";
pub(crate) const PULLED: &str = "/pulled";

/// The size of the parts of an upload, which is the most that a master's service accepts.
pub(crate) const PART_BYTES: usize = 1 << 20;
pub(crate) const CONFIG_ENTRY: &str = "config.json";
pub(crate) const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// The most layers that an image may have. Docker's storage drivers allow about 125.
pub(crate) const LAYERS_MAX: usize = 512;

const ID_PREFIX: &str = "sha256:";

/// The SHA-256 of an image's configuration, as `sha256:HEX`. It is safe in a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct ImageId(String);

/// The SHA-256 of an uncompressed layer, which has the form of an ID.
pub(crate) type LayerDigest = ImageId;

#[derive(Debug, thiserror::Error)]
#[error("an image ID is sha256: and 64 hexadecimal digits")]
pub(crate) struct InvalidId;

impl ImageId {
    pub(crate) fn of_config(config: &[u8]) -> Self {
        Self::of_hash(Sha256::new_with_prefix(config))
    }

    pub(crate) fn of_hash(hash: Sha256) -> Self {
        Self(format!("{ID_PREFIX}{}", ids::hex(&hash.finalize())))
    }

    pub(crate) fn parse(text: &str) -> Result<Self, InvalidId> {
        let hex = text.strip_prefix(ID_PREFIX).ok_or(InvalidId)?;
        let is_hex = hex.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        (is_hex && hex.len() == 64).then(|| Self(text.to_owned())).ok_or(InvalidId)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn hex(&self) -> &str {
        &self.0[ID_PREFIX.len()..]
    }

    /// Returns the digits that `docker images` shows.
    pub(crate) fn short(&self) -> &str {
        &self.hex()[..12]
    }
}

impl TryFrom<String> for ImageId {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, InvalidId> {
        Self::parse(&text)
    }
}

impl fmt::Display for ImageId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// A name under which pods get a pushed image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SharedImage {
    /// Empty for all namespaces.
    pub namespace: String,
    /// Tells the namespace from a later one of the same name.
    pub namespace_uid: String,
    /// Fully qualified, such as `docker.io/library/web:1`. That of an earlier build ends with `@ID`.
    pub name: String,
    pub id: ImageId,
    pub archive_bytes: u64,
    pub pushed_at: Timestamp,
    /// Those who still get this build, although its name has been pushed again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_for: BTreeSet<UserKey>,
}

impl SharedImage {
    pub(crate) fn is_earlier(&self) -> bool {
        self.name.contains('@')
    }

    /// Returns the name that pods have for it.
    pub(crate) fn pushed_name(&self) -> &str {
        self.name.split_once('@').map_or(self.name.as_str(), |(name, _)| name)
    }
}

/// The resource whose permissions govern pushed images.
pub(crate) const RBAC_GROUP: &str = "clusterd.io";
pub(crate) const RBAC_RESOURCE: &str = "images";

/// An image that a node has built from Git. [`PushedImages::adopt`] must follow within minutes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Built {
    /// The value for `spec.builds`. It depends on the content, so a build that changes nothing keeps it.
    pub name: String,
    pub id: ImageId,
    pub node: String,
    /// Names the upload on the node.
    pub key: String,
}

/// The list of pushed images, for the components of a master. It checks no permission.
#[async_trait::async_trait]
pub(crate) trait PushedImages: Send + Sync + 'static {
    /// Returns the images that a namespace's pods can use, without the earlier builds.
    async fn usable_in(&self, namespace: &str) -> crate::object::status::Result<Vec<SharedImage>>;

    async fn remove(&self, namespace: &str, name: &str) -> crate::object::status::Result<()>;

    /// Gives the namespace `to` those images of the namespace `from` that have one of these IDs.
    async fn share(
        &self,
        from: &str,
        to: &str,
        ids: &BTreeSet<String>,
    ) -> crate::object::status::Result<()>;

    /// Pushes an image that a node has built.
    async fn adopt(&self, namespace: &str, built: &Built) -> crate::object::status::Result<()>;
}

/// A short hash that identifies a revision of a workload, or a pod that belongs to none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UserKey(pub String);

impl UserKey {
    /// Returns the key of the pods that have this controller and this value in their revision's label.
    pub(crate) fn new(uid: &str, revision: &str) -> Self {
        Self(ids::hex(&Sha256::digest(format!("{uid}/{revision}"))[..6]))
    }
}

/// An image of a registry, as one node asks the others for it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PulledImage {
    /// Fully qualified. The digest alone proves no access, since any registry can claim any digest.
    pub repository: String,
    /// That of the manifest or the index, which has the form of an ID.
    pub digest: ImageId,
    /// An index stands for another image on each architecture.
    pub architecture: String,
}

impl PulledImage {
    pub(crate) fn new(repository: String, digest: ImageId) -> Self {
        Self { repository, digest, architecture: std::env::consts::ARCH.to_owned() }
    }

    pub(crate) fn reference(&self) -> String {
        format!("{}@{}", self.repository, self.digest)
    }
}

/// Where the parts of an archive go. It is all the state of an upload, so any master can take any part.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Upload {
    pub node: String,
    pub key: String,
    /// The layers that the archive may leave out.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub known_layers: BTreeSet<LayerDigest>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pushed {
    /// The nodes that have confirmed a copy.
    pub nodes: Vec<String>,
    /// Whether the name stood for another build before.
    #[serde(default)]
    pub replaced: bool,
}

/// Returns the digests of the layers that an image's configuration names, the lowest first.
pub(crate) fn layers_of(config: &[u8]) -> serde_json::Result<Vec<LayerDigest>> {
    #[derive(Deserialize)]
    struct Config {
        rootfs: RootFilesystem,
    }

    #[derive(Deserialize)]
    struct RootFilesystem {
        #[serde(default)]
        diff_ids: Vec<LayerDigest>,
    }

    Ok(serde_json::from_slice::<Config>(config)?.rootfs.diff_ids)
}

pub(crate) fn layer_entry(index: usize) -> String {
    format!("layer-{index}.tar")
}

/// Appends a regular file of `size` bytes.
pub(crate) fn append_file(
    archive: &mut tar::Builder<impl Write>,
    name: &str,
    size: u64,
    content: impl Read,
) -> io::Result<()> {
    archive.append_data(&mut file_header(size), name, content)
}

/// Returns the tar header of a regular file, without its name and checksum.
pub(crate) fn file_header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// An image in the `manifest.json` of `docker save`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerManifest {
    pub config: String,
    pub repo_tags: Option<Vec<String>>,
    pub layers: Vec<String>,
}

impl DockerManifest {
    pub(crate) const ENTRY: &str = "manifest.json";
}
