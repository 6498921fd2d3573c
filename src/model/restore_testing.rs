//! How a restore test is requested and reported, and what the leader asks of a node for one.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::object::time;
use crate::stdx::encoding::duration;
use crate::volume_worker::job::Repository;

/// The PVC's condition with the result of its last restore test, which ended at `lastProbeTime`. The status
/// is `Unknown` if that test could not run.
pub(crate) const RESTORE_TESTED: &str = "RestoreTested";

/// The PVC annotation that asks for a test now. The leader changes its value to [`ACCEPTED`], and removes the
/// annotation once the condition has the result. Released clients would fail on a new type of
/// VolumeOperation.
pub(crate) const VERIFY: &str = "volume.clusterd.io/verify";
pub(crate) const ACCEPTED: &str = "accepted";

/// The PVC annotation with the [`LastRestore`]. It is only for display, since the PVC's owner can change it.
pub(crate) const LAST_RESTORE: &str = "volume.clusterd.io/last-restore";

/// How the name of a check's pod begins. A node gives such a pod the restored files and no network. Unlike a
/// label, a name cannot be changed between those two steps.
pub(crate) const CHECK_POD_PREFIX: &str = "clusterd-restore-check-";

/// The last time that a backup of a PVC was restored, by a test that passed or for real.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct LastRestore {
    pub time: Timestamp,
    pub seconds: u64,
    /// Whether the data was only read, for lack of room.
    pub streamed: bool,
}

impl LastRestore {
    pub(crate) fn new(time: Timestamp, duration: Duration) -> Self {
        Self { time, seconds: duration.as_secs_f64().ceil() as u64, streamed: false }
    }

    pub(crate) fn parse(annotation: &str) -> Option<Self> {
        serde_json::from_str(annotation).ok()
    }

    pub(crate) fn age(&self, now: Timestamp) -> String {
        time::human_duration((now.as_second() - self.time.as_second()).max(0))
    }

    /// Returns a text such as `1m30s` or `1m30s(streamed)`.
    pub(crate) fn took(&self) -> String {
        let text = duration::format(Duration::from_secs(self.seconds));
        if self.streamed { text + "(streamed)" } else { text }
    }
}

/// Asks a node to test the backups of one pause.
///
/// Once the files are restored, the node sends an empty data frame, and keeps the files until the call ends.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TestRequest {
    pub repository: Repository,
    /// The full ID of each backup, by the name of the volume as which the check's pod gets it.
    pub backups: BTreeMap<String, String>,
    /// The disk space that the files need. With `None`, the backups are only read.
    pub scratch_bytes: Option<u64>,
    /// The namespace and the name of the check's pod.
    pub namespace: String,
    pub pod: String,
}

/// Why a node has ended a [`TestRequest`] without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum TestEnd {
    Streamed,
    NoRoom,
    NoMemory,
    Interrupted,
}
