//! Store configuration. Callers set the fields they need and take the rest from [`Config::new`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::transport::Transport;
use crate::stdx::clock::{SharedClock, SystemClock};
use crate::stdx::limits::HISTORY_AGE_MAX;

/// The Raft tick interval.
const TICK: Duration = Duration::from_millis(100);
/// The election timeout in ticks. The randomized timeout is up to twice this.
const ELECTION_TICKS: usize = 10;
/// Ticks between heartbeats.
const HEARTBEAT_TICKS: usize = 2;
/// Raft ticks between checks that all members have the same state hash: ten minutes.
const CHECK_TICKS: u64 = 6_000;
/// Maximum bytes of MVCC history per keyspace. Older revisions are compacted, and watchers that need them
/// get a 410.
const HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Raft log size above which the entries already flushed to RocksDB are truncated. It equals the history
/// limit, because history that is still in the log does not have to be written to RocksDB.
const LOG_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Number of Raft log entries above which the entries already flushed to RocksDB are truncated.
const LOG_ENTRIES_MAX: u64 = 20_000;
/// Target size of a snapshot chunk. Encoding one takes the leader much less time than an fsync.
const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Below this many free bytes, writes are rejected ([`super::Error::DiskFull`]).
const DISK_FREE_BYTES_MIN: u64 = 256 * 1024 * 1024;
/// Size of the ballast file, which is deleted when the disk fills up so that running flushes can finish.
const BALLAST_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum total size of in-flight Raft proposals. Further proposals wait.
const PROPOSALS_BYTES_MAX: usize = 32 * 1024 * 1024;
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const TXN_TIMEOUT: Duration = Duration::from_secs(30);

/// Settings for [`super::Store::open`].
#[derive(Clone)]
pub struct Config {
    /// The data directory. It is created if it does not exist.
    pub dir: PathBuf,
    /// This member's Raft id. Must not be 0.
    pub node_id: u64,
    /// The expected cluster id; a directory of another cluster is rejected. If empty, the id stored in
    /// the directory is used, or a new one is generated.
    pub cluster_id: String,
    /// The initial voters of a new cluster. If empty, this member is the only voter.
    pub voters: Vec<u64>,
    /// Join the existing cluster `cluster_id` on first start: wait until the leader has added this member
    /// and sent a snapshot. Ignored if the directory already holds data.
    pub joining: bool,
    /// The transport that sends Raft messages to the other members.
    pub transport: Option<Arc<dyn Transport>>,
    /// The time source for key expiry and history retention.
    pub clock: SharedClock,
    /// The Raft tick interval.
    pub tick: Duration,
    /// The election timeout in ticks.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks between consistency checks, which compare the state hashes of all members.
    pub check_ticks: u64,
    /// How long MVCC history (old revisions) is retained before compaction.
    pub history_age_max: Duration,
    /// How many bytes of MVCC history are retained per keyspace. Above 32,768 keys, the limit of the
    /// Kubernetes keyspace grows in proportion, to at most four times this.
    pub history_bytes_max: usize,
    /// Raft log size in bytes above which the entries already flushed to RocksDB are truncated.
    pub log_bytes_max: u64,
    /// Number of Raft log entries above which the entries already flushed to RocksDB are truncated.
    pub log_entries_max: u64,
    /// Target size of a snapshot chunk in bytes.
    pub snapshot_piece_bytes: usize,
    /// Free disk space in bytes below which writes are rejected.
    pub disk_free_bytes_min: u64,
    /// Size of the ballast file, which is deleted when the disk fills up. The log has a reserve of half this
    /// size. 0 disables both.
    pub ballast_bytes: u64,
    /// Maximum total size of in-flight Raft proposals, in bytes.
    pub proposals_bytes_max: usize,
    /// Timeout of a linearizable read.
    pub read_timeout: Duration,
    /// Timeout of a transaction.
    pub txn_timeout: Duration,
}

impl Config {
    /// Returns the default settings for member 1 with its data in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            node_id: 1,
            cluster_id: String::new(),
            voters: Vec::new(),
            joining: false,
            transport: None,
            clock: SystemClock::shared(),
            tick: TICK,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
            check_ticks: CHECK_TICKS,
            history_age_max: HISTORY_AGE_MAX,
            history_bytes_max: HISTORY_BYTES_MAX,
            log_bytes_max: LOG_BYTES_MAX,
            log_entries_max: LOG_ENTRIES_MAX,
            snapshot_piece_bytes: SNAPSHOT_CHUNK_BYTES,
            disk_free_bytes_min: DISK_FREE_BYTES_MIN,
            ballast_bytes: BALLAST_BYTES,
            proposals_bytes_max: PROPOSALS_BYTES_MAX,
            read_timeout: READ_TIMEOUT,
            txn_timeout: TXN_TIMEOUT,
        }
    }
}
