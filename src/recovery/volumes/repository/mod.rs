//! Access to the backup repository.

mod backup;
mod expiry;
pub(super) mod images;
mod maintenance;
mod repaired;
mod requested;

use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

pub(super) use self::backup::{back_up, backed_up_with, has_lost_newest};
pub(super) use self::maintenance::start;
pub(super) use self::requested::RecentBackups;
use super::calls::run_here;
use super::error::{Error, Result};
use super::settings::RepositoryAccess;
use super::state::State;
use super::volume::fetch_optional;
use crate::client::{SharedClient, Target, WriteOptions};
use crate::model::volume_operations::{PASSWORD_KEY, PASSWORD_SECRET};
use crate::object::Status;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::crypto::aead;
use crate::stdx::ids;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::volume_worker::creation;
use crate::volume_worker::job::{Backup, Job, Origin, Repository};

/// Returns the repository with its current credentials.
pub(super) async fn access(state: &State) -> Result<Repository> {
    let access = read_settings(state).await?;

    let password = match access.password {
        Some(password) => password,
        None => generated_password(&state.client).await?,
    };
    Ok(Repository { location: access.location, password })
}

async fn read_settings(state: &State) -> Result<RepositoryAccess> {
    let read = state.backups.as_ref().ok_or(Error::NoRepository)?.access.clone();
    let access = spawn_blocking(move || read()).await.map_err(Status::internal)?;
    access.map_err(Error::Settings)
}

/// Fails unless there is a repository whose backups are known.
pub(super) fn check_ready(state: &State) -> Result<()> {
    state.backups.as_ref().ok_or(Error::NoRepository)?;
    state.catalog.check_listed()
}

/// Lists a repository from this host, apart from any cluster.
pub(crate) async fn list_backups(access: RepositoryAccess) -> anyhow::Result<Vec<Backup>> {
    Ok(serde_json::from_slice(&run_alone(access, |repository| Job::List { repository }).await?)?)
}

/// Fails unless this host could use or create a repository with these settings. It stores nothing.
pub(crate) async fn try_repository(access: RepositoryAccess) -> anyhow::Result<()> {
    match creation::is_vacant(&*access.files).await? {
        true => run_alone(access, |repository| Job::Seed { repository }).await.map(drop),
        false => list_backups(access).await.map(drop),
    }
}

async fn run_alone(access: RepositoryAccess, job: fn(Repository) -> Job) -> anyhow::Result<Bytes> {
    let repository =
        Repository { location: access.location, password: access.password.unwrap_or_default() };
    match run_here(&job(repository)).await {
        Err(Error::Job { message, .. }) => anyhow::bail!(message),
        result => Ok(result?),
    }
}

/// Notes that a restore or a repair has met damage in a backup of this volume.
pub(super) fn report_damage(state: &State, volume: &Origin) {
    state.damage.report(volume, maintenance::PARTS);
    state.lanes.wake(&ObjectKey::new(&volume.namespace, &volume.claim), Duration::ZERO);
}

async fn generated_password(client: &SharedClient) -> Result<String> {
    let key = ObjectKey::new(SYSTEM_NAMESPACE, PASSWORD_SECRET);
    if let Some(secret) = fetch_optional::<Secret>(client, &key).await? {
        let bytes = secret.data.unwrap_or_default().remove(PASSWORD_KEY).unwrap_or_default();
        let text = String::from_utf8(bytes.0).ok().filter(|text| !text.trim().is_empty());
        let missing = anyhow::anyhow!("the Secret {key} has no text under the key {PASSWORD_KEY}");
        return text.map(|text| text.trim().to_owned()).ok_or(Error::Settings(missing));
    }

    let password = ids::hex(&aead::random::<32>());
    let mut secret = Secret { immutable: Some(true), ..Secret::default() };
    secret.metadata.name = Some(key.name);
    secret.data = Some([(PASSWORD_KEY.to_owned(), ByteString(password.clone().into()))].into());

    let target = Target::all(&Secret::gvr(), SYSTEM_NAMESPACE);
    client.create(&target, secret.to_value(), &WriteOptions::default()).await?;
    tracing::info!(
        "generated the password of the volume backups; keep the output of `clusterd ctl volume password` \
         outside the cluster"
    );
    Ok(password)
}
