//! The objects under check, each with its findings.

use crate::model::migration::{Finding, ObjectId, Verdict};
use crate::object::federation::workload::template_path;
use crate::object::{Value, meta};

pub(super) const DEFINITION: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");

/// Everything that was read.
#[derive(Default)]
pub(crate) struct Source {
    pub(super) entries: Vec<Entry>,
    pub(super) unread: Vec<Unread>,
    /// A cluster also has the objects that charts and GitOps tools have made.
    pub(super) is_cluster: bool,
}

/// A file or a resource whose objects are unknown.
pub(super) struct Unread {
    pub name: String,
    pub finding: Finding,
}

pub(super) struct Entry {
    pub id: ObjectId,
    pub file: Option<String>,
    pub object: Value,
    pub findings: Vec<Finding>,
    pub handling: Handling,
}

/// What becomes of an object in the export.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    Apply,
    /// Applying it would fail or do harm until the user has acted.
    HoldBack,
    /// It has no place in the new cluster.
    Omit,
}

/// The order in which objects can be applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Definitions,
    Configuration,
    Workloads,
    /// They may need their operator's conversion webhook.
    CustomResources,
    /// They would block other objects while their own pods are not running.
    Webhooks,
}

impl Entry {
    pub(super) fn new(object: Value, file: Option<String>) -> Self {
        let id = ObjectId::of(&object);
        Self { id, file, object, findings: Vec::new(), handling: Handling::Apply }
    }

    pub(super) fn verdict(&self) -> Verdict {
        self.findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Works)
    }

    pub(super) fn set_aside(&mut self, handling: Handling, finding: Finding) {
        self.handling = handling;
        self.findings.push(finding);
    }

    pub(super) fn stage(&self) -> Stage {
        match self.id.group_kind() {
            DEFINITION
            | ("", "Namespace")
            | ("node.k8s.io" | "scheduling.k8s.io" | "storage.k8s.io", _) => Stage::Definitions,
            ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) => Stage::Webhooks,
            _ if pod_template_path(&self.id).is_some() => Stage::Workloads,
            (group, _) if group.contains('.') && !group.ends_with(".k8s.io") => {
                Stage::CustomResources
            }
            _ => Stage::Configuration,
        }
    }
}

/// Whether an object was read from a cluster, and not written by hand.
pub(super) fn was_stored(object: &Value) -> bool {
    !meta::uid(object).is_empty()
}

/// Returns the path of a workload's pod template, which is empty for a Pod.
pub(super) fn pod_template_path(id: &ObjectId) -> Option<&'static [&'static str]> {
    template_path(&id.kind).filter(|_| ["", "apps", "batch"].contains(&id.group.as_str()))
}
