//! The state of a node's logs, which the collector, the exporter and searches share.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use super::counters::Counts;
use super::entry::unix_nanos;
use super::export::Exporter;
use super::inbox::Inbox;
use super::index::Store;
use super::options::LoggingOptions;
use crate::model::container_logs::ContainerLogs;
use crate::stdx::budget::Turns;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};

/// The store's directory in the data directory.
const DIRECTORY: &str = "logs";

/// The name under which masters reach [`NodeLogs`].
pub(crate) const NODE_SERVICE: &str = "logs";

/// The logs of this node. It does nothing until it is started.
#[derive(Clone)]
pub(crate) struct NodeLogs(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub node_name: String,
    pub directory: PathBuf,
    pub options: LoggingOptions,
    pub clock: SharedClock,
    pub store: Store,
    pub containers: OnceLock<ContainerLogs>,
    pub events: Inbox,
    /// The revision of the last event that this node has collected.
    pub event_revision: AtomicU64,
    pub counts: Mutex<Counts>,
    pub storage_job: BackgroundJob,
    /// The exporter ends with its tasks.
    pub exporter: Mutex<Weak<Exporter>>,
    pub scans: ScanLimits,
}

/// Shares the scans that run at once. Followers have their own turns, so slow searches do not stall them.
pub(super) struct ScanLimits {
    pub searches: Turns,
    pub followers: Turns,
}

impl Default for ScanLimits {
    fn default() -> Self {
        Self { searches: Turns::new(3), followers: Turns::new(2) }
    }
}

impl NodeLogs {
    pub(crate) fn new(
        node_name: &str,
        data_dir: &Path,
        options: &LoggingOptions,
        clock: SharedClock,
    ) -> Self {
        Self(Arc::new(Shared {
            node_name: node_name.to_owned(),
            directory: data_dir.join(DIRECTORY),
            options: options.clone(),
            clock,
            store: Store::default(),
            containers: OnceLock::new(),
            events: Inbox::default(),
            event_revision: AtomicU64::new(0),
            counts: Mutex::default(),
            storage_job: BackgroundJob::new(JobKind::LOG_STORAGE),
            exporter: Mutex::default(),
            scans: ScanLimits::default(),
        }))
    }

    pub(super) fn now(&self) -> i64 {
        unix_nanos(self.0.clock.now())
    }
}
