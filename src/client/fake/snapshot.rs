//! Snapshot and restore of the fake server, to simulate a cluster that is restored from a backup.
//!
//! As in a real restore, objects come back with their old resource versions, while the server's revision
//! jumps beyond any that a client has seen.

use std::collections::BTreeMap;

use super::{Collection, FakeServer, Key};

/// How far a restore advances the revision.
const RESTORE_REVISION_BUMP: u64 = 1_000_000;

/// All objects of a fake server at one point in time.
pub struct Snapshot(BTreeMap<Key, Collection>);

impl FakeServer {
    /// Takes a snapshot of all objects.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.inner.state.lock().collections.clone())
    }

    /// Restores the objects of `snapshot`. Watches from earlier revisions get a 410.
    pub fn restore(&self, snapshot: &Snapshot) {
        let mut state = self.inner.state.lock();
        state.collections = snapshot.0.clone();
        state.revision += RESTORE_REVISION_BUMP;
        state.compacted = state.revision;
        state.history.clear();
        self.inner.revision.send_replace(state.revision);
    }
}
