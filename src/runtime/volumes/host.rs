//! Host filesystem operations for volumes: hostPath, emptyDir (including tmpfs) and subPath.
//!
//! A subPath is resolved within its volume, then mounted through its file descriptor.
//! A container that swaps a directory for a symlink therefore cannot reach host files.
//!
//! Directories are not removed with `remove_dir_all`, because user data may be mounted below them. Mounts
//! are removed first, and any that remain are not entered.

use std::ffi::{CString, OsStr};
use std::fs;
use std::io::{Error, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1 as core;
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::memory::{self, Contents};
use crate::object::quantity::Quantity;
use crate::stdx::ids;
use crate::stdx::os::confined::{self, Links, Mounts};
use crate::stdx::os::mounts;
use crate::stdx::tasks::blocking::run_in_place;

/// Maximum number of nested directories that are open at once during removal.
const OPEN_DIRS_MAX: usize = 64;

/// Why a hostPath, an emptyDir or a subPath cannot be set up, in upstream's wording where there is one.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum HostError {
    #[error("hostPath type check failed: {path} is not {wanted}: it is {found}")]
    WrongType { path: String, wanted: &'static str, found: &'static str },
    #[error("unknown storage medium {0:?}")]
    UnknownMedium(String),
    #[error("subPath {0:?} must be a relative path without '..'")]
    InvalidSubPath(String),
    #[error("failed to prepare subPath {0:?} : a symbolic link in it leads out of the volume")]
    SubPathOutside(String),
    #[error("failed to prepare subPath {path:?} : {cause}")]
    OpenSubPath { path: String, cause: Errno },
    #[error(transparent)]
    Io(#[from] Error),
}

/// Checks or creates a hostPath according to its `type`, and returns the path.
pub(super) fn set_up_host_path(source: &core::HostPathVolumeSource) -> Result<PathBuf, HostError> {
    let path = PathBuf::from(&source.path);
    let wanted = source.type_.as_deref().unwrap_or("");
    let wrong_type = |found| HostError::WrongType {
        path: source.path.clone(),
        wanted: describe_type(wanted),
        found,
    };

    match (wanted, fs::metadata(&path)) {
        ("DirectoryOrCreate", Err(_)) => {
            fs::create_dir_all(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        }
        ("FileOrCreate", Err(_)) => {
            fs::File::create_new(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?;
        }
        _ => {}
    }

    let Ok(found) = fs::metadata(&path) else {
        // A hostPath without a `type` is not checked, but Docker would reject a missing path.
        if wanted.is_empty() {
            fs::create_dir_all(&path)?;
            return Ok(path);
        }
        return Err(wrong_type("missing"));
    };

    let kind = found.file_type();
    let fits = match wanted {
        "Directory" | "DirectoryOrCreate" => kind.is_dir(),
        "File" | "FileOrCreate" => kind.is_file(),
        "Socket" => kind.is_socket(),
        "CharDevice" => kind.is_char_device(),
        "BlockDevice" => kind.is_block_device(),
        _ => true,
    };
    if fits { Ok(path) } else { Err(wrong_type(describe_found(kind))) }
}

fn describe_found(kind: fs::FileType) -> &'static str {
    match kind {
        _ if kind.is_dir() => "a directory",
        _ if kind.is_file() => "a file",
        _ if kind.is_socket() => "a socket file",
        _ if kind.is_char_device() => "a character device",
        _ if kind.is_block_device() => "a block device",
        _ => "a named pipe",
    }
}

fn describe_type(wanted: &str) -> &'static str {
    match wanted {
        "Directory" | "DirectoryOrCreate" => "a directory",
        "File" | "FileOrCreate" => "a file",
        "Socket" => "a socket file",
        "CharDevice" => "a character device",
        _ => "a block device",
    }
}

/// Creates an emptyDir on disk or in tmpfs, unless it already exists.
/// `pod_memory` is the most memory that the pod can use, in bytes.
pub(super) fn set_up_empty_dir(
    path: &Path,
    source: &core::EmptyDirVolumeSource,
    group: Option<i64>,
    pod_memory: Option<i64>,
) -> Result<(), HostError> {
    match source.medium.as_deref().unwrap_or("") {
        "" if path.is_dir() => Ok(()),
        "" => {
            fs::create_dir_all(path)?;
            set_access(path, 0o777, group)
        }
        "Memory" => {
            let own = source.size_limit.as_ref().and_then(|text| Quantity::parse(&text.0).ok());
            let limits = own.map(|limit| limit.units()).into_iter().chain(pod_memory);
            let bytes_max = limits.filter(|bytes| *bytes > 0).min();
            set_up_in_memory(path, Contents::Scratch { bytes_max }, group)
        }
        other => Err(HostError::UnknownMedium(other.to_owned())),
    }
}

fn set_up_in_memory(path: &Path, contents: Contents, group: Option<i64>) -> Result<(), HostError> {
    // After a reboot or a failed mount, the directory exists without its file system.
    if is_mount_point(path)? {
        return Ok(());
    }

    fs::create_dir_all(path)?;
    memory::mount(path, contents).map_err(Error::from)?;

    // As upstream, a tmpfs keeps the sticky bit that it is mounted with.
    set_access(path, 0o1777, group)
}

fn set_access(path: &Path, mut mode: u32, group: Option<i64>) -> Result<(), HostError> {
    if let Some(group) = group.and_then(|group| u32::try_from(group).ok()) {
        chown(path, None, Some(group))?;
        mode |= 0o2000;
    }
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(mode))?)
}

/// Mounts memory for secret data on an empty directory. A non-empty directory is left alone: either it
/// is already mounted, or an earlier release wrote the files to disk and running containers would not see
/// a new mount.
pub(super) fn keep_in_memory(path: &Path, group: Option<i64>) -> Result<(), HostError> {
    let has_files = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    // Mounting requires root. The kubelet runs as root, but other users of this library may not.
    if has_files || !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    set_up_in_memory(path, Contents::Secrets, group)
}

/// Bind-mounts a volume's subPath on `target`. As upstream, missing directories are created.
pub(in crate::runtime) fn mount_sub_path(
    volume: &Path,
    sub: &str,
    target: &Path,
) -> Result<(), HostError> {
    // Resolving a subPath blocks while a network volume's server is down, so let tokio move other tasks
    // to another thread.
    run_in_place(|| bind_sub_path(volume, sub, target))
}

fn bind_sub_path(volume: &Path, sub: &str, target: &Path) -> Result<(), HostError> {
    let relative = Path::new(sub);
    let plain = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if relative.is_absolute() || !relative.components().all(plain) {
        return Err(HostError::InvalidSubPath(sub.to_owned()));
    }

    let found = open_beneath(volume, relative).map_err(|cause| match cause {
        Errno::XDEV => HostError::SubPathOutside(sub.to_owned()),
        _ => HostError::OpenSubPath { path: sub.to_owned(), cause },
    })?;
    let metadata = rustix::fs::fstat(found.as_fd()).map_err(Error::from)?;
    let is_dir = metadata.st_mode & 0o170_000 == 0o040_000;

    unmount(target)?;
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    if is_dir {
        fs::create_dir_all(target)?;
    } else {
        fs::File::create(target)?;
    }

    let source = format!("/proc/self/fd/{}", found.as_raw_fd());
    Ok(rustix::mount::mount_bind(source, target).map_err(Error::from)?)
}

/// Opens a path that must resolve within `volume`. Missing directories get the volume's mode.
fn open_beneath(volume: &Path, relative: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    // Pods share the files of an image volume, so nothing is created in it.
    let may_create = !volume.parent().is_some_and(|parent| parent.ends_with(super::IMAGE_VOLUMES));

    let root = rustix::fs::open(volume, flags | OFlags::DIRECTORY, Mode::empty())?;
    let mode = Mode::from_raw_mode(rustix::fs::fstat(&root)?.st_mode & 0o7777);
    let open =
        |path: &Path| confined::open(root.as_fd(), path, flags, Links::Beneath, Mounts::Enter);

    let mut done = PathBuf::from(".");
    let mut at = open(&done)?;
    for part in relative.components() {
        let Component::Normal(name) = part else { continue };
        done.push(name);
        at = match open(&done) {
            Err(Errno::NOENT) if may_create => create_dir_at(&at, name, mode)?,
            Err(Errno::XDEV) => {
                done = without_links(volume, &done).ok_or(Errno::XDEV)?;
                open(&done)?
            }
            other => other?,
        };
    }
    Ok(at)
}

/// Follows links as the host does, and returns where in the volume they end. As upstream, that allows an
/// absolute link such as `/var/run` in a hostPath of `/`. The links may change, so the result is untrusted.
fn without_links(volume: &Path, relative: &Path) -> Option<PathBuf> {
    let volume = volume.canonicalize().ok()?;
    let target = volume.join(relative).canonicalize().ok()?;
    Some(Path::new(".").join(target.strip_prefix(volume).ok()?))
}

/// Creates a directory with exactly this mode, regardless of the umask.
fn create_dir_at(at: &OwnedFd, name: &OsStr, mode: Mode) -> rustix::io::Result<OwnedFd> {
    match rustix::fs::mkdirat(at, name, Mode::RWXU) {
        // A pod's containers start concurrently, so another container's setup may have created the
        // directory.
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error),
    }
    // Set the mode through a file descriptor: with a path, a container could swap the directory for a
    // symlink and have the mode of a host file changed.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let created = rustix::fs::openat(at, name, flags, Mode::empty())?;
    rustix::fs::fchmod(&created, mode)?;
    Ok(created)
}

fn unmount(path: &Path) -> std::io::Result<()> {
    match rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the mount points in this process's mount namespace.
pub(crate) fn mount_points() -> std::io::Result<Vec<PathBuf>> {
    Ok(mounts::own()?.into_iter().map(|mount| mount.point).collect())
}

/// Canonicalizes a path for comparison with `mountinfo`; returns `None` if it does not exist.
pub(super) fn canonicalize_if_exists(dir: &Path) -> std::io::Result<Option<PathBuf>> {
    match dir.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Whether `dir` is a mount point.
pub fn is_mount_point(dir: &Path) -> std::io::Result<bool> {
    let Some(dir) = canonicalize_if_exists(dir)? else { return Ok(false) };
    Ok(mount_points()?.contains(&dir))
}

/// Returns the mount points strictly below `dir`, innermost last.
pub fn mounts_below(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let Some(dir) = canonicalize_if_exists(dir)? else { return Ok(Vec::new()) };
    let mut points = mount_points()?;
    points.retain(|point| point.starts_with(&dir) && *point != dir);
    points.sort();
    Ok(points)
}

/// Unmounts everything below `dir` and removes it recursively, never touching mounted data. If `dir`
/// itself is a mount point, it is only emptied.
pub fn remove(dir: &Path) -> std::io::Result<()> {
    let Some(dir) = canonicalize_if_exists(dir)? else { return Ok(()) };

    mounts_below(&dir)?.iter().rev().try_for_each(|point| unmount(point))?;
    if let Some(left) = mounts_below(&dir)?.last() {
        return Err(Error::other(format!(
            "{left} is still mounted, so {} was left as it is: `umount {left}` and try again",
            dir.display(),
            left = left.display()
        )));
    }

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let emptied = rustix::fs::open(&dir, flags, Mode::empty()).and_then(remove_contents);
    match emptied {
        Ok(()) if is_mount_point(&dir)? => return Ok(()),
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => {
            let error = Error::from(error);
            return Err(Error::other(format!("cannot empty {}: {error}", dir.display())));
        }
    }

    match fs::remove_dir(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Removes a directory's contents without following symlinks or entering mounts, even ones created
/// concurrently. Pods can nest directories arbitrarily, so deep subtrees are moved to the top and removed
/// in a later pass.
fn remove_contents(dir: OwnedFd) -> rustix::io::Result<()> {
    while remove_contents_pass(&dir)? {}
    Ok(())
}

/// Removes directory entries down to the depth limit; returns whether deeper subtrees were moved to the
/// top directory for another pass.
fn remove_contents_pass(top: &OwnedFd) -> rustix::io::Result<bool> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut ancestors = Vec::<(Dir, CString)>::new();
    let mut at = Dir::read_from(top)?;
    let mut moved = false;

    loop {
        let Some(entry) = at.read() else {
            let Some((outer, name)) = ancestors.pop() else { return Ok(moved) };
            at = outer;
            match rustix::fs::unlinkat(at.fd()?, &name, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT) => continue,
                Err(error) => return Err(error),
            }
        };

        let name = entry?.file_name().to_owned();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }

        match rustix::fs::unlinkat(at.fd()?, &name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) if ancestors.len() >= OPEN_DIRS_MAX => {
                rustix::fs::renameat(at.fd()?, &name, top, ids::uid())?;
                moved = true;
            }
            Err(Errno::ISDIR) => {
                let path = Path::new(OsStr::from_bytes(name.to_bytes()));
                let inner = confined::open(at.fd()?, path, flags, Links::Refuse, Mounts::Refuse)?;
                ancestors.push((std::mem::replace(&mut at, Dir::new(inner)?), name));
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::testing::skip;

    #[test]
    fn a_subpath_cannot_escape_its_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("inner")).unwrap();
        std::os::unix::fs::symlink("/etc", volume.join("out")).unwrap();
        std::os::unix::fs::symlink("inner", volume.join("in")).unwrap();
        assert!(open_beneath(&volume, Path::new("out")).is_err());
        assert!(open_beneath(&volume, Path::new("out/passwd")).is_err());
        assert!(open_beneath(&volume, Path::new("in")).is_ok());
        assert!(open_beneath(&volume, Path::new("made/on/the/way")).is_ok());
        assert!(volume.join("made/on/the/way").is_dir());
        let target = dir.path().join("t");
        assert!(mount_sub_path(&volume, "../x", &target).is_err());
        assert!(mount_sub_path(&volume, "/etc", &target).is_err());
    }

    #[test]
    fn a_subpath_follows_an_absolute_link_only_within_its_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        for (link, target) in [("in", "volume/run"), ("top", "volume"), ("out", "volume-2")] {
            fs::create_dir_all(dir.path().join(target)).unwrap();
            std::os::unix::fs::symlink(dir.path().join(target), volume.join(link)).unwrap();
        }

        open_beneath(&volume, Path::new("top/in/made")).unwrap();
        assert!(volume.join("run/made").is_dir());

        let error = mount_sub_path(&volume, "out/made", &dir.path().join("target")).unwrap_err();
        assert!(error.to_string().ends_with("leads out of the volume"), "{error}");
        assert!(!dir.path().join("volume-2/made").exists());
    }

    #[test]
    fn a_memory_empty_dir_has_the_lower_of_its_own_limit_and_the_pods() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        if skip::require("mounts", rustix::mount::mount_bind(path, path)).is_none() {
            return;
        }
        unmount(path).unwrap();

        for (own, mebibytes) in [(None, 2), (Some("0"), 2), (Some("1Mi"), 1), (Some("3Mi"), 2)] {
            let source = serde_json::json!({"medium": "Memory", "sizeLimit": own});
            let source = serde_json::from_value(source).unwrap();
            set_up_empty_dir(path, &source, None, Some(2 << 20)).unwrap();

            let found = rustix::fs::statvfs(path).unwrap();
            unmount(path).unwrap();
            assert_eq!(found.f_blocks * found.f_frsize, mebibytes << 20, "{own:?}");
        }
    }

    #[test]
    fn a_created_subpath_directory_gets_the_mode_of_its_volume() {
        let volume = tempfile::tempdir().unwrap();
        fs::create_dir(volume.path().join("theirs")).unwrap();
        let set = |name: &str, mode: u32| {
            let permissions = fs::Permissions::from_mode(mode);
            fs::set_permissions(volume.path().join(name), permissions).unwrap();
        };
        set("theirs", 0o700);
        set("", 0o777);
        open_beneath(volume.path(), Path::new("theirs/made/too")).unwrap();
        let modes = ["theirs", "theirs/made", "theirs/made/too"].map(|name| {
            let found = fs::metadata(volume.path().join(name)).unwrap();
            found.permissions().mode() & 0o7777
        });
        assert_eq!(modes, [0o700, 0o777, 0o777]);
    }

    #[test]
    fn a_memory_empty_dir_without_its_tmpfs_is_mounted_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        fs::create_dir(&path).unwrap();
        let medium = Some("Memory".to_owned());
        let source = core::EmptyDirVolumeSource { medium, ..core::EmptyDirVolumeSource::default() };

        if skip::require("mounts", rustix::mount::mount_bind(&path, &path)).is_none() {
            assert!(
                set_up_empty_dir(&path, &source, None, None).is_err(),
                "it succeeded without a tmpfs"
            );
            return;
        }
        rustix::mount::unmount(&path, rustix::mount::UnmountFlags::DETACH).unwrap();

        set_up_empty_dir(&path, &source, None, None).unwrap();
        assert!(is_mount_point(&path).unwrap());
        fs::write(path.join("file"), "").unwrap();
        set_up_empty_dir(&path, &source, None, None).unwrap();
        let preserved = path.join("file").exists();
        unmount(&path).unwrap();
        assert!(preserved && !path.join("file").exists());
    }

    #[test]
    fn a_host_path_is_checked_against_its_type() {
        let dir = tempfile::tempdir().unwrap();
        let source = |name: &str, kind: &str| core::HostPathVolumeSource {
            path: dir.path().join(name).display().to_string(),
            type_: Some(kind.to_owned()),
        };
        assert!(set_up_host_path(&source("d", "Directory")).is_err());
        assert!(set_up_host_path(&source("d", "DirectoryOrCreate")).unwrap().is_dir());
        assert!(set_up_host_path(&source("f", "FileOrCreate")).unwrap().is_file());
        let error = set_up_host_path(&source("f", "Directory")).unwrap_err();
        assert!(error.to_string().ends_with("is not a directory: it is a file"), "{error}");
    }

    #[test]
    fn mount_points_are_found_through_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/", &link).unwrap();
        let proc = PathBuf::from("/proc");
        assert!(mounts_below(&link).unwrap().contains(&proc));
        assert!(is_mount_point(&link.join("proc")).unwrap());
        assert!(!mounts_below(&proc).unwrap().contains(&proc), "it is not below itself");
        assert!(!is_mount_point(dir.path()).unwrap());
        assert!(mounts_below(&dir.path().join("missing")).unwrap().is_empty());
    }

    #[test]
    fn remove_deletes_symlinks_but_not_their_targets() {
        let dir = tempfile::tempdir().unwrap();
        let (pod, user_data) = (dir.path().join("pod"), dir.path().join("theirs"));
        fs::create_dir_all(pod.join("a/b/c")).unwrap();
        fs::create_dir(&user_data).unwrap();
        for file in [pod.join("a/file"), pod.join("a/b/c/file"), user_data.join("letter")] {
            fs::write(file, "").unwrap();
        }
        std::os::unix::fs::symlink(&user_data, pod.join("a/link")).unwrap();
        remove(&pod).unwrap();
        assert!(!pod.exists() && user_data.join("letter").exists());
        remove(&pod).unwrap();
    }

    #[test]
    fn remove_handles_nesting_deeper_than_the_open_file_limit() {
        let dir = tempfile::tempdir().unwrap();
        let pod = dir.path().join("pod");
        fs::create_dir(&pod).unwrap();
        let flags = OFlags::PATH | OFlags::DIRECTORY;
        let mut at = rustix::fs::open(&pod, flags, Mode::empty()).unwrap();
        for _ in 0..5_000 {
            rustix::fs::mkdirat(&at, "d", Mode::RWXU).unwrap();
            at = rustix::fs::openat(&at, "d", flags, Mode::empty()).unwrap();
        }
        remove(&pod).unwrap();
        assert!(!pod.exists());
    }

    #[test]
    fn remove_preserves_mounted_data_even_through_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let (data, user_data) = (dir.path().join("data"), dir.path().join("theirs"));
        let inner = data.join("pod/sub path");
        fs::create_dir_all(&inner).unwrap();
        fs::create_dir(&user_data).unwrap();
        fs::write(user_data.join("letter"), "").unwrap();
        if skip::require("mounts", rustix::mount::mount_bind(&user_data, &inner)).is_none() {
            return;
        }

        // Simulate a mount that is created after `mountinfo` was read.
        let opened = rustix::fs::open(data.join("pod"), OFlags::DIRECTORY, Mode::empty()).unwrap();
        assert_eq!(remove_contents(opened), Err(Errno::XDEV));
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&data, &link).unwrap();
        remove(&link.join("pod")).unwrap();
        assert!(!data.join("pod").exists() && user_data.join("letter").exists());
    }
}
