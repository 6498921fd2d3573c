//! The contract between the built-in `local-path` provisioner and the nodes.
//!
//! The provisioner creates a PersistentVolume with a CSI source of [`DRIVER`]; the node creates the
//! storage at the first mount. Deletion is requested and confirmed in an annotation of the Node, so nodes
//! need no permission to write PersistentVolumes.

/// The `local-path` provisioner's name in StorageClasses, also used as the CSI driver name in
/// PersistentVolumes.
pub const DRIVER: &str = crate::object::storage_class::PROVISIONER;
/// The CSI volume attribute that names the Node that stores the volume's data.
pub const NODE_ATTRIBUTE: &str = crate::object::storage_class::NODE_ATTRIBUTE;
/// StorageClass parameter and CSI volume attribute: if `true`, the volume cannot grow beyond its
/// capacity.
pub const ENFORCE_SIZE: &str = crate::object::storage_class::ENFORCE_SIZE;
/// The CSI volume attribute with the path of the host that the volume stands for.
pub(crate) const PATH_ATTRIBUTE: &str = "hostPath";
/// The start of the handle of such a volume.
pub(crate) const LINKED_PREFIX: &str = "host-path-";
/// Prefix of the Node annotation that tracks the deletion of a volume. The volume handle completes the
/// key.
pub const DELETE_PREFIX: &str = "delete.local-path.clusterd.io/";
/// The deletion annotation's value when the provisioner asks the node to remove the data.
pub const DELETE_REQUESTED: &str = "requested";
/// The deletion annotation's value once the node has removed the data.
pub const DELETE_DONE: &str = "done";
/// Prefix of the deletion annotation's value while the node retries a failed removal. The error follows
/// it.
pub const DELETE_FAILED: &str = "failed: ";

/// The node's directory with a file for each PVC that holds the anonymous volumes of a stack. The file has
/// the name of the volume's handle, and names the last pod. Release 0.4.0 would hide that data, so a
/// rollback looks here.
pub(crate) const ANONYMOUS_VOLUMES_MARKS: &str = "anonymous-volumes";

/// Whether `handle` is a DNS label, and so safe as a file name and in an annotation key.
pub fn is_valid_volume_handle(handle: &str) -> bool {
    let allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    (1..=63).contains(&handle.len())
        && handle.bytes().all(allowed)
        && handle.trim_matches('-') == handle
}

/// Whether a volume stands for a path of its host. Its entry in the storage directory is a link to that path.
pub(crate) fn is_linked(handle: &str) -> bool {
    handle.starts_with(LINKED_PREFIX)
}
