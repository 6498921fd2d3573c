//! Private temporary directories for the files given to an editor or diff program, which may be Secrets.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::stdx::ids;

/// A directory with mode 0700 that is removed on drop.
pub struct TempDir {
    path: PathBuf,
}

impl TempDir {
    /// Creates a directory whose name starts with `name`.
    pub fn new(name: &str) -> anyhow::Result<Self> {
        let id = ids::uid();
        let short = id.split('-').next().unwrap_or("");
        let path = std::env::temp_dir().join(format!("{name}-{short}"));
        std::fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file in the directory and returns its path.
    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.path.join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}
