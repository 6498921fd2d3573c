//! The clients of a federation's members, for components that do not own the connections.

use std::sync::Arc;

use parking_lot::RwLock;

use super::SharedClient;

/// Returns the client of a member that is ready.
pub(crate) type Lookup = Arc<dyn Fn(&str) -> Option<SharedClient> + Send + Sync>;

/// Empty unless this process leads a hub. Clones share their content.
#[derive(Clone, Default)]
pub(crate) struct MemberClients(Arc<RwLock<Option<Lookup>>>);

impl MemberClients {
    pub(crate) fn set(&self, lookup: Option<Lookup>) {
        *self.0.write() = lookup;
    }

    /// Returns `None` for the hub, and for a member that is unknown or lost.
    pub(crate) fn get(&self, cluster: &str) -> Option<SharedClient> {
        let lookup = self.0.read().clone()?;
        lookup(cluster)
    }
}
