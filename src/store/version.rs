//! The cluster version: the newest format that members may put in the log, in rows and in snapshots.
//!
//! It is an ordinary key, so releases that do not know it replicate and hash it like any other. A new
//! cluster starts at the newest version, and a restored one at that of its snapshot. The masters raise it to
//! 3 by themselves, because every release that can connect to them supports 3. A higher version needs every
//! member's support in a fresh poll: an earlier report may come from a member that has been rolled back.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(super) use super::state::version::CLUSTER_KEY;
use super::state::version::{SPACE, parse_version_entry, stored_cluster_version};
use super::{Compare, Error, KeyRange, Op, Store, Txn};
use crate::stdx::encoding::format::INITIAL;
use crate::stdx::tasks::{RESTART, Tasks};

/// A write to this key makes each member report the newest cluster version that it supports.
const POLL_KEY: &str = "version/poll";
const REPORT_PREFIX: &str = "version/members/";

/// The newest version that each member supports; `None` for a member that did not report.
pub(crate) type Reports = BTreeMap<u64, Option<u32>>;

/// A master's release is older than the data of the cluster that it wants to join.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster's data was written by a newer release (cluster version {version}): a master that \
         supports version {supported} must be upgraded first"
)]
pub(crate) struct MemberTooOld {
    version: u32,
    supported: u32,
}

fn member_version_key(member: u64) -> String {
    format!("{REPORT_PREFIX}{member:016x}")
}

/// Returns the minimum cluster version needed to encode a transaction. The `match` expressions are
/// exhaustive, so that a new operation or comparison has to name its version.
pub(super) fn version_required_by_txn(compares: &[Compare], success: &[Op], failure: &[Op]) -> u32 {
    let compares = compares.iter().map(|compare| match compare {
        Compare::ModRevision { .. }
        | Compare::CreateRevision { .. }
        | Compare::Version { .. }
        | Compare::Value { .. }
        | Compare::RangeEmpty { .. }
        | Compare::Each { .. } => INITIAL,
    });

    let ops = success.iter().chain(failure).map(|op| match op {
        Op::Nested(inner) => {
            version_required_by_txn(&inner.compares, &inner.success, &inner.failure)
        }
        Op::Put { .. }
        | Op::Delete { .. }
        | Op::DeleteRange { .. }
        | Op::Get { .. }
        | Op::PutLeased { .. }
        | Op::Look { .. }
        | Op::Compact { .. }
        | Op::Lease(_) => INITIAL,
    });

    compares.chain(ops).max().unwrap_or(INITIAL)
}

impl Store {
    /// The cluster version as applied on this member.
    pub(crate) fn cluster_version(&self) -> u32 {
        stored_cluster_version(&self.shared.state.load())
    }

    /// Fails unless the cluster version allows an encoding that was introduced in `version`.
    pub(crate) fn require_version(&self, version: u32) -> Result<(), Error> {
        if version == INITIAL || version <= self.cluster_version() {
            return Ok(());
        }

        Err(Error::Invalid(format!(
            "this write needs cluster version {version}: upgrade all masters, then run `clusterd member \
             version --raise`"
        )))
    }

    /// Rejects a member whose release does not support the current cluster version.
    pub(crate) fn check_member_version(&self, supported: u32) -> Result<(), MemberTooOld> {
        let version = self.cluster_version();
        if supported >= version {
            return Ok(());
        }
        Err(MemberTooOld { version, supported })
    }

    /// Starts the task that reports this member's supported version each time [`POLL_KEY`] is written. It
    /// writes nothing otherwise.
    pub(crate) fn spawn_version_reporter(&self, tasks: &Tasks) {
        let store = self.clone();
        tasks.spawn_loop("version reporter", RESTART, move || {
            let store = store.clone();
            async move {
                let mut polls = store.watch(SPACE, KeyRange::prefix(POLL_KEY), 0)?;
                store.report_version().await?;
                while let Some(events) = polls.next().await {
                    events?;
                    store.report_version().await?;
                }
                // The store has stopped. Wait until the supervisor stops this task too.
                std::future::pending().await
            }
        });
    }

    async fn report_version(&self) -> Result<(), Error> {
        let view = self.view(SPACE);
        let key = member_version_key(self.member_id());
        let revision = |key: &str| view.get(key.as_bytes()).map(|entry| entry.mod_revision);
        if revision(POLL_KEY) > revision(&key) {
            let supported = self.shared.supported_version.load(Ordering::Relaxed);
            self.txn(Txn::new(SPACE).then(Op::put(key, supported.to_string()))).await?;
        }
        Ok(())
    }

    /// Asks all members, including learners, for the newest cluster version that they support, and waits
    /// up to `timeout` for their reports.
    pub(crate) async fn poll_versions(&self, timeout: Duration) -> Result<Reports, Error> {
        let clear = Op::DeleteRange { range: KeyRange::prefix(REPORT_PREFIX) };
        self.txn(Txn::new(SPACE).then(clear).then(Op::put(POLL_KEY, ""))).await?;

        let mut applied = self.shared.applied.subscribe();
        let complete = applied.wait_for(|_| self.version_reports().values().all(Option::is_some));
        // After a timeout, the result shows which members did not report.
        drop(tokio::time::timeout(timeout, complete).await);
        Ok(self.version_reports())
    }

    fn version_reports(&self) -> Reports {
        let view = self.view(SPACE);
        let report = |id| {
            view.get(member_version_key(id).as_bytes())
                .and_then(|entry| parse_version_entry(&entry))
        };
        self.members().ids().map(|id| (id, report(id))).collect()
    }

    /// Returns the newest cluster version that all members have reported.
    pub(crate) fn common_version(&self, reports: &Reports) -> u32 {
        let supported = |id| reports.get(&id).copied().flatten().unwrap_or(INITIAL);
        self.members().ids().map(supported).min().unwrap_or(INITIAL)
    }

    /// Sets the cluster version, also to a lower one, to simulate a cluster of another release.
    #[cfg(test)]
    pub(crate) async fn set_cluster_version(&self, version: u32) {
        self.txn(Txn::new(SPACE).then(Op::put(CLUSTER_KEY, version.to_string()))).await.unwrap();
    }

    /// Raises the cluster version to `target`, which every member must support. Returns false if the version
    /// is that high already, or if another call has changed it at the same time.
    pub(crate) async fn raise_cluster_version(&self, target: u32) -> Result<bool, Error> {
        let current = self.linearizable_view(SPACE).await?.get(CLUSTER_KEY.as_bytes());
        if target <= self.cluster_version() {
            return Ok(false);
        }

        let equals = current.map_or(0, |entry| entry.mod_revision);
        let unchanged = Compare::ModRevision { key: CLUSTER_KEY.into(), equals };
        let raise = Op::put(CLUSTER_KEY, target.to_string());
        Ok(self.txn(Txn::new(SPACE).when(unchanged).then(raise)).await?.succeeded)
    }
}
