//! Reads the kernel's tables of mounts, and makes bind mounts.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags};

/// A line of `mountinfo`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The file system, as `MAJOR:MINOR`.
    pub device: Vec<u8>,
    /// The part of the file system that is mounted.
    pub root: PathBuf,
    pub point: PathBuf,
}

/// Returns the mounts of this process, the oldest first.
pub(crate) fn own() -> io::Result<Vec<Mount>> {
    of_process(Path::new("/proc/self"))
}

/// Like [`own`], for a directory in `/proc`.
pub(crate) fn of_process(process: &Path) -> io::Result<Vec<Mount>> {
    let table = std::fs::read(process.join("mountinfo"))?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse_line).collect())
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ').skip(2);
    Some(Mount {
        device: fields.next()?.to_vec(),
        root: unescape(fields.next()?),
        point: unescape(fields.next()?),
    })
}

/// Decodes the octal escapes, such as `\040` for a space.
fn unescape(text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let digits = after.get(..3).filter(|_| *first == b'\\');
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());

        path.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &after[3..] } else { after };
    }

    PathBuf::from(OsString::from_vec(path))
}

/// Unmounts all that is mounted on `point`, even if it is in use.
pub(crate) fn detach_all(point: &Path) -> io::Result<()> {
    loop {
        match rustix::mount::unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Mounts the directory `source` on `target`, in place of what is mounted there. No mount or unmount below
/// one of them reaches the other.
pub(crate) fn bind_isolated(source: &Path, target: &Path) -> io::Result<()> {
    // A bind mount is a peer of its source, and so are the copies that propagate from it at once. Making it
    // private would leave those as they are, so `target` is bound from a mount that is private already.
    let mut name = OsString::from(".");
    name.push(target.file_name().unwrap_or_default());
    let private = target.with_file_name(name);

    for point in [private.as_path(), target] {
        detach_all(point)?;
        std::fs::create_dir_all(point)?;
    }

    let bound = rustix::mount::mount_bind(source, &private)
        .and_then(|()| rustix::mount::mount_change(&private, MountPropagationFlags::PRIVATE))
        .and_then(|()| rustix::mount::mount_bind(&private, target));
    if bound.is_err() {
        // An empty directory would pass for the source.
        std::fs::remove_dir(target).ok();
    }

    detach_all(&private)?;
    std::fs::remove_dir(&private)?;
    Ok(bound?)
}

/// Returns the IDs of the processes in containers of any runtime that have a canonical path, or a part of
/// it, mounted.
pub(crate) fn containers_using(path: &Path) -> io::Result<Vec<String>> {
    let own = own()?;
    let containing =
        own.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.point).ok()?)));
    let (containing, below) = containing
        .max_by_key(|(mount, _)| mount.point.as_os_str().len())
        .ok_or_else(|| io::Error::other(format!("{} is on no file system", path.display())))?;
    let in_file_system = containing.root.join(below);

    let mut users = Vec::new();
    for process in std::fs::read_dir("/proc")? {
        // Not every entry is a process, and a process can end meanwhile.
        let process = process?;
        let Ok(mounts) = of_process(&process.path()) else { continue };

        let is_used = mounts.iter().any(|mount| {
            mount.device == containing.device
                && mount.root.starts_with(&in_file_system)
                && !own.contains(mount)
        });
        users.extend(is_used.then(|| process.file_name().to_string_lossy().into_owned()));
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_unescaped() {
        let mount =
            parse_line(br"9 8 0:5 /a\040b\134c\011 /a\9b\04 rw - ext4 /dev/sda rw").unwrap();
        assert_eq!(mount.root, Path::new("/a b\\c\t"));
        assert_eq!(mount.point, Path::new(r"/a\9b\04"));
    }
}
