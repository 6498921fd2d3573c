//! The masters' API for the revisions of a workload or a stack, and for the users of pushed images.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::finding::Subject;
use super::stack::kind::Outcome;
use crate::object::Value;

/// The route below [`super::finding::PATH`] at which GET returns a [`History`], and POST rolls back.
///
/// | parameter | meaning |
/// |---|---|
/// | `namespace`, `kind`, `name` | a Deployment, StatefulSet, DaemonSet or Stack |
/// | `to` | a revision's number, or [`PREVIOUS`]; without it, the cluster chooses |
/// | `whole` | for GET: `true` answers for the workload's stack, if that has deployed its current version |
/// | `uid`, `from` | for POST, optional: the object and the latest revision that the user has seen |
pub(crate) const ROUTE: &str = "/revisions";
/// The value of `to` for the revision before the current one, whether or not it has worked.
pub(crate) const PREVIOUS: &str = "previous";
/// The route below [`super::finding::PATH`] that lists an [`ImageUse`] for each pushed image in use.
pub(crate) const IMAGES_ROUTE: &str = "/images";

/// The revisions of a workload or a stack.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct History {
    pub subject: Subject,
    pub uid: String,
    /// The revisions, oldest first.
    pub revisions: Vec<Revision>,
    /// The revision that a rollback with the same parameters restores.
    pub target: Option<i64>,
    /// The pod template of the target. It is null for a stack.
    pub template: Value,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Revision {
    pub number: i64,
    /// The ReplicaSet or ControllerRevision that stores a workload's revision.
    pub source: Option<Subject>,
    pub time: Option<Timestamp>,
    pub author: String,
    /// A workload's change cause, or what a stack's deployment has changed.
    pub changes: Vec<String>,
    pub images: Vec<Image>,
    /// How a stack's deployment has ended.
    pub outcome: Option<Outcome>,
    pub pods: i64,
    pub ready_pods: i64,
    pub is_serving: bool,
    pub has_failed: bool,
    pub is_restorable: bool,
}

impl Revision {
    pub(crate) fn removed_image(&self) -> Option<&Image> {
        self.images.iter().find(|image| image.is_removed)
    }
}

/// An image as the pods of one revision get it.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Image {
    pub name: String,
    /// The short ID of a pushed or pinned image. Only the nodes know the build of any other image.
    pub build: Option<String>,
    /// The build that a restart would bring, if that is another.
    pub newer_build: Option<String>,
    pub is_removed: bool,
}

/// The answer to a rollback.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RolledBack {
    /// Whether nothing was written, because the workload already has the revision's template.
    pub is_skipped: bool,
    /// The generation of the object after the rollback.
    pub generation: i64,
}

/// A pushed image, and those of its workloads that the caller may see.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ImageUse {
    /// Empty for an image that was pushed for all namespaces.
    pub namespace: String,
    /// The fully qualified name.
    pub name: String,
    pub workloads: Vec<Subject>,
}
