//! The last measurement of each mounted volume.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;

use super::machine::Disk;

/// The last measured disk usage of each volume, by volume id.
#[derive(Default)]
pub(crate) struct VolumeUsageCache(pub(super) Mutex<BTreeMap<String, CachedVolumeUsage>>);

#[derive(Default)]
pub(super) struct CachedVolumeUsage {
    pub(super) usage: Option<(Disk, Timestamp)>,
    /// When the cached volume usage expires, on the monotonic clock.
    pub(super) expires: Duration,
    pub(super) running: bool,
}
