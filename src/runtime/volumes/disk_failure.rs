//! Recognizes a file system that has failed. Such a one still answers `stat` and lists directories from the
//! kernel's caches, so its data looks present, or absent, although nobody can tell.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::io::Errno;

/// ext4 and XFS report corruption as `UCLEAN` and `BADMSG`. The last two come from NFS and FUSE.
const FAILURES: [Errno; 7] = [
    Errno::IO,
    Errno::NXIO,
    Errno::NODEV,
    Errno::UCLEAN,
    Errno::BADMSG,
    Errno::STALE,
    Errno::NOTCONN,
];

pub(super) fn is_cause_of(error: &anyhow::Error) -> bool {
    let errno = error.downcast_ref::<io::Error>().and_then(Errno::from_io_error);
    errno.is_some_and(|errno| FAILURES.contains(&errno))
}

/// Fails if the file system of `path`, which need not exist, cannot be read.
pub(super) fn probe(path: &Path) -> io::Result<()> {
    for place in path.ancestors() {
        // This call always reaches the file system's driver.
        match rustix::fs::getxattr(place, "user.clusterd.probe", &mut [0_u8; 1][..]) {
            Err(Errno::NOENT) => {}
            Err(errno) if FAILURES.contains(&errno) => return Err(errno.into()),
            _ => break,
        }
    }

    Ok(())
}

/// Like [`probe`], but it also finds a file system that has turned read-only after errors. It waits for the
/// disk.
pub(super) fn probe_with_sync(dir: &Path) -> io::Result<()> {
    probe(dir)?;

    let error = File::open(dir).and_then(|dir| dir.sync_all()).err();
    match error.as_ref().and_then(Errno::from_io_error) {
        // A file system that was mounted read-only has nothing to sync, and succeeds.
        Some(errno) if errno == Errno::ROFS || FAILURES.contains(&errno) => Err(Errno::IO.into()),
        _ => Ok(()),
    }
}
