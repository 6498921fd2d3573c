//! What Pods and everything that carries a pod template share: defaults and validation of a
//! PodSpec, and its quality-of-service class.
//!
//! Why apart from the Pod's own strategy: eight kinds carry a template, and a fault in it must read
//! the same in each.

mod containers;
pub(super) mod defaults;
mod env;
mod probes;
pub(super) mod profiles;
pub(super) mod resources;
pub(super) mod scheduling;
mod security;
pub(super) mod sources;
mod spec;
mod volumes;
pub(super) mod warnings;
mod windows;
pub(super) mod workload;

use super::field::Field;

pub(super) use spec::{pod_annotations, pod_only, template, validate};

/// Whose PodSpec it is: a Pod's own is held to more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Pod,
    Template,
}

/// Calls `visit` with each init, regular and ephemeral container of a PodSpec.
fn each_container<'v>(spec: &Field<'_, 'v>, mut visit: impl FnMut(&Field<'_, 'v>)) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        spec.get(list).items().for_each(|container| visit(&container));
    }
}
