//! Where backups go, with everything that is needed to read them on any host.
//!
//! The types have no `Debug`, so that their passwords cannot reach a log.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::config::volume_backups::read_access;
use crate::recovery::snapshots::s3::{Bucket, with_parameter};
use crate::recovery::snapshots::storage::Storage;
use crate::recovery::volumes::RepositoryAccess;

/// Stores a secret under a name, and returns the path from which it can be read.
pub(crate) type SaveFile<'a> = &'a dyn Fn(&str, &[u8]) -> io::Result<String>;

#[derive(Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Settings {
    pub snapshots: Option<Destination>,
    pub volumes: Option<Destination>,
    /// The values of [`crate::config::BACKUP_SCHEDULE_KEYS`]. With shorter retention, a restored cluster
    /// would remove backups that its original has kept.
    pub schedules: BTreeMap<String, String>,
}

/// A directory or a bucket.
#[derive(Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Destination {
    /// An absolute path, or an `s3://` URL with its region and endpoint.
    pub location: String,
    /// What the backups are encrypted with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key: Option<AccessKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AccessKey {
    id: String,
    secret: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_token: Option<String>,
}

/// A [`Destination`] as flags name it.
pub(crate) struct FlagValues {
    pub location: String,
    pub password_file: Option<String>,
}

impl Settings {
    /// Returns the snapshots' passphrase and the volumes' password.
    pub(crate) fn passwords(&self) -> [Option<String>; 2] {
        [&self.snapshots, &self.volumes].map(|destination| destination.as_ref()?.password.clone())
    }
}

impl Destination {
    /// Reads what a location takes from files and from the environment. Does blocking I/O.
    pub(crate) fn resolve(location: &str) -> anyhow::Result<Self> {
        if !location.starts_with("s3:") {
            ensure!(
                location.starts_with('/'),
                "expected s3://BUCKET/PREFIX, or the absolute path of a directory"
            );
            return Ok(Self {
                location: location.trim_end_matches('/').to_owned(),
                ..Self::default()
            });
        }

        let bucket = Bucket::parse(location)?;
        let access = bucket.for_volumes()?;
        Ok(Self {
            location: bucket.portable_url(),
            password: None,
            access_key: Some(AccessKey {
                id: access.key_id,
                secret: access.secret_key,
                session_token: access.session_token,
            }),
            ca_certificates: access.ca_pem,
        })
    }

    /// Returns a folder of this destination, whose backups have `password`.
    pub(super) fn folder(&self, name: &str, password: String) -> Self {
        let location = match self.location.split_once('?') {
            Some((path, query)) if self.access_key.is_some() => {
                format!("{}/{name}?{query}", path.trim_end_matches('/'))
            }
            _ => format!("{}/{name}", self.location),
        };
        Self { location, password: Some(password), ..self.clone() }
    }

    /// Saves the secrets in files whose names begin with `name`.
    pub(crate) fn to_flags(&self, name: &str, save: SaveFile<'_>) -> io::Result<FlagValues> {
        let save = |part: &str, text: &str| save(&format!("{name}-{part}"), text.as_bytes());

        let mut location = self.location.clone();
        if let Some(key) = &self.access_key {
            location =
                with_parameter(&location, "credentials", &save("credentials", &key.to_ini())?);
        }
        if let Some(certificates) = &self.ca_certificates {
            location = with_parameter(&location, "ca", &save("ca", certificates)?);
        }

        let password_file = self.password.as_ref().map(|password| save("password", password));
        Ok(FlagValues { location, password_file: password_file.transpose()? })
    }
}

impl AccessKey {
    fn to_ini(&self) -> String {
        let mut text = format!(
            "[default]\naws_access_key_id = {}\naws_secret_access_key = {}\n",
            self.id, self.secret
        );
        text.extend(
            self.session_token.iter().map(|token| format!("aws_session_token = {token}\n")),
        );
        text
    }
}

impl FlagValues {
    pub(crate) fn password_path(&self) -> Option<&Path> {
        self.password_file.as_deref().map(Path::new)
    }

    pub(crate) fn storage(&self) -> anyhow::Result<Storage> {
        Storage::parse(&self.location)
    }

    pub(crate) fn repository(&self) -> anyhow::Result<RepositoryAccess> {
        read_access(&self.location, self.password_path())
    }
}
