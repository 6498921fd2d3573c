//! The migrations of a host's data directory. `roles::server::migrations` has those of the objects, and
//! docs/internals/formats.md names the readers that accept old data without converting it.

use super::build_info::IS_DEVELOPMENT;

/// Names a migration that a development build leaves out, to show that a test fails without it.
const SKIP_VARIABLE: &str = "CLUSTERD_TEST_SKIP_MIGRATION";

/// The migrations, in the order in which a starting host reaches them.
///
/// Each runs when its files are opened, under their owner's lock. So a command that opens the files of a
/// stopped host, such as `member recover`, converts them too. Each must survive an interruption at any point.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LocalMigration {
    /// Moves the Raft log from a RocksDB database into the journal (`store::disk::rocks`).
    RaftLog,
    /// Encrypts the Secrets and Middlewares that an agent has cached in clear text (`client::watch_cache`).
    CachedSecrets,
}

impl LocalMigration {
    pub(crate) fn is_enabled(self) -> bool {
        is_enabled(&format!("{self:?}"))
    }
}

/// Returns whether the migration with this name runs. In a release build, every migration does.
pub(crate) fn is_enabled(name: &str) -> bool {
    !IS_DEVELOPMENT || std::env::var_os(SKIP_VARIABLE).is_none_or(|skipped| skipped != name)
}
