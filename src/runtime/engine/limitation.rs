//! The known faults of Docker installations, each with its remedy.

/// A property of a Docker installation that the node cannot make up for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Limitation {
    #[error(
        "Docker is installed as a snap, which cannot mount the node's directories into containers: \
         remove the snap, and install Docker Engine from a distribution's or Docker's package"
    )]
    Snap,
    #[error(
        "Docker's userns-remap is not supported: pods run in the host's user namespace, where their \
         images' files have the remapped owners, so setuid programs and writes by other users than \
         root fail; remove \"userns-remap\" from /etc/docker/daemon.json"
    )]
    RemappedUsers,
    #[error(
        "this Docker release ignores file capabilities in containers that run as a user other than \
         root with allowPrivilegeEscalation: false; they work from Docker 23.0.7 and 24.0.6"
    )]
    IgnoresFileCapabilities,
    #[error(
        "with the containerd image store, this Docker release can omit the configuration of an \
         image that shares a layer with a pushed, loaded or differently compressed image, and pods \
         cannot use that image: upgrade Docker to 29.1.2 or later"
    )]
    OmitsImageConfiguration,
}
