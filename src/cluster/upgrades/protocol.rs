//! The requests of the masters to a host's upgrade service, and the responses.
//!
//! The two ends run different releases by design. Add only optional fields, and change the meaning of none.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::release::{Architecture, Archive, Checksum, Release};
use crate::stdx::build_info;
use crate::stdx::encoding::format;

/// The name under which a host serves these requests on its tunnels.
pub(crate) const NODE_SERVICE: &str = "upgrade";

/// [`ReportRequest`], answered with a [`Report`].
pub(super) const REPORT: &str = "/report";
/// A [`Chunk`], answered with [`Received`].
pub(super) const RECEIVE: &str = "/receive";
/// [`StageRequest`], answered with [`Staged`].
pub(super) const STAGE: &str = "/stage";
/// [`InstallRequest`], answered as soon as the installation has begun.
pub(super) const INSTALL: &str = "/install";
/// Removes the host's archives.
pub(super) const CLEAN: &str = "/clean";

/// The status code with which a host refuses a request that it would refuse again.
pub(super) const REFUSED: u16 = 422;
/// The size of the parts in which an archive travels.
pub(crate) const CHUNK_BYTES: usize = 1024 * 1024;

/// What an executable prints for `clusterd upgrade describe`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    /// As in `--version`.
    pub(crate) version: String,
    /// The highest cluster version that it supports.
    pub(crate) supports: u32,
    /// Whether it keeps the anonymous volumes of stacks in PVCs.
    #[serde(default)]
    pub(crate) keeps_anonymous_volumes: bool,
    /// Only a master of release 0.4.0 reads this and the next field. It refuses a rollback without them.
    #[serde(default, rename = "mountsDeclaredVolumes")]
    mounts_declared_volumes: bool,
    #[serde(default, rename = "confinesNamespaces")]
    confines_namespaces: bool,
}

impl Description {
    pub(crate) fn of_this_executable() -> Self {
        Self {
            version: build_info::description().to_owned(),
            supports: format::SUPPORTED,
            mounts_declared_volumes: true,
            keeps_anonymous_volumes: true,
            confines_namespaces: true,
        }
    }
}

/// One build of clusterd. Builds from source share their version, so the checksum identifies it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Build {
    pub(crate) sha256: Checksum,
    #[serde(flatten)]
    pub(crate) description: Description,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ReportRequest {
    /// The executable that [`Report::has_target`] is about.
    pub(super) target: Option<Checksum>,
    /// A release that the host has to accept, or else refuse this request.
    pub(super) release: Option<Release>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    /// The member ID, if the host is a master.
    pub(super) member: Option<u64>,
    pub(super) architecture: Option<Architecture>,
    pub(super) version: String,
    /// Whether the executable belongs to a `.deb` or an `.rpm`.
    pub(super) is_packaged: bool,
    pub(super) is_installing: bool,
    /// Whether the target both runs and is the file that the next start will use.
    pub(super) has_target: bool,
    /// The latest installation that failed.
    pub(super) failure: Option<Failure>,
    /// The pods whose anonymous volumes are in PVCs on this host.
    #[serde(default)]
    pub(super) pods_with_anonymous_volumes: Vec<String>,
    /// Only a master of release 0.4.0 reads this. It confines no namespace without it.
    #[serde(default)]
    pub(super) confines_namespaces: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) attempt: String,
    pub(super) reason: String,
}

/// Says where the data of a [`Chunk`] belongs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ChunkHeader {
    pub(crate) archive: Archive,
    /// The size of the whole archive.
    pub(crate) size: u64,
    pub(crate) offset: u64,
}

/// A part of an archive. Without data, it asks how much the host has.
pub(super) struct Chunk {
    pub(super) header: ChunkHeader,
    pub(super) data: Bytes,
}

impl Chunk {
    /// Returns the header as a line of JSON, followed by the data.
    pub(super) fn encode(&self) -> serde_json::Result<Bytes> {
        let mut bytes = serde_json::to_vec(&self.header)?;
        bytes.push(b'\n');
        bytes.extend_from_slice(&self.data);
        Ok(bytes.into())
    }

    pub(super) fn decode(bytes: &Bytes) -> serde_json::Result<Self> {
        let end = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |newline| newline + 1);
        Ok(Self { header: serde_json::from_slice(&bytes[..end])?, data: bytes.slice(end..) })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Received {
    /// The offset of the next chunk. It is the archive's size once its checksum has been verified.
    pub(crate) bytes: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StageRequest {
    pub(super) source: Source,
    /// The executable has to support this cluster version.
    pub(super) cluster_version: u32,
}

/// Where a host finds the executable to stage.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Source {
    /// In the archive of this release, which it has received.
    Release(Release),
    /// Among the executables that it has kept.
    Previous(Checksum),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Staged {
    pub(super) running: Build,
    pub(super) staged: Build,
    /// Whether there is nothing to install, as in [`Report::has_target`].
    #[serde(rename = "hasTarget")]
    pub(super) has_target: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct InstallRequest {
    /// Identifies this installation in a [`Failure`].
    pub(super) attempt: String,
    /// The executable that has been staged.
    pub(super) sha256: Checksum,
    pub(super) min_ready_seconds: u64,
}
