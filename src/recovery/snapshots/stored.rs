//! The endpoint that lists a master's stored snapshots and saves a new one, for the dashboard.
//!
//! It never returns a snapshot's content, so the right to use its non-resource URL is enough.

use std::io::Write;
use std::path::PathBuf;

use anyhow::ensure;
use async_trait::async_trait;
use http::Method;
use serde_json::json;
use tokio::sync::Mutex;

use super::format::read_passphrase_file;
use super::protection::is_in_data_dir;
use super::schedule::ScheduleConfig;
use super::source::Source;
use super::storage::{Name, Storage};
use crate::api::masters::records;
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::object::status::{Result, Status};
use crate::object::{Value, time};
use crate::store::{self, Keyspace};

/// The path of [`StoredSnapshots`].
pub(crate) const PATH: &str = "/clusterd/v1/snapshots";

/// The server's snapshot flags.
pub(crate) struct Settings {
    /// A directory or an S3 URL.
    pub(crate) location: String,
    pub(crate) schedule: Option<String>,
    pub(crate) retention: usize,
    pub(crate) passphrase_file: Option<PathBuf>,
    pub(crate) data_dir: PathBuf,
    /// The configured schedule, unless it is off.
    pub(crate) plan: Option<ScheduleConfig>,
}

/// GET lists the snapshots in this master's snapshot location. POST saves a manual one there.
pub(crate) struct StoredSnapshots {
    source: Source,
    settings: Settings,
    /// Held while a snapshot is saved, because each one reads the whole store.
    saving: Mutex<()>,
}

impl StoredSnapshots {
    pub(crate) fn new(source: Source, settings: Settings) -> Self {
        Self { source, settings, saving: Mutex::new(()) }
    }

    /// Returns where the master saves snapshots, and the file with the generated passphrase of the
    /// scheduled ones if they have one.
    fn location(&self) -> anyhow::Result<(Storage, Option<PathBuf>)> {
        let Some(configured) = &self.settings.plan else {
            return Ok((Storage::parse(&self.settings.location)?, None));
        };

        let (plan, _) = configured.in_effect(&self.source.store.view(Keyspace::Internal));
        let generated = if plan.generates_passphrase { plan.passphrase_file } else { None };
        Ok((plan.storage, generated))
    }

    async fn list(&self) -> anyhow::Result<Value> {
        let (storage, generated) = self.location()?;
        let entry = |(name, size): &(Name, u64)| {
            json!({"name": name.to_string(), "revision": name.revision, "sizeBytes": size,
                "takenAt": time::seconds(name.taken_at), "manual": name.manual})
        };
        let snapshots: Vec<Value> = storage.list().await?.iter().map(entry).collect();

        let store = &self.source.store;
        let master = records::list(store).remove(&store.member_id()).unwrap_or_default();
        Ok(json!({
            "master": master.name,
            "location": storage.to_string(),
            "schedule": self.settings.schedule,
            "retention": self.settings.retention,
            "encrypted": self.settings.passphrase_file.is_some() || generated.is_some(),
            "generatedPassphraseFile": generated.as_ref().map(|file| file.to_string_lossy()),
            "snapshots": snapshots,
        }))
    }

    async fn save(&self) -> anyhow::Result<Value> {
        let (storage, _) = self.location()?;
        let passphrase = read_passphrase_file(self.settings.passphrase_file.as_deref())?;
        ensure!(
            passphrase.is_some() || is_in_data_dir(&storage, &self.settings.data_dir),
            "a snapshot in {storage} must be encrypted: run `clusterd backup enable URL`, or set \
             snapshot-passphrase-file on every master"
        );

        let taken = self.source.take(false).await?;
        let name = Name { manual: true, ..taken.name.clone() };
        let write = move |out: &mut dyn Write| taken.write(out, passphrase.as_ref());
        storage.save(&name, Box::new(write)).await?;

        tracing::info!(%name, %storage, "manual snapshot taken");
        Ok(json!({"name": name.to_string(), "location": storage.to_string()}))
    }
}

#[async_trait]
impl Endpoint for StoredSnapshots {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        let result = match request.method {
            Method::GET => self.list().await,
            Method::POST => {
                let Ok(_saving) = self.saving.try_lock() else {
                    let message = "this master is already saving a snapshot";
                    return Err(Status::failure(409, "Conflict", message));
                };
                self.save().await
            }
            _ => return Err(request.unknown_method()),
        };

        result.map_err(|error| match error.downcast_ref::<store::Error>() {
            Some(known) => failure(known.clone()),
            None => Status::internal(format!("{error:#}")),
        })
    }
}
