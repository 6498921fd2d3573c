//! Writes backup settings as a drop-in file of a host's configuration. Everything here blocks.
//!
//! Each version of the settings has its secrets in a directory of its own. So the running process keeps its
//! files, one rename switches to the next version, and no password is ever overwritten.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, ensure};
use serde_json::{Map, Value, json};

use super::kit::{Kit, PORTABLE_KEYS};
use super::settings::Settings;
use crate::certificates::{make_dir, read_secret, write_secret};
use crate::config::{self, BACKUP_SCHEDULE_KEYS, SHARED_BACKUP_FILE, ServerOptions};
use crate::stdx::ids;
use crate::stdx::os::files;

/// The first line of the drop-in file, which the ID of the settings completes.
const HEADER: &str = "# Change these settings with `clusterd backup enable`. Their ID is ";
const SECRETS_DIRECTORY: &str = "shared-backup";
/// The drop-in file with a kit's other settings.
const RESTORED_FILE: &str = "restored.yaml";

pub(super) const SNAPSHOTS: &str = "snapshots";
pub(super) const VOLUMES: &str = "volumes";

pub(super) fn new_id() -> String {
    ids::suffix(8)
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

    pub(super) fn of(options: &ServerOptions) -> Self {
        Self::new(options.config.clone())
    }

    pub(crate) fn drop_in_directory(&self) -> PathBuf {
        let mut path = self.main.clone().into_os_string();
        path.push(".d");
        path.into()
    }

    pub(super) fn drop_in(&self) -> PathBuf {
        self.drop_in_directory().join(SHARED_BACKUP_FILE)
    }

    pub(super) fn secrets(&self, id: &str) -> PathBuf {
        self.main.with_file_name(SECRETS_DIRECTORY).join(id)
    }

    /// Returns the ID of the settings in the drop-in file.
    pub(super) fn installed_id(&self) -> anyhow::Result<Option<String>> {
        let text = read_secret(&self.drop_in())?.unwrap_or_default();
        Ok(text.lines().find_map(|line| line.strip_prefix(HEADER)).map(str::to_owned))
    }

    pub(super) fn save_secret(&self, id: &str, name: &str, bytes: &[u8]) -> io::Result<String> {
        let directory = self.secrets(id);
        make_dir(&directory).map_err(io::Error::other)?;

        let path = directory.join(name);
        files::replace(&path, bytes)?;
        Ok(path.display().to_string())
    }

    /// Writes the settings. Returns the earlier drop-in file, for [`Self::undo`].
    pub(super) fn install(&self, id: &str, settings: &Settings) -> anyhow::Result<Option<String>> {
        let mut keys = Map::new();
        for (name, destination, [location_key, password_key]) in [
            (SNAPSHOTS, &settings.snapshots, ["snapshot-dir", "snapshot-passphrase-file"]),
            (
                VOLUMES,
                &settings.volumes,
                ["volume-backup-repository", "volume-backup-password-file"],
            ),
        ] {
            let Some(destination) = destination else { continue };
            let flags =
                destination.to_flags(name, &|name, bytes| self.save_secret(id, name, bytes))?;

            keys.insert(location_key.to_owned(), flags.location.into());
            keys.extend(flags.password_file.map(|file| (password_key.to_owned(), file.into())));
        }

        for key in BACKUP_SCHEDULE_KEYS {
            // As a default, `off` would outlast the operator's own setting.
            let value = settings.schedules.get(key).filter(|value| *value != "off");
            keys.extend(value.map(|value| (key.to_owned(), json!(value))));
        }

        let earlier = read_secret(&self.drop_in())?;
        self.write_keys(&self.drop_in(), &format!("{HEADER}{id}"), &keys)?;
        Ok(earlier)
    }

    pub(super) fn undo(&self, earlier: Option<&str>) -> anyhow::Result<()> {
        match earlier {
            Some(text) => Ok(write_secret(&self.drop_in(), text)?),
            None => Ok(fs::remove_file(self.drop_in())?),
        }
    }

    /// Configures a host for the cluster of a kit. Of the kit's other settings, it writes those that the host
    /// lacks.
    pub(crate) fn install_kit(&self, kit: &Kit) -> anyhow::Result<()> {
        self.install(&new_id(), &kit.backups)?;

        let own = config::read_values(&self.main)?;
        let mut keys = Map::new();
        for key in PORTABLE_KEYS.into_iter().filter(|key| !own.contains_key(*key)) {
            match kit.other_settings.get(key).map(Vec::as_slice) {
                None | Some([]) => {}
                Some([value]) => _ = keys.insert(key.to_owned(), json!(value)),
                Some(values) => _ = keys.insert(key.to_owned(), json!(values)),
            }
        }

        // An operator may have edited the file of an earlier attempt.
        let path = self.drop_in_directory().join(RESTORED_FILE);
        if path.exists() {
            return Ok(());
        }
        self.write_keys(
            &path,
            "# From the recovery kit. Copy this file to each further master.",
            &keys,
        )
    }

    /// Fails unless a master runs with the secrets and the locations of the settings `id`.
    pub(super) fn check_in_use(
        &self,
        id: &str,
        wanted: &Settings,
        running: &Settings,
    ) -> anyhow::Result<()> {
        let locations = |settings: &Settings| {
            [&settings.snapshots, &settings.volumes]
                .map(|destination| Some(destination.as_ref()?.location.clone()))
        };

        ensure!(
            locations(wanted) == locations(running) && wanted.passwords() == running.passwords(),
            "this master does not run with the backup settings {id} in {}. Remove any flag, variable or later \
             drop-in file that overrides them, and restart clusterd",
            self.drop_in().display()
        );
        Ok(())
    }

    /// JSON values are valid YAML, whatever their text.
    fn write_keys(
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
