//! Tells the paths of a host's system from those that hold an application's data.

use std::path::Path;

/// Paths that every node has, and that hold no data of an application.
const SYSTEM_PATHS: [&str; 9] = [
    "/dev",
    "/proc",
    "/sys",
    "/etc/localtime",
    "/etc/timezone",
    "/run/dbus",
    "/var/run/dbus",
    "/run/docker.sock",
    "/var/run/docker.sock",
];
/// The same, if they are only read.
const READ_ONLY_SYSTEM_PATHS: [&str; 9] = [
    "/etc/group",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/ssl/certs",
    "/lib/modules",
    "/usr/share/ca-certificates",
    "/usr/share/zoneinfo",
    "/var/lib/docker",
];
/// The same, but the directories below them may be an application's.
const READ_ONLY_SYSTEM_DIRECTORIES: [&str; 4] = ["/", "/etc/ssl", "/var/log", "/var/run"];

/// These differ between nodes, but a restore must not replace them, or anything below them.
const SYSTEM_TREES: [&str; 12] = [
    "/bin",
    "/boot",
    "/lib",
    "/lib64",
    "/run",
    "/sbin",
    "/usr/bin",
    "/usr/lib",
    "/usr/sbin",
    "/var/lib/containerd",
    "/var/log/journal",
    "/var/run",
];
/// The same, but the paths below them may be an application's.
const SYSTEM_DIRECTORIES: [&str; 13] = [
    "/etc",
    "/etc/fstab",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/resolv.conf",
    "/etc/shadow",
    "/tmp",
    "/usr",
    "/usr/local",
    "/usr/share",
    "/var",
    "/var/lib",
    "/var/tmp",
];

/// Whether every node has the path, so that it ties no service to a node.
pub(crate) fn is_system_path(path: &Path, is_read_only: bool) -> bool {
    let is_read = READ_ONLY_SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
        || READ_ONLY_SYSTEM_DIRECTORIES.iter().any(|system| path == Path::new(system));
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system)) || (is_read_only && is_read)
}

/// Whether a bind mount of this path is backed up.
pub(crate) fn may_hold_data(path: &Path) -> bool {
    !is_system_path(path, true)
        && !SYSTEM_TREES.iter().any(|system| path.starts_with(system))
        && !SYSTEM_DIRECTORIES.iter().any(|system| path == Path::new(system))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_applications_paths_are_backed_up() {
        for path in
            ["/srv/shop/db", "/etc/letsencrypt", "/var/log/shop", "/tmp/a", "/usr/local/shop"]
        {
            assert!(may_hold_data(Path::new(path)), "{path}");
        }
        for path in ["/", "/etc/", "/etc/localtime", "/run/user/0", "/var/log", "/var/lib/docker/x"]
        {
            assert!(!may_hold_data(Path::new(path)), "{path}");
        }
    }
}
