//! The annotations that tell static pods and mirror pods from others.

use k8s_openapi::api::core::v1 as core;

use crate::object::well_known::annotation;
use crate::reconcile::Object;

pub(super) const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";

pub(super) const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";

/// The annotation that marks a mirror pod and holds the uid of its static pod.
pub(super) const MIRROR_ANNOTATION: &str = annotation::MIRROR_POD;

/// Whether a pod comes from a manifest file. Anybody who creates a pod can set annotations, but the API
/// server never assigns a uid without dashes.
pub(crate) fn is_static(pod: &core::Pod) -> bool {
    pod.annotation(HASH_ANNOTATION) == Some(pod.uid()) && !pod.uid().contains('-')
}

pub(super) fn is_mirror(pod: &core::Pod) -> bool {
    pod.annotation(MIRROR_ANNOTATION).is_some()
}
