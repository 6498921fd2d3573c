//! The executable's file, and the files that an upgrade keeps beside it.
//!
//! | file | content |
//! |---|---|
//! | `clusterd.staged` | the new executable, until it is swapped in |
//! | `clusterd.fallback` | the old executable, while the new one is on trial; the installer locks it |
//! | `clusterd.previous` | the old executable, after the new one has passed |
//!
//! Each step is one rename, so `clusterd` is always a whole file, and undoing a trial needs no free space.
//! A fallback that nobody has locked means that a trial was interrupted.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD};

use crate::stdx::os::files::is_same_file;

/// Ends the name of the new executable. The previous release uses it too.
pub(super) const STAGED_SUFFIX: &str = ".staged";

/// The state of the trial of a new executable.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Trial {
    None,
    Running,
    Interrupted,
}

/// The path from which a host starts clusterd. All methods use blocking I/O.
#[derive(Clone, Debug)]
pub(crate) struct Executable {
    pub(crate) path: PathBuf,
}

impl Executable {
    fn sibling(&self, suffix: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(suffix);
        path.into()
    }

    pub(super) fn staged(&self) -> PathBuf {
        self.sibling(STAGED_SUFFIX)
    }

    fn fallback(&self) -> PathBuf {
        self.sibling(".fallback")
    }

    pub(super) fn previous(&self) -> PathBuf {
        self.sibling(".previous")
    }

    /// Returns the paths of all files that upgrades may leave beside the executable.
    pub(crate) fn siblings(&self) -> [PathBuf; 4] {
        [self.staged(), self.fallback(), self.sibling(".copy"), self.previous()]
    }

    pub(super) fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("/"))
    }

    pub(super) fn stage(&self, content: &mut dyn Read) -> io::Result<()> {
        write_executable(&self.staged(), content)
    }

    pub(super) fn stage_file(&self, source: &Path) -> io::Result<()> {
        link_or_copy(source, &self.staged())
    }

    pub(super) fn unstage(&self) -> io::Result<()> {
        remove_if_present(&self.staged())
    }

    /// Makes `running` the fallback. The trial lasts while the returned file is open in any process.
    pub(super) fn begin_trial(&self, running: &Path) -> io::Result<File> {
        // A copy that is cut short must never be taken for the fallback.
        let copy = self.sibling(".copy");
        link_or_copy(running, &copy)?;

        let lock = File::open(&copy)?;
        lock.try_lock()?;
        self.rename(&copy, &self.fallback())?;
        Ok(lock)
    }

    pub(super) fn swap(&self) -> io::Result<()> {
        self.rename(&self.staged(), &self.path)
    }

    /// Ends the trial in favour of the new executable.
    pub(super) fn commit(&self) -> io::Result<()> {
        self.rename(&self.fallback(), &self.previous())
    }

    /// Ends the trial in favour of the old executable.
    pub(crate) fn revert(&self) -> io::Result<()> {
        self.rename(&self.fallback(), &self.path)?;
        self.unstage()
    }

    pub(crate) fn trial(&self) -> io::Result<Trial> {
        let fallback = match File::open(self.fallback()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Trial::None),
            opened => opened?,
        };

        match fallback.try_lock_shared() {
            // The installer may have ended the trial since the file was opened.
            Ok(()) if !self.fallback().exists() => Ok(Trial::None),
            Ok(()) => Ok(Trial::Interrupted),
            Err(TryLockError::WouldBlock) => Ok(Trial::Running),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Ends an interrupted trial in favour of the executable that runs.
    pub(super) fn settle(&self, running: &Path) -> io::Result<()> {
        let is_new = !is_same_file(running, &self.fallback()) && is_same_file(running, &self.path);
        if is_new { self.commit() } else { self.revert() }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)?;
        // If both names are links to one file, rename(2) keeps both.
        remove_if_present(from)?;
        File::open(self.directory())?.sync_all()
    }
}

fn link_or_copy(source: &Path, destination: &Path) -> io::Result<()> {
    remove_if_present(destination)?;

    // A running executable whose file has been deleted can be read, but not linked.
    match rustix::fs::linkat(CWD, source, CWD, destination, AtFlags::SYMLINK_FOLLOW) {
        Ok(()) => Ok(()),
        Err(_) => write_executable(destination, &mut File::open(source)?),
    }
}

/// Writes a new file, and leaves nothing behind if that fails.
fn write_executable(path: &Path, content: &mut dyn Read) -> io::Result<()> {
    // An existing file may be a link to one that is still needed.
    remove_if_present(path)?;

    let mut file = File::create_new(path)?;
    let written = io::copy(content, &mut file)
        .and_then(|_| file.set_permissions(Permissions::from_mode(0o755)))
        .and_then(|()| file.sync_all());
    if written.is_err() {
        remove_if_present(path)?;
    }
    written
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an old executable with a new one staged.
    fn staged_in(dir: &Path) -> Executable {
        let executable = Executable { path: dir.join("clusterd") };
        fs::write(&executable.path, "old").unwrap();
        executable.stage(&mut "new".as_bytes()).unwrap();
        executable
    }

    fn contents(dir: &Path) -> Vec<String> {
        let mut files = Vec::new();
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let content = fs::read_to_string(entry.path()).unwrap();
            files.push(format!("{}={content}", entry.file_name().display()));
        }
        files.sort();
        files
    }

    #[test]
    fn a_passed_trial_keeps_the_previous_executable() {
        let dir = tempfile::tempdir().unwrap();
        let executable = staged_in(dir.path());

        let _lock = executable.begin_trial(&executable.path).unwrap();
        executable.swap().unwrap();
        assert_eq!(executable.trial().unwrap(), Trial::Running);

        executable.commit().unwrap();
        assert_eq!(executable.trial().unwrap(), Trial::None);
        assert_eq!(contents(dir.path()), ["clusterd.previous=old", "clusterd=new"]);
    }

    #[test]
    fn a_trial_is_undone_before_and_after_the_swap() {
        for is_swapped in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let executable = staged_in(dir.path());

            executable.begin_trial(&executable.path).unwrap().unlock().unwrap();
            if is_swapped {
                executable.swap().unwrap();
            }
            assert_eq!(executable.trial().unwrap(), Trial::Interrupted);

            executable.revert().unwrap();
            assert_eq!(contents(dir.path()), ["clusterd=old"]);
        }
    }

    #[test]
    fn an_interrupted_trial_is_settled_for_the_running_executable() {
        for (running, expected) in [("clusterd", "new"), ("clusterd.fallback", "old")] {
            let dir = tempfile::tempdir().unwrap();
            let executable = staged_in(dir.path());
            executable.begin_trial(&executable.path).unwrap();
            executable.swap().unwrap();

            executable.settle(&dir.path().join(running)).unwrap();
            assert_eq!(fs::read_to_string(&executable.path).unwrap(), expected);
            assert_eq!(executable.trial().unwrap(), Trial::None);
        }
    }
}
