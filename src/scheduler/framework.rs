//! The plugin interface, modelled on the Kubernetes scheduling framework.
//!
//! Most plugins are node-local: their results depend only on the pod and one node, and [`super::class`]
//! caches them until the node changes. Plugins that depend on pods on other nodes run once per cycle, in
//! [`Plugin::span`] (PreFilter) and [`Plugin::rank`] (PreScore and Score). A filter failure says whether
//! preemption could help, and [`Plugin::helps`] (QueueingHint) says which events could, so the queue is
//! independent of the plugins.

use k8s_openapi::api::core::v1::Node;

use super::class::EquivalenceClass;
use super::cluster::Cluster;
use super::cluster::table::NodeRow;
use super::pod::PodInfo;
pub(crate) use super::verdict::{FilterFailure, Normalization, Reasons, SCORE_MAX};

/// The kinds of [`ClusterEvent`], by which the queue indexes unschedulable pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// A node was added, updated or deleted.
    Node,
    /// An assigned pod was added or updated.
    PodCame,
    /// An assigned pod was deleted, has finished, or was updated.
    PodLeft,
}

/// A cluster change that may make an unschedulable pod schedulable.
#[derive(Clone, Copy, Debug)]
pub enum ClusterEvent<'a> {
    /// A node was added, updated or deleted.
    Node {
        /// The previous state; `None` for an add.
        old: Option<&'a Node>,
        /// The current state; `None` for a delete.
        new: Option<&'a Node>,
    },
    /// An assigned pod was added, relabelled, resized or marked for deletion, or was deleted or has
    /// finished.
    Pod {
        /// The previous state; `None` for an add.
        old: Option<&'a PodInfo>,
        /// The current state; `None` for a delete.
        new: Option<&'a PodInfo>,
    },
}

impl ClusterEvent<'_> {
    /// The event kinds under which this cluster event requeues pods. A pod update counts as both an add
    /// and a delete.
    pub fn kinds(&self) -> &'static [EventKind] {
        match self {
            Self::Node { .. } => &[EventKind::Node],
            Self::Pod { old: None, .. } => &[EventKind::PodCame],
            Self::Pod { new: None, .. } => &[EventKind::PodLeft],
            Self::Pod { .. } => &[EventKind::PodCame, EventKind::PodLeft],
        }
    }
}

/// The state that a plugin computes in PreFilter for one scheduling cycle.
pub trait PreFilterState {
    /// Filter: checks whether the pod can run on the node at `row`.
    fn filter(&self, cluster: &Cluster, row: usize) -> Result<(), FilterFailure>;

    /// AddPod (`sign` 1) and RemovePod (-1): updates the state as if `other` were added to or removed
    /// from the node at `row`.
    fn shift(&mut self, cluster: &Cluster, row: usize, other: &PodInfo, sign: i64);
}

/// A scheduler plugin. All extension points are optional.
pub trait Plugin: Send + Sync {
    /// The plugin's upstream name.
    fn name(&self) -> &'static str;

    /// PreEnqueue: returns the reason if the pod is gated.
    fn pre_enqueue(&self, _pod: &PodInfo) -> Option<String> {
        None
    }

    /// Node-local Filter. The result is cached, so it may depend only on the node, its pods and the
    /// fields in [`PodInfo::class_key`].
    fn filter(&self, _pod: &PodInfo, _node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        Ok(())
    }

    /// The weight of this plugin's score; 0 if it does not score.
    fn weight(&self) -> i64 {
        0
    }

    /// Node-local Score: the raw score of a feasible node. It is cached like [`Plugin::filter`].
    fn score(&self, _pod: &PodInfo, _node: &NodeRow<'_>) -> i64 {
        0
    }

    /// NormalizeScore: how the results of [`Plugin::score`] are normalized.
    fn scale(&self) -> Normalization {
        Normalization::Absolute
    }

    /// PreFilter, for filters that are not node-local. Returns `None` to skip the filter for this pod.
    fn span(
        &self,
        _pod: &PodInfo,
        _cluster: &mut Cluster,
        _class: &EquivalenceClass,
    ) -> Option<Box<dyn PreFilterState>> {
        None
    }

    /// PreScore and Score, for scores that are not node-local. Returns a score from 0 to [`SCORE_MAX`]
    /// for each of `rows`, or `None` to skip scoring.
    fn rank(
        &self,
        _pod: &PodInfo,
        _cluster: &mut Cluster,
        _class: &EquivalenceClass,
        _rows: &[usize],
    ) -> Option<Vec<i64>> {
        None
    }

    /// EventsToRegister: the kinds of events that may resolve this plugin's failures.
    fn wakes_on(&self) -> &'static [EventKind] {
        &[EventKind::Node]
    }

    /// QueueingHint: whether the event may make `pod`, which this plugin rejected, schedulable. A false
    /// positive costs one attempt; a false negative delays the pod by up to five minutes.
    fn helps(&self, _pod: &PodInfo, _event: &ClusterEvent<'_>, _cluster: &Cluster) -> bool {
        true
    }
}

/// A QueueingHint for filters that read only the Node object: whether the node passes the filter now and
/// did not before the event.
pub(crate) fn node_became_feasible(
    event: &ClusterEvent<'_>,
    accepted: impl Fn(&Node) -> bool,
) -> bool {
    match event {
        ClusterEvent::Node { old, new: Some(new) } => accepted(new) && !old.is_some_and(&accepted),
        _ => false,
    }
}
