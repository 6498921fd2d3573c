//! The parameters of the built-in provisioner, and the choice of the default StorageClass.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::{Value, meta};
use crate::stdx::encoding::duration;

/// The name of the built-in StorageClass that every cluster starts with.
pub(crate) const BUILT_IN: &str = "local-path";
/// The provisioner of the built-in `local-path` StorageClass.
pub(crate) const PROVISIONER: &str = "local-path.clusterd.io";
/// The CSI volume attribute that names the Node that stores the volume's data.
pub(crate) const NODE_ATTRIBUTE: &str = "node";
/// PVC annotation: the node that the scheduler selected, for which the volume is to be provisioned.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The PersistentVolume annotation that names the VolumeBackup from which it is still to be filled. The
/// provisioner takes it from the PVC's `dataSourceRef`, or from the same annotation on the PVC.
pub(crate) const RESTORE_FROM: &str = "volume.clusterd.io/restore-from";
/// The annotation of a VolumeOperation or a PVC with which an administrator has asked for a restore. Only
/// admission can set it.
pub(crate) const BY_ADMINISTRATOR: &str = "volume.clusterd.io/by-administrator";
/// The StorageClass parameter that limits a `local-path` volume to its capacity.
pub(crate) const ENFORCE_SIZE: &str = "enforceSize";
/// The parameters of a [`DataPolicy`].
pub(crate) const KEEP_DELETED: &str = "keepDeleted";
pub(crate) const STANDBY_INTERVAL: &str = "standbyInterval";
pub(crate) const STANDBY_FAILOVER: &str = "standbyFailover";
pub(crate) const AUTOMATIC: &str = "automatic";
pub(crate) const KEEP_DEFAULT: Duration = Duration::from_secs(24 * 3600);
pub(crate) const STANDBY_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The only user who may change the node of a `local-path` volume, since it moves the data too.
pub(crate) const DATA_CONTROLLER: &str = "system:serviceaccount:kube-system:clusterd-volume-data";
/// The annotation that marks a default StorageClass.
pub(crate) const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_IS_DEFAULT: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// How the volumes of a `local-path` class are protected against loss.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataPolicy {
    /// For how long a deleted claim's data stays on its node.
    pub keep_deleted: Duration,
    /// The same for a deleted volume that has no backup.
    pub keep_only_copy: Duration,
    pub standby_interval: Option<Duration>,
    pub fails_over_automatically: bool,
}

impl DataPolicy {
    /// Reads parameters that the API has validated.
    pub(crate) fn new(parameters: &BTreeMap<String, String>) -> Self {
        let keep_deleted = parameters.get(KEEP_DELETED).and_then(|text| duration::parse(text));

        Self {
            keep_deleted: keep_deleted.unwrap_or(KEEP_DEFAULT),
            keep_only_copy: keep_deleted.unwrap_or(7 * KEEP_DEFAULT),
            standby_interval: parameters.get(STANDBY_INTERVAL).and_then(|it| duration::parse(it)),
            fails_over_automatically: parameters
                .get(STANDBY_FAILOVER)
                .is_some_and(|it| it == AUTOMATIC),
        }
    }
}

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
