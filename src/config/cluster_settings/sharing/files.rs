//! Writes shared settings as drop-in files of a host's configuration. Everything here blocks.
//!
//! Each version of the settings has its secrets in a directory of its own. So the running process keeps its
//! files, one rename switches to the next version, and no password is ever overwritten.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use serde_json::{Map, Value};

use super::Shareable;
use crate::certificates::{make_dir, read_secret, write_secret};
use crate::config::{self, ServerOptions};
use crate::stdx::ids;
use crate::stdx::os::files;

pub(crate) fn new_id() -> String {
    ids::suffix(8)
}

/// Returns the first line of a drop-in file, which the ID of the settings completes.
fn header<S: Shareable>() -> String {
    format!("# Change these settings with `clusterd {} enable`. Their ID is ", S::NAME)
}

#[derive(Clone)]
pub(crate) struct ConfigFiles {
    /// The absolute path of the configuration file, which need not exist.
    pub main: PathBuf,
}

impl ConfigFiles {
    pub(crate) fn new(main: Option<PathBuf>) -> Self {
        let main = main.unwrap_or_else(|| config::FILE.into());
        Self { main: std::path::absolute(&main).unwrap_or(main) }
    }

    pub(crate) fn of(options: &ServerOptions) -> Self {
        Self::new(options.config.clone())
    }

    pub(crate) fn drop_in_directory(&self) -> PathBuf {
        let mut path = self.main.clone().into_os_string();
        path.push(".d");
        path.into()
    }

    pub(crate) fn drop_in<S: Shareable>(&self) -> PathBuf {
        self.drop_in_directory().join(format!("shared-{}.yaml", S::NAME))
    }

    pub(crate) fn secrets<S: Shareable>(&self, id: &str) -> PathBuf {
        self.main.with_file_name(format!("shared-{}", S::NAME)).join(id)
    }

    /// Returns the ID of the settings in the drop-in file.
    pub(super) fn installed_id<S: Shareable>(&self) -> anyhow::Result<Option<String>> {
        let text = read_secret(&self.drop_in::<S>())?.unwrap_or_default();
        let header = header::<S>();
        Ok(text.lines().find_map(|line| line.strip_prefix(&header)).map(str::to_owned))
    }

    /// Saves a file that the settings `id` name, and returns its path.
    pub(crate) fn save_secret<S: Shareable>(
        &self,
        id: &str,
        name: &str,
        bytes: &[u8],
    ) -> io::Result<String> {
        let directory = self.secrets::<S>(id);
        make_dir(&directory).map_err(io::Error::other)?;

        let path = directory.join(name);
        files::replace(&path, bytes)?;
        Ok(path.display().to_string())
    }

    /// Writes the drop-in file. Returns the text of the earlier one, for [`Self::undo`].
    pub(crate) fn replace_drop_in<S: Shareable>(
        &self,
        id: &str,
        keys: &Map<String, Value>,
    ) -> anyhow::Result<Option<String>> {
        let path = self.drop_in::<S>();
        let earlier = read_secret(&path)?;
        self.write_keys(&path, &format!("{}{id}", header::<S>()), keys)?;
        Ok(earlier)
    }

    pub(super) fn undo<S: Shareable>(&self, earlier: Option<&str>) -> anyhow::Result<()> {
        match earlier {
            Some(text) => Ok(write_secret(&self.drop_in::<S>(), text)?),
            None => Ok(fs::remove_file(self.drop_in::<S>())?),
        }
    }

    /// Writes a drop-in file. JSON values are valid YAML, whatever their text.
    pub(crate) fn write_keys(
        &self,
        path: &Path,
        comment: &str,
        keys: &Map<String, Value>,
    ) -> anyhow::Result<()> {
        let directory = self.drop_in_directory();
        fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;

        let lines: String = keys.iter().map(|(key, value)| format!("{key}: {value}\n")).collect();
        Ok(write_secret(path, &format!("{comment}\n{lines}"))?)
    }
}
