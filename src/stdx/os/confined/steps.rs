//! Resolves a path name by name, with the results and the guarantee of `openat2`.
//!
//! - The kernel follows no link. Each name becomes a handle, and everything else is asked of that handle,
//!   so nothing can be swapped between a check and its use. The links of `/proc` count only as their text.
//! - `..` is never looked up in the root.
//! - A directory may be moved out of the root during the walk. So the walk ends by climbing back to the
//!   root, and only then is the file really opened.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};

use super::{Links, Mounts, PATH_BYTES_MAX};

/// Refers to an inode without opening it, so that a FIFO cannot block and a device is not touched.
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The most symbolic links that are followed in one path, as in the kernel.
const LINKS_MAX: usize = 40;

pub(super) fn open(
    root: BorrowedFd<'_>,
    path: &Path,
    flags: OFlags,
    links: Links,
    mounts: Mounts,
) -> Result<OwnedFd> {
    let root = root.try_clone_to_owned().map_err(to_errno)?;
    let mut walk = Walk {
        root_identity: Identity::of(&root)?,
        directory: duplicate(&root)?,
        root,
        links,
        mounts,
        pending: Vec::new(),
        steps: 0,
    };

    walk.prepend(path.as_os_str().as_bytes())?;
    let found = walk.find(!flags.contains(OFlags::NOFOLLOW))?;
    walk.climb_to_root()?;

    if flags.contains(OFlags::PATH) && !flags.contains(OFlags::DIRECTORY) {
        return Ok(found);
    }
    let same_file = format!("/proc/self/fd/{}", found.as_raw_fd());
    fs::open(same_file, flags.difference(OFlags::NOFOLLOW), Mode::empty())
}

struct Walk {
    root: OwnedFd,
    root_identity: Identity,
    links: Links,
    mounts: Mounts,
    /// Where the next name is looked up.
    directory: OwnedFd,
    /// The remaining names, with the next one last.
    pending: Vec<Vec<u8>>,
    /// How often `directory` has changed, which bounds its depth.
    steps: usize,
}

impl Walk {
    /// Puts a path, or a link's target, before the remaining names.
    fn prepend(&mut self, path: &[u8]) -> Result<()> {
        match path {
            [] => return Err(Errno::NOENT),
            _ if path.len() > PATH_BYTES_MAX => return Err(Errno::NAMETOOLONG),
            [b'/', ..] if self.links == Links::InRoot => self.directory = duplicate(&self.root)?,
            [b'/', ..] => return Err(Errno::XDEV),
            _ => {}
        }

        for name in path.rsplit(|byte| *byte == b'/') {
            // A final slash demands a directory. A final `..` must be entered, so that the climb to
            // the root starts from it.
            if self.pending.is_empty() && matches!(name, b"" | b"..") {
                self.pending.push(b".".to_vec());
            }
            if !name.is_empty() {
                self.pending.push(name.to_vec());
            }
        }
        Ok(())
    }

    /// Returns the handle of the last name, and leaves `directory` where it was found.
    fn find(&mut self, follows_last: bool) -> Result<OwnedFd> {
        let mut links_followed = 0;

        while let Some(name) = self.pending.pop() {
            let is_last = self.pending.is_empty();
            let handle = self.look_up(&name, is_last)?;
            let is_link = FileType::from_raw_mode(fs::fstat(&handle)?.st_mode).is_symlink();

            if is_link && (follows_last || !is_last) {
                links_followed += 1;
                if self.links == Links::Refuse || links_followed > LINKS_MAX {
                    return Err(Errno::LOOP);
                }
                self.prepend(fs::readlinkat(&handle, c"", Vec::new())?.as_bytes())?;
            } else if is_last {
                return Ok(handle);
            } else {
                self.directory = handle;
                self.steps += 1;
            }
        }

        Err(Errno::NOENT)
    }

    fn look_up(&self, name: &[u8], is_last: bool) -> Result<OwnedFd> {
        if name == b".." && self.is_at_root()? {
            return match self.links {
                Links::InRoot => duplicate(&self.root),
                Links::Beneath | Links::Refuse => Err(Errno::XDEV),
            };
        }

        // Without O_DIRECTORY, an automount on the way would not be triggered.
        let is_entered = !is_last && self.mounts == Mounts::Enter;
        let flags = if is_entered { HANDLE | OFlags::DIRECTORY } else { HANDLE };
        let handle = match fs::openat(&self.directory, name, flags, Mode::empty()) {
            Err(Errno::NOTDIR) => fs::openat(&self.directory, name, HANDLE, Mode::empty())?,
            result => result?,
        };

        if self.mounts == Mounts::Refuse && mount_id(&handle)? != self.root_identity.mount {
            return Err(Errno::XDEV);
        }
        Ok(handle)
    }

    fn climb_to_root(mut self) -> Result<()> {
        if self.steps == 0 {
            return Ok(());
        }

        for _ in 0..=self.steps {
            if self.is_at_root()? {
                return Ok(());
            }
            self.directory = fs::openat(&self.directory, c"..", HANDLE, Mode::empty())?;
        }
        Err(Errno::XDEV)
    }

    fn is_at_root(&self) -> Result<bool> {
        Ok(Identity::of(&self.directory)? == self.root_identity)
    }
}

/// Identifies a directory for as long as it is open.
#[derive(PartialEq, Eq)]
struct Identity {
    mount: u64,
    /// The device number. It is needed because the subvolumes of one Btrfs mount repeat inode numbers.
    device: u64,
    inode: u64,
}

impl Identity {
    fn of(handle: &OwnedFd) -> Result<Self> {
        let status = fs::fstat(handle)?;
        Ok(Self { mount: mount_id(handle)?, device: status.st_dev, inode: status.st_ino })
    }
}

/// Returns the ID of a handle's mount, from `/proc`. A device number would not reveal a bind mount, and
/// `statx` has this ID only from Linux 5.8.
fn mount_id(handle: &OwnedFd) -> Result<u64> {
    let path = format!("/proc/self/fdinfo/{}", handle.as_raw_fd());
    let text = match std::fs::read_to_string(path).map_err(to_errno) {
        // Callers must not take a missing /proc for a missing file.
        Err(Errno::NOENT) => return Err(Errno::NOSYS),
        result => result?,
    };

    let id = text.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    id.and_then(|id| id.trim().parse().ok()).ok_or(Errno::NOSYS)
}

fn duplicate(handle: &OwnedFd) -> Result<OwnedFd> {
    rustix::io::fcntl_dupfd_cloexec(handle, 0)
}

fn to_errno(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}
