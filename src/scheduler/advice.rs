//! What the extenders have said about one pod.
//!
//! A cycle cannot wait for the network, because it holds the cache. It notes what it would ask, and runs
//! again with the answers (`consultation`).

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::class::PluginFailure;
use super::cluster::Cluster;
use super::cluster::assigned::AssignedPod;
use super::preemption::Candidate;
use super::verdict::FilterFailure;

/// Takes the place of a plugin's name for a node that an extender has rejected.
pub(super) const EXTENDER: &str = "Extender";

/// The pods that preemption would delete on one node.
#[derive(Clone)]
pub(super) struct Victims {
    pub(super) uids: Vec<String>,
    pub(super) budget_violations: usize,
}

pub(super) type VictimsByNode = BTreeMap<String, Victims>;
/// By node: the extenders' weighted score, or why one of them has rejected it.
pub(super) type Verdicts = BTreeMap<String, Result<i64, FilterFailure>>;

#[derive(Default)]
pub(super) struct Questions {
    /// Nodes that have passed all plugins, but have no verdict.
    pub(super) nodes: Vec<String>,
    pub(super) victims: VictimsByNode,
}

#[derive(Default)]
pub(super) struct Advice {
    pub(super) verdicts: Verdicts,
    /// `None` until the extenders have been asked.
    pub(super) victims: Option<VictimsByNode>,
    questions: Mutex<Questions>,
}

impl Advice {
    pub(super) fn take_questions(&self) -> Questions {
        std::mem::take(&mut *self.questions.lock())
    }

    pub(super) fn score(&self, node: &str) -> Option<i64> {
        self.verdicts.get(node)?.as_ref().ok().copied()
    }

    pub(super) fn filter(&self, node: &str) -> Result<(), PluginFailure> {
        let refusal = match self.verdicts.get(node) {
            Some(Ok(_)) => return Ok(()),
            Some(Err(refusal)) => refusal.clone(),
            None => {
                self.questions.lock().nodes.push(node.to_owned());
                FilterFailure::unresolvable("node(s) changed while the extenders were asked")
            }
        };
        Err(PluginFailure { plugin: EXTENDER, refusal })
    }

    /// Whether the pod may still fit a node as it is, so that it must not preempt.
    pub(super) fn has_open_nodes(&self) -> bool {
        !self.questions.lock().nodes.is_empty()
    }

    /// Returns a candidate for preemption as the extenders have approved it.
    pub(super) fn review(&self, cluster: &Cluster, candidate: Candidate) -> Option<Candidate> {
        let node = cluster.table.row(candidate.row);
        let Some(approved) = &self.victims else {
            let uids = candidate.victims.iter().map(|pod| pod.uid().to_owned()).collect();
            let victims = Victims { uids, budget_violations: candidate.violations };
            self.questions.lock().victims.insert(node.name().to_owned(), victims);
            return None;
        };

        let Victims { uids, budget_violations } = approved.get(node.name())?;
        let named = node.assigned_pods().filter(|pod| uids.iter().any(|uid| uid == pod.uid()));
        let victims: Vec<AssignedPod> = named.cloned().collect();
        let reviewed = Candidate { row: candidate.row, victims, violations: *budget_violations };
        Some(reviewed).filter(|reviewed| !reviewed.victims.is_empty())
    }
}
