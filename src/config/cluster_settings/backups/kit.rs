//! The recovery kit: one small text file with which a new host can read a lost cluster's backups.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::settings::{Destination, Settings};
use crate::api::storage;
use crate::config::cluster_settings::sharing::files::ConfigFiles;
use crate::config::cluster_settings::sharing::records;
use crate::config::{self, BACKUP_SCHEDULE_KEYS, ServerOptions};
use crate::model::risk::{Observation, Risk};
use crate::model::volume_operations::{PASSWORD_KEY, PASSWORD_SECRET};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::stdx::encoding::{format, text};
use crate::stdx::ids;
use crate::store::{Keyspace, Store};

const FORMAT: u32 = 1;
/// The key of the record with the fingerprint of the last kit that was verified.
pub(super) const VERIFIED: &str = "members/backup-kit";

/// The other keys of the configuration that a kit carries. They describe no single host, and name no file.
pub(super) const PORTABLE_KEYS: [&str; 13] = [
    "acme-email",
    "acme-server",
    "api-vip",
    "disable",
    "failover-after",
    "ingress-http-port",
    "ingress-https-port",
    "ingress-proxy-protocol-from",
    "ingress-trusted-proxies",
    "ingress-vip",
    "service-node-port-range",
    "tls-san",
    "upgrade-public-key",
];

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Kit {
    /// The version of the format.
    clusterd_recovery_kit: u32,
    /// The ID in the names of the cluster's snapshots.
    pub cluster: String,
    #[serde(flatten)]
    pub backups: Settings,
    /// The values of the [`PORTABLE_KEYS`].
    pub other_settings: BTreeMap<String, Vec<String>>,
    /// The names of the remaining keys in the master's configuration.
    pub omitted_settings: Vec<String>,
}

impl Kit {
    /// Makes a kit of the settings with which a master runs, wherever those come from. Does blocking I/O.
    pub(super) fn of(options: &ServerOptions, store: &Store) -> anyhow::Result<Self> {
        let mut keys = config::read_values(&ConfigFiles::of(options).main)?;
        keys.retain(|key, _| !key.starts_with("snapshot-") && !key.starts_with("volume-backup-"));
        let (other_settings, omitted): (BTreeMap<_, _>, _) =
            keys.into_iter().partition(|(key, _)| PORTABLE_KEYS.contains(&key.as_str()));

        Ok(Self {
            clusterd_recovery_kit: FORMAT,
            cluster: store.cluster_id().to_owned(),
            backups: running_settings(options, store)?,
            other_settings,
            omitted_settings: omitted.into_keys().collect(),
        })
    }

    /// Parses a kit's text. Errors give only a position, because the parser's own message could quote a
    /// password.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let invalid = |error: serde_json::Error| {
            anyhow::anyhow!("it is no recovery kit, or is damaged in line {}", error.line())
        };

        // Note-taking programs turn the indentation into non-breaking spaces. No JSON string spans lines.
        let text =
            &Vec::from_iter(text.lines().map(str::trim)).join("\n").replace("\":\u{a0}", "\": ");

        let fields: serde_json::Value = serde_json::from_str(text).map_err(invalid)?;
        let is_known = fields["clusterdRecoveryKit"].as_u64() <= Some(FORMAT.into());
        ensure!(is_known, format::newer_release_message("the recovery kit"));
        serde_json::from_str(text).map_err(invalid)
    }

    /// Identifies what a kit must have to find and open the backups.
    pub(crate) fn fingerprint(&self) -> String {
        fingerprint(&self.cluster, &self.backups)
    }
}

fn fingerprint(cluster: &str, settings: &Settings) -> String {
    ids::hex(&Sha256::digest(json!([cluster, settings.snapshots, settings.volumes]).to_string()))
}

/// Reports encrypted backups for whose present settings no kit has been verified. Does blocking I/O.
pub(crate) fn unverified(options: &ServerOptions, store: &Store) -> Option<Observation> {
    // Settings that cannot be read make the backups fail, which is a risk of its own.
    let settings = running_settings(options, store).ok()?;
    if settings.passwords() == [None, None] || options.is_rehearsal {
        return None;
    }

    match records::read::<String>(store, VERIFIED) {
        None => {
            Some(Risk::NoVerifiedKit.seen("no recovery kit with their passwords has been verified"))
        }
        Some(verified) if verified == fingerprint(store.cluster_id(), &settings) => None,
        Some(_) => Some(
            Risk::NoVerifiedKit
                .seen("the settings have changed since the recovery kit was verified"),
        ),
    }
}

/// Returns the backup settings with which this master runs. Does blocking I/O.
pub(super) fn running_settings(options: &ServerOptions, store: &Store) -> anyhow::Result<Settings> {
    let mut settings = Settings::default();

    if let Some(location) = &options.snapshot_dir {
        let records = store.view(Keyspace::Internal);
        let plan = options.schedule_config()?.map(|plan| plan.in_effect(&records).0);
        let generated = plan.filter(|plan| plan.location == *location);
        let generated = generated.and_then(|plan| plan.passphrase_file);
        let file =
            options.snapshot_passphrase_file.clone().or(generated.filter(|file| file.exists()));
        let location = if location.starts_with("s3:") {
            location.into()
        } else {
            std::path::absolute(location)?
        };

        let destination =
            Destination::resolve(&location.to_string_lossy()).context("snapshot-dir")?;
        settings.snapshots =
            Some(Destination { password: read_password(file.as_deref())?, ..destination });
    }

    if let Some(location) = &options.volume_backups.volume_backup_repository {
        let password =
            read_password(options.volume_backups.volume_backup_password_file.as_deref())?;
        let destination = Destination::resolve(location).context("volume-backup-repository")?;
        settings.volumes =
            Some(Destination { password: password.or(generated_password(store)), ..destination });
    }

    settings.schedules.clone_from(&options.shown_flags);
    settings
        .schedules
        .retain(|key, value| BACKUP_SCHEDULE_KEYS.contains(&key.as_str()) && !value.is_empty());
    Ok(settings)
}

pub(super) fn read_password(file: Option<&Path>) -> anyhow::Result<Option<String>> {
    let Some(file) = file else { return Ok(None) };
    let text = text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned()))
}

/// Returns the password that the leader has generated for a repository without a password file.
pub(super) fn generated_password(store: &Store) -> Option<String> {
    let key = storage::key("secrets", "", SYSTEM_NAMESPACE, PASSWORD_SECRET);
    let secret: Secret =
        serde_json::from_slice(&store.view(Keyspace::Kubernetes).get(&key)?.value).ok()?;
    Some(str::from_utf8(&secret.data?.get(PASSWORD_KEY)?.0).ok()?.trim().to_owned())
}
