//! Volumes that need the kernel: host paths, empty directories (tmpfs among them), subpaths.
//!
//! A subpath is resolved by the kernel below its volume (`openat2`, beneath) and then held by its
//! descriptor while it is mounted, so a container that swaps a folder for a link in between gets
//! nothing from the host.
//!
//! Why folders are removed here and not by the standard library: below them lie mounts of what is the
//! user's. They are unmounted first, and the kernel refuses the way into any that is left.

use std::ffi::{CString, OsStr, OsString};
use std::fs;
use std::io::{Error, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1 as core;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use crate::object::quantity::Quantity;
use crate::stdx::ids;

/// Folders that are open at once while one is emptied, each inside the one before.
const FOLDERS_OPEN_MAX: usize = 64;

/// The path on the host, checked or made as its type says.
pub fn host_path(source: &core::HostPathVolumeSource) -> Result<PathBuf, String> {
    let path = PathBuf::from(&source.path);
    let wanted = source.type_.as_deref().unwrap_or("");
    let found = fs::metadata(&path);
    let make = |done: std::io::Result<()>| done.map_err(|error| error.to_string());
    match (wanted, &found) {
        ("DirectoryOrCreate", Err(_)) => {
            make(fs::create_dir_all(&path))?;
            make(fs::set_permissions(&path, fs::Permissions::from_mode(0o755)))?;
        }
        ("FileOrCreate", Err(_)) => {
            make(fs::File::create_new(&path).map(drop))?;
            make(fs::set_permissions(&path, fs::Permissions::from_mode(0o644)))?;
        }
        _ => {}
    }
    let Ok(found) = fs::metadata(&path) else {
        // With no type nothing is checked; the engine would refuse a missing path.
        if wanted.is_empty() {
            make(fs::create_dir_all(&path))?;
            return Ok(path);
        }
        return Err(format!("hostPath type check failed: {} is not {}", source.path, a(wanted)));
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
    match fits {
        true => Ok(path),
        false => Err(format!("hostPath type check failed: {} is not {}", source.path, a(wanted))),
    }
}

fn a(wanted: &str) -> &'static str {
    match wanted {
        "Directory" | "DirectoryOrCreate" => "a directory",
        "File" | "FileOrCreate" => "a file",
        "Socket" => "a socket file",
        "CharDevice" => "a character device",
        _ => "a block device",
    }
}

/// An empty directory on disk or in memory, kept if it is there.
pub fn empty_dir(
    path: &Path,
    source: &core::EmptyDirVolumeSource,
    group: Option<i64>,
) -> Result<(), String> {
    let text = |error: std::io::Error| error.to_string();
    // Memory goes with a reboot, and the folder stays; a mount that failed leaves one, too.
    let in_memory = source.medium.as_deref() == Some("Memory");
    if path.is_dir() && (!in_memory || is_mount_point(path).map_err(text)?) {
        return Ok(());
    }
    fs::create_dir_all(path).map_err(text)?;
    match source.medium.as_deref().unwrap_or("") {
        "" => {}
        "Memory" => {
            let limit = source.size_limit.as_ref().and_then(|text| Quantity::parse(&text.0).ok());
            let size = limit.map(|limit| limit.units()).filter(|size| *size > 0);
            let options = size.map(|size| format!("size={size}")).unwrap_or_default();
            let options = CString::new(options).map_err(|error| error.to_string())?;
            let flags = MountFlags::empty();
            rustix::mount::mount("tmpfs", path, "tmpfs", flags, Some(options.as_c_str()))
                .map_err(|error| error.to_string())?;
        }
        other => return Err(format!("unknown storage medium {other:?}")),
    }
    let mut mode = 0o777;
    if let Some(group) = group.and_then(|group| u32::try_from(group).ok()) {
        chown(path, None, Some(group)).map_err(text)?;
        mode |= 0o2000;
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(text)
}

/// Mounts a tmpfs for secret data, unless the directory has files: then it is a tmpfs already, or an
/// earlier release wrote it to disk and running containers would not see a new mount.
pub(super) fn keep_in_memory(path: &Path, group: Option<i64>) -> Result<(), String> {
    let has_files = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    // A node runs as root; other callers of the library cannot mount.
    if has_files || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let source = core::EmptyDirVolumeSource { medium: Some("Memory".to_owned()), size_limit: None };
    empty_dir(path, &source, group).map_err(|error| format!("cannot mount a tmpfs: {error}"))
}

/// Mounts what is at `sub` below `volume` on `target` and returns `target`. A missing folder is
/// made, as upstream does.
pub fn sub_path(volume: &Path, sub: &str, target: &Path) -> Result<(), String> {
    // A network volume blocks while its server is down; other tasks move to another thread.
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(|| bind_sub_path(volume, sub, target)),
        _ => bind_sub_path(volume, sub, target),
    }
}

fn bind_sub_path(volume: &Path, sub: &str, target: &Path) -> Result<(), String> {
    let relative = Path::new(sub);
    let plain = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if relative.is_absolute() || !relative.components().all(plain) {
        return Err(format!("subPath {sub:?} must be a relative path without '..'"));
    }
    let found = open_beneath(volume, relative)
        .map_err(|error| format!("failed to prepare subPath {sub:?} : {error}"))?;
    let text = |error: std::io::Error| error.to_string();
    let metadata = rustix::fs::fstat(found.as_fd()).map_err(|error| error.to_string())?;
    let is_dir = metadata.st_mode & 0o170_000 == 0o040_000;
    unmount(target).map_err(text)?;
    if let Some(above) = target.parent() {
        fs::create_dir_all(above).map_err(text)?;
    }
    match is_dir {
        true => fs::create_dir_all(target).map_err(text)?,
        false => fs::File::create(target).map(drop).map_err(text)?,
    }
    let source = format!("/proc/self/fd/{}", found.as_raw_fd());
    rustix::mount::mount_bind(source, target).map_err(|error| error.to_string())
}

/// Opens a path without ever leaving `root`; folders that are missing are made on the way, as open to
/// the pod's users as `root` is.
fn open_beneath(root: &Path, relative: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let root = rustix::fs::open(root, flags | OFlags::DIRECTORY, Mode::empty())?;
    let mode = Mode::from_raw_mode(rustix::fs::fstat(&root)?.st_mode & 0o7777);
    let mut done = PathBuf::new();
    let mut at = rustix::fs::openat2(&root, ".", flags, Mode::empty(), resolve)?;
    for part in relative.components() {
        let Component::Normal(name) = part else { continue };
        done.push(name);
        at = match rustix::fs::openat2(&root, &done, flags, Mode::empty(), resolve) {
            Err(Errno::NOENT) => make_folder(&at, name, mode)?,
            other => other?,
        };
    }
    Ok(at)
}

/// Makes a folder with exactly this mode, whatever the umask is.
fn make_folder(at: &OwnedFd, name: &OsStr, mode: Mode) -> rustix::io::Result<OwnedFd> {
    match rustix::fs::mkdirat(at, name, Mode::RWXU) {
        // Containers of a pod start together, and another one may want the same folder.
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error),
    }
    // By its descriptor: a container could put a link in its place, and have the mode of what is the
    // host's changed.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let made = rustix::fs::openat2(at, name, flags, Mode::empty(), ResolveFlags::BENEATH)?;
    rustix::fs::fchmod(&made, mode)?;
    Ok(made)
}

fn unmount(path: &Path) -> std::io::Result<()> {
    match rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Where something is mounted, as this process sees it.
pub(crate) fn mount_points() -> std::io::Result<Vec<PathBuf>> {
    let table = fs::read("/proc/self/mountinfo")?;
    let lines = table.split(|byte| *byte == b'\n');
    let points = lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4));
    Ok(points.map(unescaped).collect())
}

/// A path of that table, which has blanks and the like as a backslash and three octal digits.
fn unescaped(text: &[u8]) -> PathBuf {
    let (mut path, mut rest) = (Vec::with_capacity(text.len()), text);
    while let [first, after @ ..] = rest {
        let digits = after.get(..3).filter(|_| *first == b'\\');
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        path.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &after[3..] } else { after };
    }
    PathBuf::from(OsString::from_vec(path))
}

/// A folder by the name that the kernel's table has for it, without links; `None`: it is not there.
pub(super) fn resolved(dir: &Path) -> std::io::Result<Option<PathBuf>> {
    match dir.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Whether something is mounted on a folder itself.
pub fn is_mount_point(dir: &Path) -> std::io::Result<bool> {
    let Some(dir) = resolved(dir)? else { return Ok(false) };
    Ok(mount_points()?.contains(&dir))
}

/// What is mounted below a folder, innermost last; not what is mounted on itself.
pub fn mounts_below(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let Some(dir) = resolved(dir)? else { return Ok(Vec::new()) };
    let mut points = mount_points()?;
    points.retain(|point| point.starts_with(&dir) && *point != dir);
    points.sort();
    Ok(points)
}

/// Removes a folder with all that is in it, after unmounting what is below: nothing of what is mounted
/// there is touched. A folder on which something is mounted is only emptied.
pub fn remove(dir: &Path) -> std::io::Result<()> {
    let Some(dir) = resolved(dir)? else { return Ok(()) };
    mounts_below(&dir)?.iter().rev().try_for_each(|point| unmount(point))?;
    if let Some(left) = mounts_below(&dir)?.last() {
        return Err(Error::other(format!(
            "{left} is still mounted, so {} was left as it is: `umount {left}` and try again",
            dir.display(),
            left = left.display()
        )));
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let emptied = rustix::fs::open(&dir, flags, Mode::empty()).and_then(empty);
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

/// Removes what is in a folder. Links are not followed, and the kernel refuses the way into a mount,
/// also one that was made a moment ago. Pods nest folders as deep as they like: what lies deep is moved
/// up, and removed in another pass.
fn empty(dir: OwnedFd) -> rustix::io::Result<()> {
    while empty_once(&dir)? {}
    Ok(())
}

/// Removes what is not too deep; whether something was moved up.
fn empty_once(top: &OwnedFd) -> rustix::io::Result<bool> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV;
    let (mut above, mut at) = (Vec::<(Dir, CString)>::new(), Dir::read_from(top)?);
    let mut moved = false;
    loop {
        let Some(entry) = at.read() else {
            let Some((outer, name)) = above.pop() else { return Ok(moved) };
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
            Err(Errno::ISDIR) if above.len() >= FOLDERS_OPEN_MAX => {
                rustix::fs::renameat(at.fd()?, &name, top, ids::uid())?;
                moved = true;
            }
            Err(Errno::ISDIR) => {
                let inner = rustix::fs::openat2(at.fd()?, &name, flags, Mode::empty(), resolve)?;
                above.push((std::mem::replace(&mut at, Dir::new(inner)?), name));
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subpath_never_leaves_its_volume() {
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
        assert!(sub_path(&volume, "../x", &target).is_err());
        assert!(sub_path(&volume, "/etc", &target).is_err());
    }

    #[test]
    fn a_folder_made_for_a_subpath_is_as_open_as_its_volume() {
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
    fn a_folder_that_has_lost_its_memory_is_not_taken_for_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        fs::create_dir(&path).unwrap();
        let medium = Some("Memory".to_owned());
        let source = core::EmptyDirVolumeSource { medium, ..core::EmptyDirVolumeSource::default() };
        // Only root may mount, and not everywhere; it must not go well without.
        if empty_dir(&path, &source, None).is_err() {
            return;
        }
        assert!(is_mount_point(&path).unwrap());
        fs::write(path.join("file"), "").unwrap();
        empty_dir(&path, &source, None).unwrap();
        let kept = path.join("file").exists();
        unmount(&path).unwrap();
        assert!(kept && !path.join("file").exists());
    }

    #[test]
    fn a_host_path_is_what_its_type_says() {
        let dir = tempfile::tempdir().unwrap();
        let source = |name: &str, kind: &str| core::HostPathVolumeSource {
            path: dir.path().join(name).display().to_string(),
            type_: Some(kind.to_owned()),
        };
        assert!(host_path(&source("d", "Directory")).is_err());
        assert!(host_path(&source("d", "DirectoryOrCreate")).unwrap().is_dir());
        assert!(host_path(&source("f", "FileOrCreate")).unwrap().is_file());
        let error = host_path(&source("f", "Directory")).unwrap_err();
        assert!(error.ends_with("is not a directory"), "{error}");
    }

    #[test]
    fn mounts_are_found_through_links_and_by_their_real_names() {
        assert_eq!(unescaped(br"/a\040b\134c\011"), Path::new("/a b\\c\t"));
        assert_eq!(unescaped(br"/a\9b\04"), Path::new(r"/a\9b\04"));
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
    fn a_folder_goes_with_its_links_but_not_with_what_they_lead_to() {
        let dir = tempfile::tempdir().unwrap();
        let (pod, theirs) = (dir.path().join("pod"), dir.path().join("theirs"));
        fs::create_dir_all(pod.join("a/b/c")).unwrap();
        fs::create_dir(&theirs).unwrap();
        for file in [pod.join("a/file"), pod.join("a/b/c/file"), theirs.join("letter")] {
            fs::write(file, "").unwrap();
        }
        std::os::unix::fs::symlink(&theirs, pod.join("a/link")).unwrap();
        remove(&pod).unwrap();
        assert!(!pod.exists() && theirs.join("letter").exists());
        remove(&pod).unwrap();
    }

    #[test]
    fn folders_may_nest_deeper_than_files_may_be_open() {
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
    fn what_is_mounted_below_a_folder_outlives_it_also_behind_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (data, theirs) = (dir.path().join("data"), dir.path().join("theirs"));
        let inner = data.join("pod/sub path");
        fs::create_dir_all(&inner).unwrap();
        fs::create_dir(&theirs).unwrap();
        fs::write(theirs.join("letter"), "").unwrap();
        // Only root may mount, and not everywhere.
        if rustix::mount::mount_bind(&theirs, &inner).is_err() {
            return;
        }
        // As if it had come after the look at the table.
        let opened = rustix::fs::open(data.join("pod"), OFlags::DIRECTORY, Mode::empty()).unwrap();
        assert_eq!(empty(opened), Err(Errno::XDEV));
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&data, &link).unwrap();
        remove(&link.join("pod")).unwrap();
        assert!(!data.join("pod").exists() && theirs.join("letter").exists());
    }
}
