//! How backups are recorded as snapshots.
//!
//! restic saves a snapshot before we can know that it is one point in time, and even if it lacks files.
//! So each starts as *provisional*, and becomes a backup in a separate step.

use std::collections::HashMap;
use std::process::Command;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::{Error, Result};
use super::locks;
use super::program::Restic;
use crate::stdx::encoding::percent;
use crate::stdx::ids;
use crate::volume_worker::job::{Backup, Member, Origin};

/// The directory in a snapshot that holds the volume. A snapshot's own root has no owner or mode.
pub(super) const VOLUME: &str = "volume";
/// The version of the tags and the layout. Snapshots without this tag are left alone.
const FORMAT_TAG: &str = "clusterd=1";
/// The mark of a provisional snapshot. It is a tag or the host name, whichever this restic can change while
/// other backups are running.
const PROVISIONAL: &str = "provisional";
/// `restic repair snapshots` adds this tag to a snapshot from which it has cut lost data, unless it is
/// told to forget the original.
const REPAIRED: &str = "repaired";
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

/// What the snapshots of one volume in one job share.
pub(super) struct Label {
    /// Each volume has its own, since it ties a view to its live pass.
    job: String,
    host: String,
    tags: Vec<String>,
}

/// What one snapshot holds. Most fields are those of a [`Backup`].
pub(super) struct Contents {
    pub pass: Pass,
    pub bytes: u64,
    pub disk_bytes: u64,
    /// The number of files, directories and links. Only a restore reads it.
    pub entries: usize,
    pub fingerprint: Option<String>,
}

fn tag_option(key: &str, value: &str) -> String {
    format!("--tag={key}={}", percent::encode(value))
}

/// Formats a time as restic's options take it.
pub(super) fn format_time(time: Timestamp) -> String {
    time.strftime("%F %T%.f").to_string()
}

impl Label {
    pub(super) fn new(origin: &Origin, is_manual: bool) -> Result<Self> {
        let job = ids::suffix(16);
        let mut tags = vec![
            ("namespace", origin.namespace.clone()),
            ("claim", origin.claim.clone()),
            ("handle", origin.handle.clone()),
            ("node", origin.node.clone()),
            ("class", origin.storage_class.clone()),
            ("access", origin.access_mode.clone()),
            ("capacity", origin.capacity_bytes.to_string()),
            ("enforce-size", origin.enforce_size.to_string()),
            ("manual", is_manual.to_string()),
            ("job", job.clone()),
        ];

        if let Some(lineage) = &origin.lineage {
            tags.push(("cluster", lineage.cluster.clone()));
            tags.push(("lineage", serde_json::to_string(lineage)?));
        }
        if let Some(path) = &origin.host_path {
            tags.push(("host-path", serde_json::to_string(path)?));
        }
        if !origin.labels.is_empty() {
            tags.push(("labels", serde_json::to_string(&origin.labels)?));
        }
        if !origin.annotations.is_empty() {
            tags.push(("annotations", serde_json::to_string(&origin.annotations)?));
        }

        let tags = tags.iter().map(|(key, value)| tag_option(key, value)).collect();
        Ok(Self { job, host: format!("{}/{}", origin.namespace, origin.claim), tags })
    }

    /// The options of `restic backup` for a provisional snapshot.
    pub(super) fn options(&self, restic: &Restic<'_>, contents: &Contents) -> Vec<String> {
        let mut options = vec![format!("--tag={FORMAT_TAG}")];
        options.extend_from_slice(&self.tags);
        options.push(tag_option("pass", contents.pass.name()));
        options.push(tag_option("bytes", &contents.bytes.to_string()));
        options.push(tag_option("disk-bytes", &contents.disk_bytes.to_string()));
        options.push(tag_option("entries", &contents.entries.to_string()));
        options.extend(contents.fingerprint.iter().map(|it| tag_option("fingerprint", it)));

        if restic.minor_version >= REWRITE_SINCE {
            options.push(format!("--host={PROVISIONAL}"));
        } else {
            options.extend([format!("--host={}", self.host), format!("--tag={PROVISIONAL}")]);
        }
        options
    }

    pub(super) fn find_backup(&self, snapshots: &[Snapshot]) -> Result<Backup> {
        let mut own = snapshots.iter().filter(|it| it.tag("job").as_ref() == Some(&self.job));
        own.find_map(Snapshot::backup).ok_or(Error::SnapshotLost)
    }
}

/// Makes provisional snapshots backups of the point in time `time`. That gives them other IDs.
pub(super) fn accept(
    restic: &Restic<'_>,
    labels: &[Label],
    ids: &[String],
    time: Timestamp,
) -> Result<()> {
    let run = |command: &mut Command| locks::run_when_free(restic, command, &mut |_| Ok(()));

    if restic.minor_version < REWRITE_SINCE {
        // This restic cannot change a snapshot's own time.
        let time = format!("--add=time={time}");
        return run(restic
            .command(&["tag", "--no-lock", "--remove", PROVISIONAL, &time])
            .args(ids));
    }

    let time = format_time(time);
    for (label, id) in labels.iter().zip(ids) {
        run(&mut restic.command(&["rewrite", "--new-host", &label.host, "--new-time", &time, id]))?;
    }
    Ok(())
}

#[derive(Deserialize)]
pub(super) struct Snapshot {
    pub id: String,
    pub time: Timestamp,
    #[serde(default)]
    hostname: String,
    original: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
}

impl Snapshot {
    pub(super) fn tag(&self, key: &str) -> Option<String> {
        let value = self.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='));
        value.map(percent::decode)
    }

    pub(super) fn is_provisional(&self) -> bool {
        self.hostname == PROVISIONAL || self.tags.iter().any(|tag| tag == PROVISIONAL)
    }

    fn is_live(&self) -> bool {
        self.tag("pass").is_some_and(|pass| pass == Pass::Live.name())
    }

    fn json_tag<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(&self.tag(key)?).ok()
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
            host_path: self.json_tag("host-path"),
            labels: self.json_tag("labels").unwrap_or_default(),
            annotations: self.json_tag("annotations").unwrap_or_default(),
            lineage: self.json_tag("lineage"),
        };
        Some(Backup {
            id: self.id.clone(),
            time: self.tag("time").and_then(|it| it.parse().ok()).unwrap_or(self.time),
            origin,
            is_manual: self.tag("manual")?.parse().ok()?,
            bytes: self.tag("bytes")?.parse().ok()?,
            disk_bytes: self.tag("disk-bytes").and_then(|it| it.parse().ok()),
            fingerprint: self.tag("fingerprint"),
            is_damaged: self.tags.iter().any(|tag| tag == REPAIRED),
            original: self.original.clone(),
            was_read_back: false,
        })
    }
}

/// Returns clusterd's snapshots, oldest first.
pub(super) fn load(restic: &Restic<'_>) -> Result<Vec<Snapshot>> {
    load_matching(restic, &[format!("--tag={FORMAT_TAG}")])
}

pub(super) fn load_volumes(restic: &Restic<'_>, volumes: &[Member]) -> Result<Vec<Snapshot>> {
    let handles = volumes.iter().map(|volume| tag_option("handle", &volume.origin.handle));
    let filters: Vec<_> = handles.map(|handle| format!("{handle},{FORMAT_TAG}")).collect();
    load_matching(restic, &filters)
}

/// Returns the snapshots that match any filter.
fn load_matching(restic: &Restic<'_>, filters: &[String]) -> Result<Vec<Snapshot>> {
    let mut arguments = vec!["snapshots", "--json"];
    arguments.extend(filters.iter().map(String::as_str));

    let json = restic.query(&arguments)?;
    let mut snapshots: Vec<Snapshot> = serde_json::from_str(&json)?;
    snapshots.sort_unstable_by_key(|snapshot| snapshot.time);
    Ok(snapshots)
}

/// For each volume in each cluster, the snapshot by which its next backup recognizes unchanged files.
///
/// That is the live pass of its newest backup. A view has other inodes than the volume, and a failed job
/// has not marked the files that it read while they were changing.
pub(super) fn parents(snapshots: &[Snapshot]) -> Vec<&Snapshot> {
    let complete = snapshots.iter().filter(|it| !it.is_provisional());
    let newest: HashMap<_, _> =
        complete.map(|it| ([it.tag("handle"), it.tag("cluster")], it)).collect();

    let parents = newest.into_values().filter_map(|backup| {
        let mut candidates = std::iter::once(backup).chain(snapshots.iter().rev());
        candidates.find(|it| it.is_live() && it.tag("job") == backup.tag("job"))
    });
    parents.collect()
}

/// Returns the ID of the parent snapshot for a volume's next backup, preferably this cluster's own. Another
/// cluster's still saves reading all files after an upgrade or a restore.
pub(super) fn parent_of<'a>(snapshots: &'a [Snapshot], origin: &Origin) -> Option<&'a str> {
    let cluster = origin.lineage.as_ref().map(|lineage| lineage.cluster.clone());
    let mut parents = parents(snapshots);
    parents.retain(|it| it.tag("handle").as_ref() == Some(&origin.handle));

    let best = parents.into_iter().max_by_key(|it| (it.tag("cluster") == cluster, it.time));
    best.map(|parent| parent.id.as_str())
}
