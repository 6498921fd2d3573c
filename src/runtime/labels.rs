//! The Docker labels that the kubelet sets on containers.

/// The name of the node that created the container. Only containers with this label are managed.
pub const NODE: &str = "io.clusterd.node";
/// The pod's uid.
pub(crate) const POD_UID: &str = "io.kubernetes.pod.uid";
/// The pod's name.
pub(crate) const POD_NAME: &str = "io.kubernetes.pod.name";
/// The pod's namespace.
pub(crate) const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
/// The container's name; [`SANDBOX_NAME`] for a sandbox.
pub(crate) const CONTAINER: &str = "io.kubernetes.container.name";
/// The container name of a sandbox, as in upstream's dockershim.
pub(crate) const SANDBOX_NAME: &str = "POD";
/// The id of the container's sandbox, as in upstream's dockershim.
pub(crate) const SANDBOX_ID: &str = "io.kubernetes.sandbox.id";
/// The restart count of the container or sandbox.
pub(crate) const ATTEMPT: &str = "io.clusterd.attempt";
/// How often all containers of the pod had been restarted together; absent if never.
pub(crate) const ROUND: &str = "io.clusterd.round";
/// A hash of the container's spec, used to detect changes.
pub(crate) const HASH: &str = "io.clusterd.hash";
/// The `imageID` to report in the container's status.
pub const IMAGE: &str = "io.clusterd.image";
/// The termination grace period in seconds, used if the pod object no longer exists.
pub(crate) const GRACE: &str = "io.clusterd.grace-seconds";
/// Present if the mounts that ask for it are recursively read-only.
pub(crate) const RECURSIVE_READ_ONLY: &str = "io.clusterd.recursive-read-only";
/// The group of a sandbox that shares a shim with other pods.
pub(crate) const SHIM_GROUP: &str = "io.clusterd.shim-group";
/// The workload of such a sandbox's pod, such as `Deployment/web`.
pub(crate) const WORKLOAD: &str = "io.clusterd.workload";
/// The uid of that pod's controller, or else the pod's own.
pub(crate) const CONTROLLER: &str = "io.clusterd.controller";
