//! The kinds that the API serves, for the controllers that work with objects of any kind.

use std::sync::Arc;

use crate::object::Gvr;

/// A kind that the API serves.
#[derive(Clone, Debug)]
pub struct ServedKind {
    /// The group, version and resource.
    pub gvr: Gvr,
    /// The kind, such as "Deployment".
    pub kind: String,
    /// Whether objects of this kind are namespaced.
    pub namespaced: bool,
    /// Whether the resource supports the list, watch and delete verbs.
    pub deletable: bool,
}

/// An API discovery callback: returns the currently served kinds, including custom resources, with one
/// version per resource.
pub type Kinds = Arc<dyn Fn() -> Vec<ServedKind> + Send + Sync>;
