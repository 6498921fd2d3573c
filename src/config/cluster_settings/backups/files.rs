//! Writes the backup settings, and those of a recovery kit, as configuration files. Everything here blocks.

use serde_json::{Map, json};

use super::kit::{Kit, PORTABLE_KEYS, running_settings};
use super::settings::Settings;
use crate::config::cluster_settings::sharing::Shareable;
use crate::config::cluster_settings::sharing::files::{ConfigFiles, new_id};
use crate::config::{self, BACKUP_SCHEDULE_KEYS, ServerOptions};
use crate::stdx::tasks::background_job::JobKind;
use crate::store::Store;

/// The drop-in file with a kit's other settings.
const RESTORED_FILE: &str = "restored.yaml";

pub(super) const SNAPSHOTS: &str = "snapshots";
pub(super) const VOLUMES: &str = "volumes";

impl Shareable for Settings {
    const NAME: &'static str = "backup";
    const JOB: JobKind = JobKind::BACKUP_SETTINGS;

    fn running(options: &ServerOptions, store: &Store) -> anyhow::Result<Self> {
        running_settings(options, store)
    }

    fn install(&self, id: &str, files: &ConfigFiles) -> anyhow::Result<Option<String>> {
        let mut keys = Map::new();
        for (name, destination, [location_key, password_key]) in [
            (SNAPSHOTS, &self.snapshots, ["snapshot-dir", "snapshot-passphrase-file"]),
            (VOLUMES, &self.volumes, ["volume-backup-repository", "volume-backup-password-file"]),
        ] {
            let Some(destination) = destination else { continue };
            let flags = destination
                .to_flags(name, &|name, bytes| files.save_secret::<Self>(id, name, bytes))?;

            keys.insert(location_key.to_owned(), flags.location.into());
            keys.extend(flags.password_file.map(|file| (password_key.to_owned(), file.into())));
        }

        for key in BACKUP_SCHEDULE_KEYS {
            // As a default, `off` would outlast the operator's own setting.
            let value = self.schedules.get(key).filter(|value| *value != "off");
            keys.extend(value.map(|value| (key.to_owned(), json!(value))));
        }

        files.replace_drop_in::<Self>(id, &keys)
    }

    /// Whether `running` has the same locations and passwords. The schedules are only defaults, so they are
    /// not compared.
    fn is_in_effect(&self, running: &Self) -> bool {
        let locations = |settings: &Self| {
            [&settings.snapshots, &settings.volumes]
                .map(|destination| Some(destination.as_ref()?.location.clone()))
        };
        locations(self) == locations(running) && self.passwords() == running.passwords()
    }
}

impl ConfigFiles {
    /// Configures a host for the cluster of a kit. Of the kit's other settings, it writes those that the host
    /// lacks.
    pub(crate) fn install_kit(&self, kit: &Kit) -> anyhow::Result<()> {
        kit.backups.install(&new_id(), self)?;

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
}
