//! Opens, creates and removes files below a directory without ever leaving it.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::error::At;
use super::listing::is_plain_name;
use super::metadata::{Metadata, descriptor_path};
use crate::stdx::os::confined::{self, Links, Mounts};
use crate::volume_worker::job::SINGLE_FILE;

/// Refers to an inode without opening it, so that a FIFO cannot block and a device is not touched.
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const PRIVATE: Mode = Mode::RUSR.union(Mode::WUSR);

/// An open directory. Paths are relative to it, may have any length, and must not contain `.` or `..`.
#[derive(Debug)]
pub(crate) struct Root {
    directory: OwnedFd,
    /// The only entry that is visible, under the name [`SINGLE_FILE`].
    pub(crate) single_file: Option<PathBuf>,
}

/// A name in an open directory.
struct Place<'a> {
    directory: OwnedFd,
    name: &'a OsStr,
}

impl AsFd for Root {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.directory.as_fd()
    }
}

impl Root {
    /// `path` itself is trusted, and may lead through links.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let directory = fs::open(path, DIRECTORY, Mode::empty()).at("open", path)?;
        Ok(Self { directory, single_file: None })
    }

    /// Opens a directory, or a file as if it were alone in its directory. The result is only for reading.
    pub(crate) fn open_source(path: &Path) -> io::Result<Self> {
        if !path.is_file() {
            return Self::open(path);
        }

        let mut parent = path.canonicalize().at("open", path)?;
        let single_file = parent.file_name().map(PathBuf::from);
        parent.pop();
        Ok(Self { single_file, ..Self::open(&parent)? })
    }

    /// Opens a regular file for reading. Returns `None` if the path no longer leads to one with this inode.
    pub(crate) fn open_file(&self, path: &Path, inode: u64) -> io::Result<Option<File>> {
        let Some(handle) = unless_gone(self.resolve(path)).at("open", path)? else {
            return Ok(None);
        };

        let status = fs::fstat(&handle).at("inspect", path)?;
        if status.st_ino != inode || !FileType::from_raw_mode(status.st_mode).is_file() {
            return Ok(None);
        }

        reopen(&handle, OFlags::RDONLY).map(Some).at("open", path)
    }

    /// Opens an existing regular file for reading and writing.
    pub(crate) fn edit_file(&self, path: &Path) -> io::Result<File> {
        let handle = self.resolve(path).at("open", path)?;
        let status = fs::fstat(&handle).at("inspect", path)?;
        if !FileType::from_raw_mode(status.st_mode).is_file() {
            return Err(io::Error::other("it is not a regular file")).at("open", path);
        }

        reopen(&handle, OFlags::RDWR).at("open", path)
    }

    /// Returns `None` if the path no longer leads to a directory.
    pub(crate) fn open_directory(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        let opened =
            self.resolve(path).and_then(|it| fs::openat(it, c".", DIRECTORY, Mode::empty()));
        unless_gone(opened).at("open", path)
    }

    /// Creates an entry of any kind, which is private until [`Self::set_metadata`]. A regular file is one
    /// hole of the right size.
    pub(crate) fn create(&self, path: &Path, metadata: &Metadata) -> io::Result<()> {
        let Place { directory, name } = self.place(path).at("create", path)?;
        let extras = metadata.extras();

        let created = match metadata.kind() {
            FileType::Directory => fs::mkdirat(directory, name, Mode::RWXU),
            FileType::Symlink => fs::symlinkat(extras.link_target.as_slice(), directory, name),
            FileType::RegularFile => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = fs::openat(directory, name, flags, PRIVATE);
                file.and_then(|file| fs::ftruncate(file, metadata.size))
            }
            kind => fs::mknodat(directory, name, kind, PRIVATE, extras.device),
        };
        created.at("create", path)
    }

    /// Makes `path` a hard link of `existing`.
    pub(crate) fn link(&self, existing: &Path, path: &Path) -> io::Result<()> {
        let from = self.place(existing).at("link to", existing)?;
        let to = self.place(path).at("create", path)?;
        fs::linkat(from.directory, from.name, to.directory, to.name, AtFlags::empty())
            .at("create", path)
    }

    /// Renames the trusted path `outside` to `path`, and replaces any file there.
    pub(crate) fn move_in(&self, outside: &Path, path: &Path) -> io::Result<()> {
        let to = self.place(path).at("create", path)?;
        fs::renameat(fs::CWD, outside, to.directory, to.name).at("create", path)
    }

    /// Removes a file of any kind, or an empty directory.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        let Place { directory, name } = self.place(path).at("remove", path)?;
        let removed = match fs::unlinkat(&directory, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => fs::unlinkat(&directory, name, AtFlags::REMOVEDIR),
            result => result,
        };
        removed.at("remove", path)
    }

    /// Sets the owner, permissions, extended attributes and time. Call it for a directory after its contents.
    pub(crate) fn set_metadata(&self, path: &Path, metadata: &Metadata) -> io::Result<()> {
        let handle = self.resolve(path).at("open", path)?;
        metadata.apply(&handle).at("set the owner, mode and attributes of", path)
    }

    fn place<'a>(&self, path: &'a Path) -> Result<Place<'a>, Errno> {
        let name = path.file_name().ok_or(Errno::INVAL)?;
        let directory = self.resolve(path.parent().ok_or(Errno::INVAL)?)?;
        Ok(Place { directory, name })
    }

    fn resolve(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let path = self.single_file.as_deref().filter(|_| path == SINGLE_FILE).unwrap_or(path);
        let bytes = path.as_os_str().as_bytes();
        if !bytes.is_empty() && !bytes.split(|&byte| byte == b'/').all(is_plain_name) {
            return Err(Errno::INVAL);
        }

        if (1..=confined::PATH_BYTES_MAX).contains(&bytes.len()) {
            return open_handle(&self.directory, path);
        }

        // The handle of a symbolic link is no directory, so the step after one fails.
        let top = rustix::io::fcntl_dupfd_cloexec(&self.directory, 0)?;
        path.iter().try_fold(top, |directory, name| open_handle(&directory, Path::new(name)))
    }
}

/// Fails with `EXDEV` at a mount point.
pub(super) fn open_handle(directory: &OwnedFd, path: &Path) -> Result<OwnedFd, Errno> {
    confined::open(directory.as_fd(), path, HANDLE, Links::Refuse, Mounts::Refuse)
}

fn reopen(handle: &OwnedFd, access: OFlags) -> Result<File, Errno> {
    let path = descriptor_path(handle);
    let flags = access | OFlags::CLOEXEC;

    let opened = match fs::open(&path, flags | OFlags::NOATIME, Mode::empty()) {
        // Only root and the owner may leave the access time alone.
        Err(Errno::PERM) => fs::open(&path, flags, Mode::empty()),
        result => result,
    };
    opened.map(File::from)
}

/// Maps the errors of a path that was removed, or replaced by something else, to `None`.
pub(super) fn unless_gone<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
        result => result.map(Some),
    }
}
