//! Records which EndpointSlices and Nodes the last plan has read. Most changes in a large cluster concern
//! no policy of this node's pods, and need no new plan.

use std::collections::HashSet;

use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::model::network_policy::{DISABLED_SLICE, RECOGNIZE_PODS_SLICE, group_of_slice};
use crate::reconcile::Object as _;

/// The planner adds an entry before it reads the cache, so a concurrent change is either read or noticed.
#[derive(Default)]
pub(super) struct Dependencies {
    /// The IDs of the groups whose members were read.
    pub(super) groups: HashSet<String>,
    /// The slices that were looked up by name.
    pub(super) slices: HashSet<String>,
    pub(super) has_all_nodes: bool,
}

impl Dependencies {
    pub(super) fn includes(&self, slice: &EndpointSlice) -> bool {
        [DISABLED_SLICE, RECOGNIZE_PODS_SLICE].contains(&slice.name())
            || self.slices.contains(slice.name())
            || group_of_slice(slice).is_some_and(|group| self.groups.contains(group))
    }
}
