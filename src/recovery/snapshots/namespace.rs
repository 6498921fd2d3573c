//! The endpoint that reads one namespace out of a stored snapshot.
//!
//! Its answer has Secrets, so it serves only those who may download a whole snapshot. It answers only from a
//! file that it has verified to the end, and never passes over one that it cannot read.

use std::cmp::Reverse;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use http::Method;
use tokio::sync::Mutex;

use super::format::{Reader, SnapshotPart, read_passphrase_file};
use super::protection::MissingPassphrase;
use super::schedule::ScheduleConfig;
use super::storage::{Name, Storage};
use super::{identity, passphrase};
use crate::api::authn::MASTERS;
use crate::api::masters::records;
use crate::api::object_store::decode;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::api::storage::key;
use crate::model::saved_namespace::{RESTORING, SavedNamespace};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::{Import, KeyRange, Keyspace, Store, View};

pub(crate) struct NamespaceSnapshots {
    pub store: Store,
    /// A directory or an S3 URL.
    pub location: String,
    pub passphrase_file: Option<PathBuf>,
    /// The configured schedule, unless it is off.
    pub plan: Option<ScheduleConfig>,
    /// Held while a snapshot is read, because all of it is then in memory.
    pub reading: Arc<Mutex<()>>,
}

/// Marks an error of the directory or the bucket, which is no mistake of the client.
#[derive(Debug, thiserror::Error)]
#[error("the snapshots' storage is unavailable")]
struct StorageUnavailable;

impl NamespaceSnapshots {
    async fn find(
        &self,
        namespace: &str,
        wanted: &str,
        stack: Option<(&str, jiff::Timestamp)>,
    ) -> anyhow::Result<SavedNamespace> {
        let storage = self.storage(wanted)?;
        let location = self.describe(&storage);

        let mut names: Vec<Name> = storage
            .list()
            .await
            .context(StorageUnavailable)?
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        if wanted.is_empty() {
            let clusters = self.own_clusters();
            names.retain(|name| clusters.iter().any(|id| name.belongs_to_cluster(id)));
        } else {
            names.retain(|name| name.to_string() == wanted);
        }
        if names.is_empty() {
            let which = if wanted.is_empty() { "of this cluster" } else { wanted };
            bail!(
                "there is no snapshot {which} in {location}; see `clusterd snapshot ls` on each master"
            );
        }

        // A restore raises the revision, so this also orders the snapshots of ancestors.
        names.sort_by_key(|name| Reverse((name.revision, name.taken_at)));
        for name in names {
            let found = self.read(&storage, &name, namespace).await.with_context(|| {
                format!("cannot read {name} in {location}; --snapshot chooses another")
            })?;
            if let Some(saved) =
                found.filter(|saved| stack.is_none_or(|(name, at)| saved.stack(name, at).is_some()))
            {
                let snapshot = name.to_string();
                return Ok(SavedNamespace { snapshot, location, taken_at: name.taken_at, ..saved });
            }
        }

        if let Some((name, at)) = stack {
            bail!("no snapshot in {location} has a revision that the stack {name} had at {at:.0}");
        }
        let which = if wanted.is_empty() { "every snapshot" } else { wanted };
        bail!(
            "namespace {namespace} is absent, terminating or half restored in {which} in {location}; see \
             `clusterd snapshot ls` on each master"
        )
    }

    /// Returns where to look for the snapshot `wanted`, or for the newest if that is empty. While the
    /// configured location is refused, the cluster's own snapshots are in the data directory.
    fn storage(&self, wanted: &str) -> anyhow::Result<Storage> {
        let records = self.store.view(Keyspace::Internal);
        match self.plan.as_ref().map(|plan| plan.in_effect(&records)) {
            Some((plan, Some(MissingPassphrase::Refused(_))))
                if Path::new(&plan.location).join(wanted).exists() =>
            {
                Ok(plan.storage)
            }
            _ => Storage::parse(&self.location),
        }
    }

    /// Returns the IDs of this cluster and its ancestors. Others may share the location.
    fn own_clusters(&self) -> Vec<String> {
        let identity = identity::read(&self.store).identity;
        [identity.ancestors, vec![identity.id, self.store.cluster_id().to_owned()]].concat()
    }

    fn describe(&self, storage: &Storage) -> String {
        match (storage, records::list(&self.store).remove(&self.store.member_id())) {
            (Storage::Directory(_), Some(master)) => format!("{storage} on master {}", master.name),
            _ => storage.to_string(),
        }
    }

    async fn read(
        &self,
        storage: &Storage,
        name: &Name,
        namespace: &str,
    ) -> anyhow::Result<Option<SavedNamespace>> {
        let passphrase_file = match (&self.passphrase_file, storage) {
            (None, Storage::Directory(dir)) => Some(passphrase::file_in(dir)),
            (configured, _) => configured.clone(),
        };
        let namespace = namespace.to_owned();

        // The thread keeps the turn, since it goes on if the client leaves.
        let turn = self.reading.clone().lock_owned().await;
        let input = storage.open(name).await.context(StorageUnavailable)?.reader;
        spawn_blocking(move || {
            let _turn = turn;
            extract(&load(input, passphrase_file.as_deref())?, &namespace)
        })
        .await?
    }
}

/// Decrypts and verifies a whole snapshot, and returns its objects. Does blocking I/O.
pub(crate) fn load(
    input: Box<dyn Read + Send>,
    passphrase_file: Option<&Path>,
) -> anyhow::Result<View> {
    let mut reader = Reader::open(input)?;
    if reader.header().passphrase.is_some() {
        let passphrase = read_passphrase_file(passphrase_file)?
            .context("it is encrypted, and this master has no snapshot-passphrase-file")?;
        reader.set_passphrase(&passphrase)?;
    }

    let mut import = Import::default();
    while let Some(part) = reader.part()? {
        if let SnapshotPart::Store(rows) = part {
            import.add_chunk(&rows)?;
        }
    }
    Ok(import.into_view(Keyspace::Kubernetes)?)
}

/// Returns `None` unless the snapshot has all of the namespace.
fn extract(view: &View, name: &str) -> anyhow::Result<Option<SavedNamespace>> {
    let Some(entry) = view.get(&key("namespaces", "", "", name)) else { return Ok(None) };
    let namespace = decode(&entry.value)?;
    let is_partial = meta::annotations(&namespace).is_some_and(|all| all.contains_key(RESTORING));
    if is_partial || meta::is_deleting(&namespace) {
        return Ok(None);
    }

    let mut saved = SavedNamespace { namespace, ..SavedNamespace::default() };
    for entry in view.range(&KeyRange::all(), None) {
        let mut segments = entry.key.split(|byte| *byte == b'/');
        let resource = segments.next().unwrap_or_default();
        if segments.next() != Some(name.as_bytes()) || resource == b"events" {
            continue;
        }

        let object = decode(&entry.value)?;
        let volume = meta::text(&object, &["spec", "volumeName"]);
        if resource == b"persistentvolumeclaims"
            && let Some(volume) = view.get(&key("persistentvolumes", "", "", volume))
        {
            saved.volumes.push(serde_json::from_slice(&volume.value)?);
        }
        saved.objects.push(object);
    }
    Ok(Some(saved))
}

#[async_trait]
impl Endpoint for NamespaceSnapshots {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::GET {
            return Err(request.unknown_method());
        }
        if !request.user.groups.iter().any(|group| group == MASTERS) {
            let reason =
                format!("only members of {MASTERS} may restore a namespace from a snapshot");
            return Err(Status::failure(403, "Forbidden", reason));
        }

        let namespace = request.query.get("namespace");
        let stack = crate::object::time::parse(request.query.get("at"))
            .map(|at| (request.query.get("stack"), at));
        let saved = self.find(namespace, request.query.get("snapshot"), stack).await;
        let saved = saved.map_err(|error| match error.is::<StorageUnavailable>() {
            true => Status::unavailable(format!("{error:#}")),
            false => Status::bad_request(format!("{error:#}")),
        })?;

        let user = &request.user.name;
        tracing::info!(%user, namespace, snapshot = saved.snapshot, "serving a namespace of a snapshot");
        serde_json::to_value(saved).map_err(Status::internal)
    }
}
