//! Moments that the fake server can go back to, as a cluster does that is restored from a copy.
//!
//! Why with the revisions of then: that is what a client must cope with. Older objects come back
//! unchanged, while the server goes on far beyond every revision that anyone has seen.

use std::collections::BTreeMap;

use super::{Collection, FakeServer, Key};

/// Revisions that nobody ever sees, between those before and those after.
const REVISIONS_SKIPPED: u64 = 1_000_000;

/// All objects as they once were.
pub struct Moment(BTreeMap<Key, Collection>);

impl FakeServer {
    /// The objects as they are now.
    pub fn moment(&self) -> Moment {
        Moment(self.inner.state.lock().collections.clone())
    }

    /// Goes back to the objects of a moment; watches from before get a 410.
    pub fn restore(&self, moment: &Moment) {
        let mut state = self.inner.state.lock();
        state.collections = moment.0.clone();
        state.revision += REVISIONS_SKIPPED;
        state.compacted = state.revision;
        state.history.clear();
        self.inner.revision.send_replace(state.revision);
    }
}
