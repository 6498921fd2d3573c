//! Private temporary directories for the files given to an editor or diff program, which may be Secrets.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// A directory with mode 0700 that is removed on drop.
pub struct TempDir(tempfile::TempDir);

impl TempDir {
    /// Creates a directory whose name starts with `name`.
    pub fn new(name: &str) -> anyhow::Result<Self> {
        let prefix = format!("{name}-");
        let private = Permissions::from_mode(0o700);
        Ok(Self(tempfile::Builder::new().prefix(&prefix).permissions(private).tempdir()?))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Writes a file in the directory and returns its path.
    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }
}
