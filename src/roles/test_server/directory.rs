//! The private directory of a test server.
//!
//! A server locks its directory, then marks it. A marked directory whose lock is free therefore belongs to a
//! server that was killed, and the same user's next server removes it. Nothing else is ever removed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::Access;

use crate::stdx::ids;

const PREFIX: &str = "clusterd-test-server-";
const MARK: &str = "disposable";
/// The preferred parent directory. It is in memory, where the store's syncs cost nothing.
const MEMORY: &str = "/dev/shm";
/// The free space that [`MEMORY`] must have. It is more than a container has by default, which a few busy
/// servers would fill.
const MEMORY_FREE_BYTES_MIN: u64 = 512 * 1024 * 1024;

/// A test server's directory, which is removed when this is dropped.
pub(super) struct Directory {
    pub path: PathBuf,
    lock: File,
}

impl Directory {
    pub(super) fn create() -> anyhow::Result<Self> {
        let parent = std::path::absolute(parent())?;

        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) {
                // Another server may be removing it too.
                let _ = remove_if_abandoned(&entry.path());
            }
        }

        Self::create_in(&parent).with_context(|| {
            format!("cannot create a directory in {} (TMPDIR selects another)", parent.display())
        })
    }

    fn create_in(parent: &Path) -> io::Result<Self> {
        let path = parent.join(format!("{PREFIX}{}", ids::suffix(10)));
        DirBuilder::new().mode(0o700).create(&path)?;

        let directory = Self { lock: File::open(&path)?, path };
        // Some network file systems cannot lock a directory.
        if directory.lock.try_lock().is_ok() {
            File::create(directory.path.join(MARK))?;
        }
        Ok(directory)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove the directory");
        }
    }
}

fn parent() -> PathBuf {
    if let Some(chosen) = std::env::var_os("TMPDIR").filter(|it| !it.is_empty()) {
        return chosen.into();
    }

    let free = rustix::fs::statvfs(MEMORY).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
    let is_writable = rustix::fs::access(MEMORY, Access::WRITE_OK).is_ok();
    PathBuf::from(if is_writable && free >= MEMORY_FREE_BYTES_MIN { MEMORY } else { "/tmp" })
}

fn remove_if_abandoned(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let is_own = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();

    if is_own && path.join(MARK).exists() && File::open(path)?.try_lock().is_ok() {
        fs::remove_dir_all(path)?;
    }
    Ok(())
}
