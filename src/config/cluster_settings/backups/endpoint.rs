//! The API of `clusterd backup`. Any master serves it. A POST takes a [`Command`].

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_trait::async_trait;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::files::{SNAPSHOTS, VOLUMES};
use super::kit::{Kit, VERIFIED, generated_password, read_password};
use super::settings::{Destination, FlagValues, Settings};
use crate::api::authn::MASTERS;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::config::ServerOptions;
use crate::config::cluster_settings::sharing::MasterState;
use crate::config::cluster_settings::sharing::files::{ConfigFiles, new_id};
use crate::config::cluster_settings::sharing::follower::are_masters_reloading;
use crate::config::cluster_settings::sharing::records::{self, Shared};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::recovery::snapshots::storage::{Name, Storage};
use crate::recovery::volumes::try_repository;
use crate::stdx::crypto::aead;
use crate::stdx::ids;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::Store;

pub(crate) const PATH: &str = "/clusterd/v1/backup";

/// The time limit for testing new settings. It is shorter than the timeout of a request.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(45);
/// A week of hourly cluster snapshots, for a master without a schedule of its own.
const SNAPSHOT_SCHEDULE: &str = "1h";
const SNAPSHOT_RETENTION: usize = 168;

#[derive(Deserialize, Serialize)]
#[serde(tag = "action", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum Command {
    /// Asks for the [`Kit`] of the settings with which this master runs.
    Kit,
    /// Tests and shares new settings. The response is their [`Kit`].
    Enable { destination: Destination, may_relocate: bool },
    /// Asks for the [`MasterState`] of each master.
    Progress,
    /// Records that the kit with this fingerprint has opened the backups.
    Verified { fingerprint: String },
}

pub(crate) struct BackupEndpoint {
    pub options: Arc<ServerOptions>,
    pub store: Store,
}

#[async_trait]
impl Endpoint for BackupEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }
        if !request.user.groups.iter().any(|group| group == MASTERS) {
            let reason = format!(
                "the backups contain all secrets: only members of {MASTERS} may manage them"
            );
            return Err(Status::failure(403, "Forbidden", reason));
        }

        // The parser's message could quote an access key.
        let command = serde_json::from_value(request.body);
        let command =
            command.map_err(|_| Status::bad_request("this master does not know the command"))?;
        self.run(command)
            .await
            .map_err(|error| Status::failure(409, "Conflict", format!("{error:#}")))
    }
}

impl BackupEndpoint {
    async fn run(&self, command: Command) -> anyhow::Result<Value> {
        match command {
            Command::Kit => Ok(json!(self.kit().await?)),
            Command::Enable { destination, may_relocate } => {
                Ok(json!(self.enable(&destination, may_relocate).await?))
            }
            Command::Progress => Ok(json!(self.progress())),
            Command::Verified { fingerprint } => {
                ensure!(
                    self.kit().await?.fingerprint() == fingerprint,
                    "the kit does not have the settings with which this cluster runs now: write a new kit with \
                     `clusterd backup kit`"
                );
                records::write(&self.store, VERIFIED, &fingerprint).await.map(|()| Value::Null)
            }
        }
    }

    async fn kit(&self) -> anyhow::Result<Kit> {
        ensure!(!self.options.is_rehearsal, "this cluster is a rehearsal, which makes no backups");
        let options = self.options.clone();
        let store = self.store.clone();
        spawn_blocking(move || Kit::of(&options, &store)).await?
    }

    fn progress(&self) -> Vec<MasterState> {
        records::progress::<Settings>(&self.store)
    }

    async fn enable(&self, destination: &Destination, may_relocate: bool) -> anyhow::Result<Kit> {
        self.check_ready_for(destination)?;
        let revision = records::revision::<Settings>(&self.store).await?;
        let shared = records::shared::<Settings>(&self.store)
            .map(|shared| shared.settings)
            .unwrap_or_default();
        let mut kit = self.kit().await?;

        let [passphrase, password] = self.passwords(&kit.backups, &shared)?;
        let snapshots = destination.folder(SNAPSHOTS, passphrase);
        let volumes = destination.folder(VOLUMES, password);
        if let Some(old) = kit.backups.volumes.as_ref().or(shared.volumes.as_ref()) {
            ensure!(
                may_relocate || old.location == volumes.location,
                "volume backups go to {}. In another place, the cluster no longer sees those that it has made: \
                 copy them there, or accept that, and pass --relocate",
                old.location
            );
        }
        self.try_out(&snapshots, &volumes).await.context("nothing was changed")?;

        let mut settings =
            Settings { snapshots: Some(snapshots), volumes: Some(volumes), ..kit.backups.clone() };
        if self.options.snapshot_schedule.is_none() {
            let retention = self.options.snapshot_retention.max(SNAPSHOT_RETENTION);
            settings.schedules.insert("snapshot-schedule".to_owned(), SNAPSHOT_SCHEDULE.to_owned());
            settings.schedules.insert("snapshot-retention".to_owned(), retention.to_string());
        }

        // A new ID makes a master try again at once.
        let has_failed = self.progress().iter().any(|master| master.error.is_some());
        if settings != shared || settings != kit.backups || has_failed {
            records::share(
                &self.store,
                &Shared { id: new_id(), settings: settings.clone() },
                revision,
            )
            .await?;
            tracing::info!(
                location = destination.location,
                "changed the cluster's backup settings"
            );
        }

        kit.backups = settings;
        Ok(kit)
    }

    fn check_ready_for(&self, destination: &Destination) -> anyhow::Result<()> {
        ensure!(
            !are_masters_reloading(&self.store),
            "an upgrade or a CA rotation is running: wait for its end"
        );
        ensure!(
            self.options.effective_snapshot_schedule().is_some(),
            "this master runs with `snapshot-schedule: off`: remove that setting, and run `clusterd reload`"
        );
        ensure!(
            !Path::new(&destination.location).starts_with(&self.options.data_dir),
            "{} is in the data directory, and would be lost with it: choose another disk, or S3",
            destination.location
        );
        Ok(())
    }

    /// Returns the snapshots' passphrase and the volumes' password. A new one is generated only if the
    /// cluster has none. A passphrase that a master has stored beside its snapshots does not count, because
    /// whoever could read those knows it.
    fn passwords(&self, running: &Settings, shared: &Settings) -> anyhow::Result<[String; 2]> {
        let configured = read_password(self.options.snapshot_passphrase_file.as_deref())?;
        let [_, volumes] = running.passwords();
        let known =
            [[configured, volumes], shared.passwords(), [None, generated_password(&self.store)]];

        Ok([0, 1].map(|index| {
            let password = known.iter().find_map(|pair| pair[index].clone());
            password.unwrap_or_else(|| ids::hex(&aead::random::<32>()))
        }))
    }

    /// Uses the settings as this master would, from files that it then removes.
    async fn try_out(&self, snapshots: &Destination, volumes: &Destination) -> anyhow::Result<()> {
        let files = ConfigFiles::of(&self.options);
        let id = new_id();
        let flags = |name, destination: &Destination| {
            destination
                .to_flags(name, &|name, bytes| files.save_secret::<Settings>(&id, name, bytes))
        };

        let trial =
            async { try_storage(flags(SNAPSHOTS, snapshots)?, flags(VOLUMES, volumes)?).await };
        let result = tokio::time::timeout(TRIAL_TIMEOUT, trial).await;
        let removed = tokio::fs::remove_dir_all(files.secrets::<Settings>(&id)).await;

        result.ok().with_context(|| {
            format!("{} does not answer: check the endpoint and the firewall", snapshots.location)
        })??;
        Ok(removed?)
    }
}

async fn try_storage(snapshots: FlagValues, volumes: FlagValues) -> anyhow::Result<()> {
    try_all_requests(&snapshots.storage()?).await?;
    try_repository(volumes.repository()?).await.context(
        "cannot use the folder `volumes`. If it has the backups of another cluster, choose another prefix, or \
         restore that cluster with `clusterd snapshot restore --kit`",
    )
}

/// Writes, lists, reads and deletes a small object.
async fn try_all_requests(storage: &Storage) -> anyhow::Result<()> {
    const CONTENT: &str = "clusterd backup enable is testing this place.\n";
    let name = Name::new("trial", jiff::Timestamp::UNIX_EPOCH, rand::random::<u32>().into());
    storage
        .save(&name, Box::new(|out: &mut dyn Write| Ok(out.write_all(CONTENT.as_bytes())?)))
        .await?;

    let read_back = async {
        let is_listed = storage.list().await?.iter().any(|(listed, _)| *listed == name);
        let reader = storage.open(&name).await?.reader;
        let content = spawn_blocking(move || std::io::read_to_string(reader)).await??;
        ensure!(
            is_listed && content == CONTENT,
            "{storage} does not return what was written to it"
        );
        Ok(())
    };

    let result = read_back.await;
    result.and(storage.delete(&name).await)
}
