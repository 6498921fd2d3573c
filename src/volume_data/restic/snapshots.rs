//! How backups are recorded as snapshots.
//!
//! restic saves a snapshot before we can know that it is one point in time, and even if it lacks files.
//! So each starts as *provisional*, and becomes a backup in a separate step.

use std::collections::HashMap;

use jiff::Timestamp;
use serde::Deserialize;

use super::error::{Error, Result};
use super::locks;
use super::program::Restic;
use crate::stdx::percent;
use crate::volume_data::job::{Backup, Origin};

/// The directory in a snapshot that holds the volume. A snapshot's own root has no owner or mode.
pub(super) const VOLUME: &str = "volume";
/// The version of the tags and the layout. Snapshots without this tag are left alone.
const FORMAT_TAG: &str = "clusterd=1";
/// A tag or the host name, whichever this restic can change while other backups are running.
const PROVISIONAL: &str = "provisional";
/// From this version on, `restic tag` insists on an exclusive lock, and `restic rewrite` can change the host.
const REWRITE_SINCE: u32 = 17;

/// What restic read for a snapshot.
#[derive(Clone, Copy)]
pub(super) enum Pass {
    Live,
    View,
}

impl Pass {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::View => "view",
        }
    }
}

/// What the snapshots of one job share.
pub(super) struct Label<'a> {
    pub job: String,
    pub origin: &'a Origin,
    pub is_manual: bool,
}

impl Label<'_> {
    /// The options of `restic backup` for a provisional snapshot.
    pub(super) fn options(&self, restic: &Restic<'_>, pass: Pass, bytes: u64) -> Vec<String> {
        let origin = self.origin;
        let tags = [
            ("namespace", origin.namespace.clone()),
            ("claim", origin.claim.clone()),
            ("handle", origin.handle.clone()),
            ("node", origin.node.clone()),
            ("class", origin.storage_class.clone()),
            ("access", origin.access_mode.clone()),
            ("capacity", origin.capacity_bytes.to_string()),
            ("enforce-size", origin.enforce_size.to_string()),
            ("manual", self.is_manual.to_string()),
            ("bytes", bytes.to_string()),
            ("job", self.job.clone()),
            ("pass", pass.name().to_owned()),
        ];

        let mut options = vec![format!("--tag={FORMAT_TAG}")];
        options.extend(tags.map(|(key, value)| format!("--tag={key}={}", percent::encode(&value))));

        if restic.minor_version >= REWRITE_SINCE {
            options.push(format!("--host={PROVISIONAL}"));
        } else {
            options.extend([format!("--host={}", self.host()), format!("--tag={PROVISIONAL}")]);
        }
        options
    }

    fn host(&self) -> String {
        format!("{}/{}", self.origin.namespace, self.origin.claim)
    }

    /// Makes a backup of the provisional snapshot `id`. That gives it another ID.
    pub(super) fn accept(&self, restic: &Restic<'_>, id: &str) -> Result<Backup> {
        let mut command = if restic.minor_version >= REWRITE_SINCE {
            restic.command(&["rewrite", "--new-host", &self.host(), id])
        } else {
            restic.command(&["tag", "--no-lock", "--remove", PROVISIONAL, id])
        };
        locks::run(restic, &mut command, &mut |_| Ok(()))?;

        let snapshots = load_tagged(restic, "job", &self.job)?;
        snapshots.iter().find_map(Snapshot::backup).ok_or(Error::SnapshotLost)
    }
}

#[derive(Deserialize)]
pub(super) struct Snapshot {
    pub id: String,
    time: Timestamp,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

impl Snapshot {
    fn tag(&self, key: &str) -> Option<String> {
        let value = self.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='));
        value.map(percent::decode)
    }

    pub(super) fn is_provisional(&self) -> bool {
        self.hostname == PROVISIONAL || self.tags.iter().any(|tag| tag == PROVISIONAL)
    }

    fn is_live(&self) -> bool {
        self.tag("pass").is_some_and(|pass| pass == Pass::Live.name())
    }

    pub(super) fn backup(&self) -> Option<Backup> {
        if self.is_provisional() {
            return None;
        }

        let origin = Origin {
            namespace: self.tag("namespace")?,
            claim: self.tag("claim")?,
            handle: self.tag("handle")?,
            node: self.tag("node")?,
            storage_class: self.tag("class")?,
            access_mode: self.tag("access")?,
            capacity_bytes: self.tag("capacity")?.parse().ok()?,
            enforce_size: self.tag("enforce-size")?.parse().ok()?,
        };
        Some(Backup {
            id: self.id.clone(),
            time: self.time,
            origin,
            is_manual: self.tag("manual")?.parse().ok()?,
            bytes: self.tag("bytes")?.parse().ok()?,
        })
    }
}

/// Returns clusterd's snapshots, oldest first.
pub(super) fn load(restic: &Restic<'_>) -> Result<Vec<Snapshot>> {
    load_matching(restic, FORMAT_TAG)
}

pub(super) fn load_tagged(restic: &Restic<'_>, key: &str, value: &str) -> Result<Vec<Snapshot>> {
    load_matching(restic, &format!("{FORMAT_TAG},{key}={}", percent::encode(value)))
}

fn load_matching(restic: &Restic<'_>, tags: &str) -> Result<Vec<Snapshot>> {
    let json = restic.query(&["snapshots", "--json", "--tag", tags])?;
    let mut snapshots: Vec<Snapshot> = serde_json::from_str(&json)?;
    snapshots.sort_unstable_by_key(|snapshot| snapshot.time);
    Ok(snapshots)
}

/// For each volume, the ID of the snapshot by which its next backup recognizes unchanged files.
///
/// That is the live pass of its newest backup. A view has other inodes than the volume, and a failed job
/// has not marked the files that it read while they were changing.
pub(super) fn parents(snapshots: &[Snapshot]) -> Vec<&str> {
    let complete = snapshots.iter().filter(|it| !it.is_provisional());
    let newest: HashMap<_, _> = complete.map(|it| (it.tag("handle"), it)).collect();

    let parents = newest.into_values().filter_map(|backup| {
        let mut candidates = std::iter::once(backup).chain(snapshots.iter().rev());
        candidates.find(|it| it.is_live() && it.tag("job") == backup.tag("job"))
    });
    parents.map(|parent| parent.id.as_str()).collect()
}
