//! Reads the cluster's time zone from the informer of Namespaces. See [`crate::object::time_zone`].

use k8s_openapi::api::core::v1::Namespace;

use crate::object::time_zone::{ANNOTATION, UTC};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::Informer;

/// Returns the name of the zone in which CronJobs without `spec.timeZone` run.
pub(crate) fn current(namespaces: &Informer<Namespace>) -> String {
    let system = namespaces.get("", SYSTEM_NAMESPACE);
    system.as_deref().map_or(UTC, named_by).to_owned()
}

/// Returns the zone that the annotation of a Namespace names, or else UTC.
pub(crate) fn named_by(namespace: &Namespace) -> &str {
    let annotations = namespace.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(ANNOTATION)).map_or(UTC, String::as_str)
}
