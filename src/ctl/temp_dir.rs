//! Files that an editor or a diff program reads: private, and gone when done.
//!
//! Why a folder of one's own in the temporary one: what is in it may be a Secret.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::stdx::ids;

/// A folder that only we can read; it is removed with this value.
pub struct Scratch {
    path: PathBuf,
}

impl Scratch {
    /// A new one whose name begins with `name`.
    pub fn new(name: &str) -> anyhow::Result<Self> {
        let id = ids::uid();
        let short = id.split('-').next().unwrap_or("");
        let path = std::env::temp_dir().join(format!("{name}-{short}"));
        std::fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self { path })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file in it.
    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.path.join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}
