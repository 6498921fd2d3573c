//! Collects a snapshot's content: a point-in-time export of the store, and the keys and settings that all
//! masters share.
//!
//! Leaf certificates, member IDs and disk encryption keys are left out. They are specific to one machine,
//! and a restored cluster generates its own.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use http::Method;
use jiff::Timestamp;
use tokio_stream::wrappers::ReceiverStream;

use super::format::{Header, Passphrase, SnapshotPart, Writer};
use super::storage::Name;
use super::{chunks, restore};
use crate::api::authn::MASTERS;
use crate::api::body::{self, Reply};
use crate::api::masters::{ca_rotation, records};
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::certificates::Pki;
use crate::certificates::ca_hash::ca_cert_hash;
use crate::object::status::{Result, Status};
use crate::object::version::git_version;
use crate::object::{Value, time};
use crate::stdx::clock::SharedClock;
use crate::store::{Error, Export, KeyRange, Keyspace, Store};

/// The URL path for downloading a snapshot. Only cluster administrators may request this non-resource
/// URL.
pub const PATH: &str = "/clusterd/v1/snapshot";
/// Approximate size of the chunks into which the store's export is split in a snapshot.
const PART_BYTES: usize = 1024 * 1024;
/// Size of the chunks in which a snapshot download is streamed.
const CHUNK_BYTES: usize = 64 * 1024;

/// The state of a master from which snapshots are taken.
#[derive(Clone)]
pub struct Source {
    pub store: Store,
    pub pki: Arc<Pki>,
    /// The cluster settings.
    pub settings: Value,
    /// The additional names in this master's serving certificate.
    pub tls_san: Vec<String>,
    /// The configuration file, if any, which is included for reference.
    pub config: Option<PathBuf>,
    pub clock: SharedClock,
}

/// A captured snapshot that has not been written yet.
pub struct Snapshot {
    pub name: Name,
    header: Header,
    files: Vec<(&'static str, String)>,
    export: Export,
}

impl Source {
    /// Returns the names and addresses by which clients may reach the masters.
    fn master_names_and_addresses(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = self.tls_san.iter().cloned().collect();
        for master in records::list(&self.store).into_values().filter(|master| !master.removed) {
            names.extend(master.host_port().map(|(host, _)| host));
            names.insert(master.name);
        }
        names
    }

    /// Captures a snapshot that includes every acknowledged write. With `stale`, it captures this
    /// master's possibly outdated state instead, which needs no quorum.
    pub async fn take(&self, stale: bool) -> anyhow::Result<Snapshot> {
        if !stale {
            self.store
                .linearizable_view(Keyspace::Kubernetes)
                .await
                .context("failed to read the latest state of the cluster")?;
        }

        let export = self.store.export();
        let now = self.clock.now();
        let now = Timestamp::from_second(now.as_second())?;

        let mut files = vec![
            (restore::KEYS, serde_json::to_string(&self.pki.shared()?)?),
            (restore::SETTINGS, self.settings.to_string()),
        ];
        if let Some(path) = &self.config {
            // The configuration file is only for reference, so a snapshot without it is still complete.
            match crate::stdx::encoding::text::read(path) {
                Ok(text) => files.push((restore::CONFIG, text)),
                Err(error) => {
                    tracing::warn!(?path, %error, "failed to add the configuration file to the snapshot")
                }
            }
        }

        let view = export.view(Keyspace::Kubernetes);
        let mut objects = BTreeMap::new();
        for entry in view.range(&KeyRange::all(), None) {
            let resource = entry.key.split(|byte| *byte == b'/').next().unwrap_or_default();
            let resource = String::from_utf8_lossy(resource).into_owned();
            *objects.entry(resource).or_insert(0) += 1;
        }

        let header = Header {
            cluster: ca_cert_hash(self.pki.ca().certificate()),
            cluster_id: Some(self.store.cluster_id().to_owned()),
            names: self.master_names_and_addresses(),
            taken_at: time::seconds(now),
            version: git_version(),
            revision: view.revision(),
            objects,
            passphrase: None,
        };
        Ok(Snapshot { name: Name::of(&header)?, header, files, export })
    }
}

impl Snapshot {
    /// Writes the snapshot file, using blocking I/O.
    pub fn write(
        mut self,
        out: &mut dyn Write,
        passphrase: Option<&Passphrase>,
    ) -> anyhow::Result<()> {
        let mut writer = Writer::begin(out, &self.header, passphrase)?;
        for (name, text) in self.files {
            writer.part(&SnapshotPart::File(name.to_owned(), text))?;
        }
        while let Some(rows) = self.export.next_chunk(PART_BYTES)? {
            writer.part(&SnapshotPart::Store(rows))?;
        }
        writer.part(&SnapshotPart::End)?;
        writer.end().map(drop)
    }
}

#[async_trait]
impl Endpoint for Source {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        Err(request.unknown_method())
    }

    async fn reply(&self, request: EndpointRequest) -> Result<Reply> {
        if request.method != Method::GET {
            return Err(request.unknown_method());
        }

        // A snapshot contains the cluster's keys, so permission to get non-resource URLs is not enough.
        if !request.user.groups.iter().any(|group| group == MASTERS) {
            let reason = format!(
                "a snapshot contains all secrets: only members of {MASTERS} may download one"
            );
            return Err(Status::failure(403, "Forbidden", reason));
        }

        let taken = self.take(request.query.flag("stale")).await;
        let taken = taken.map_err(|error| match error.downcast_ref::<Error>() {
            Some(known) => failure(known.clone()),
            None => Status::internal(format!("{error:#}")),
        })?;
        tracing::info!(user = %request.user.name, "serving a snapshot download");

        // Without a quorum nothing can be recorded, and a stale snapshot is then the last resort.
        let recipient = format!("the user {}, in a snapshot", request.user.name);
        match ca_rotation::note_keys_given_to(&self.store, &recipient).await {
            Err(error) if request.query.flag("stale") => {
                tracing::warn!(%error, "failed to record a snapshot download in the CA rotation");
            }
            noted => noted?,
        }

        let write = move |out: &mut dyn Write| taken.write(out, None);
        let chunks = ReceiverStream::new(chunks::spawn_producer(Box::new(write), CHUNK_BYTES));
        let mut reply = Reply::new(body::stream(chunks.map(|chunk| chunk.map(Bytes::from))));
        let kind = http::HeaderValue::from_static("application/octet-stream");
        reply.headers_mut().insert(http::header::CONTENT_TYPE, kind);
        Ok(reply)
    }
}
