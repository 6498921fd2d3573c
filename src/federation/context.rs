//! What the parts of federation share while it runs.

use std::sync::Arc;

use super::kinds::{OverridePolicy, PropagationPolicy};
use super::members::Members;
use crate::client::SharedClient;
use crate::object::{Gvk, Gvr};
use crate::reconcile::{Informer, Informers, Recorder};
use crate::stdx::clock::SharedClock;

/// Maps a kind to the hub's resource, and whether that is namespaced. The resource has another version if the
/// hub does not serve the kind in this one.
pub(crate) type ResourceOf = Arc<dyn Fn(&Gvk) -> Option<(Gvr, bool)> + Send + Sync>;

/// What propagation works with. All caches are synced.
#[derive(Clone)]
pub(super) struct Context {
    pub client: SharedClient,
    pub informers: Informers,
    pub clock: SharedClock,
    pub recorder: Recorder,
    pub resource_of: ResourceOf,
    pub members: Members,
    pub policies: Informer<PropagationPolicy>,
    pub overrides: Informer<OverridePolicy>,
    /// The UID of the hub's `kube-system` namespace, which marks our copies in members.
    pub hub_id: String,
}
