//! What a master makes snapshots of: one moment of the store, and what the cluster's masters have in
//! common beside it.
//!
//! Why these and not the whole data directory: leaf certificates, member numbers and disk keys are
//! one machine's; a restored cluster makes its own.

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

use super::format::{Header, Part, Passphrase, Writer};
use super::storage::Name;
use super::{chunks, restore};
use crate::api::authn::MASTERS;
use crate::api::body::{self, Reply};
use crate::api::data::failure;
use crate::api::masters::records;
use crate::api::pki::Pki;
use crate::api::pki::pin::pin_of;
use crate::api::server::own::{Endpoint, Question};
use crate::object::status::{Result, Status};
use crate::object::version::git_version;
use crate::object::{Value, time};
use crate::stdx::clock::SharedClock;
use crate::store::{Error, Export, KeyRange, Keyspace, Store};

/// Where a running cluster hands out its snapshot. A path beside the API's resources, so only who
/// may do everything may ask.
pub const PATH: &str = "/clusterd/v1/snapshot";
/// Bytes of the store in one part, about.
const PART_BYTES: usize = 1024 * 1024;
/// Bytes that are handed to the connection at once.
const PIECE_BYTES: usize = 64 * 1024;

/// A master's things.
#[derive(Clone)]
pub struct Source {
    /// The store.
    pub store: Store,
    /// The authorities and the key of tokens.
    pub pki: Arc<Pki>,
    /// What is the same on all machines of the cluster.
    pub settings: Value,
    /// What this master's certificate names beside what it finds by itself.
    pub tls_san: Vec<String>,
    /// The configuration file, if there is one; kept for reference.
    pub config: Option<PathBuf>,
    /// Time.
    pub clock: SharedClock,
}

/// One moment, about to be written.
pub struct Taken {
    /// What it is called.
    pub name: Name,
    header: Header,
    files: Vec<(&'static str, String)>,
    export: Export,
}

impl Source {
    /// Names and addresses under which clients may know one of the masters.
    fn names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = self.tls_san.iter().cloned().collect();
        for master in records::list(&self.store).into_values().filter(|master| !master.removed) {
            names.extend(master.place().map(|(host, _)| host));
            names.insert(master.name);
        }
        names
    }

    /// Takes the moment that is now. It holds every write acknowledged before, unless `stale`: then
    /// it is what this master knows, also without a majority of the others.
    pub async fn take(&self, stale: bool) -> anyhow::Result<Taken> {
        if !stale {
            self.store
                .linearizable_view(Keyspace::Kubernetes)
                .await
                .context("this master cannot say what the cluster's newest state is")?;
        }
        let (export, now) = (self.store.export(), self.clock.now());
        let now = Timestamp::from_second(now.as_second())?;
        let mut files = vec![
            (restore::KEYS, serde_json::to_string(&self.pki.shared()?)?),
            (restore::SETTINGS, self.settings.to_string()),
        ];
        if let Some(path) = &self.config {
            // For reference only: without it a snapshot is as good.
            match std::fs::read_to_string(path) {
                Ok(text) => files.push((restore::CONFIG, text)),
                Err(error) => tracing::warn!("the snapshot is without {path:?}: {error}"),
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
            cluster: pin_of(self.pki.ca().certificate()),
            cluster_id: Some(self.store.cluster_id().to_owned()),
            names: self.names(),
            taken_at: time::seconds(now),
            version: git_version(),
            revision: view.revision(),
            objects,
            passphrase: None,
        };
        Ok(Taken { name: Name::of(&header)?, header, files, export })
    }
}

impl Taken {
    /// Writes it; blocks.
    pub fn write(
        mut self,
        out: &mut dyn Write,
        passphrase: Option<&Passphrase>,
    ) -> anyhow::Result<()> {
        let mut writer = Writer::begin(out, &self.header, passphrase)?;
        for (name, text) in self.files {
            writer.part(&Part::File(name.to_owned(), text))?;
        }
        while let Some(rows) = self.export.part(PART_BYTES)? {
            writer.part(&Part::Store(rows))?;
        }
        writer.part(&Part::End)?;
        writer.end().map(drop)
    }
}

#[async_trait]
impl Endpoint for Source {
    async fn answer(&self, question: Question) -> Result<Value> {
        Err(question.unknown_method())
    }

    async fn reply(&self, question: Question) -> Result<Reply> {
        if question.method != Method::GET {
            return Err(question.unknown_method());
        }
        // It holds the cluster's keys: to read any path is not enough.
        if !question.user.groups.iter().any(|group| group == MASTERS) {
            let why = format!("a snapshot holds every secret: only members of {MASTERS} get one");
            return Err(Status::failure(403, "Forbidden", why));
        }
        let taken = self.take(question.query.flag("stale")).await;
        let taken = taken.map_err(|error| match error.downcast_ref::<Error>() {
            Some(known) => failure(known.clone()),
            None => Status::internal(format!("{error:#}")),
        })?;
        tracing::info!(user = %question.user.name, "a snapshot is taken");
        let write = move |out: &mut dyn Write| taken.write(out, None);
        let pieces = ReceiverStream::new(chunks::beside(Box::new(write), PIECE_BYTES));
        let mut reply = Reply::new(body::stream(pieces.map(|piece| piece.map(Bytes::from))));
        let kind = http::HeaderValue::from_static("application/octet-stream");
        reply.headers_mut().insert(http::header::CONTENT_TYPE, kind);
        Ok(reply)
    }
}
