//! The field paths and the field manager that several commands use.

use crate::object::well_known::annotation;

pub(super) const LAST_APPLIED: [&str; 3] = ["metadata", "annotations", annotation::LAST_APPLIED];
pub(super) const RESOURCE_VERSION: [&str; 2] = ["metadata", "resourceVersion"];
pub(super) const STORAGE_CLASS: [&str; 2] = ["spec", "storageClassName"];
pub(super) const CLIENT_SIDE_MANAGER: &str = "kubectl-client-side-apply";
