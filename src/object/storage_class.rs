//! Selects the default StorageClass, for admission and the volume binder.

use std::cmp::Reverse;

use super::{Value, meta};

/// The name of the built-in StorageClass that every cluster starts with.
pub(crate) const BUILT_IN: &str = "local-path";
/// The provisioner of the built-in `local-path` StorageClass.
pub(crate) const PROVISIONER: &str = "local-path.clusterd.io";
/// The StorageClass parameter that limits a `local-path` volume to its capacity. The provisioner has no
/// other parameters.
pub(crate) const ENFORCE_SIZE: &str = "enforceSize";
/// The annotation that marks a default StorageClass.
pub(crate) const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_IS_DEFAULT: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// Whether a StorageClass is the built-in `local-path`, and not a user's StorageClass of the same name.
pub(crate) fn is_built_in(class: &Value) -> bool {
    meta::name(class) == BUILT_IN && class["provisioner"] == PROVISIONER
}

/// Whether a StorageClass is annotated as a default.
pub(crate) fn is_default(class: &Value) -> bool {
    let marked = |key: &str| meta::text(class, &["metadata", "annotations", key]) == "true";
    marked(IS_DEFAULT) || marked(BETA_IS_DEFAULT)
}

/// The name of the newest StorageClass marked as default. The built-in class is chosen only if no other
/// class is marked.
pub(crate) fn default_class_name<'a>(classes: impl Iterator<Item = &'a Value>) -> Option<&'a str> {
    let ranked = classes.filter(|class| is_default(class)).map(|class| {
        let created = meta::text(class, &["metadata", "creationTimestamp"]);
        (is_built_in(class), Reverse(created), meta::name(class))
    });
    ranked.min().map(|(_, _, name)| name)
}
