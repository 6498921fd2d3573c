//! Annotations that give Services and pods behaviour of Docker for which Kubernetes has no field.
//! `ctl stack` writes them, and the nodes act on them.

/// On a Service: more names in its namespace, separated by commas. They may contain underscores and dots.
pub(crate) const DNS_ALIASES: &str = "clusterd.io/dns-aliases";
/// The number of [`DNS_ALIASES`] that one Service can have.
pub(crate) const DNS_ALIASES_MAX: usize = 64;
/// On a Service, "true": its cluster IP forwards every port, unchanged, to the ready endpoints.
pub(crate) const ALL_PORTS: &str = "clusterd.io/all-ports";
/// On a pod: the volumes, separated by commas, that get the image's files at their mount path while they are
/// empty.
pub(crate) const COPY_FROM_IMAGE: &str = "clusterd.io/copy-from-image";
/// On a pod, followed by a container's name: `USER[:GROUP]`, which replaces the user of its image.
pub(crate) const USER_PREFIX: &str = "user.clusterd.io/";
