//! Brings the cache files up to date, behind the watches that they copy.
//!
//! Recording an event never waits for the disk, so a node whose disk hangs still follows its Services and
//! Ingresses. Meanwhile only the latest change of each object is kept in memory, and one thread is blocked.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::encryption::Cipher;
use super::journal::{self, Changes, Journal};
use crate::client::WatchEvent;
use crate::stdx::migrations::LocalMigration;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Minimum interval between writes. It is short because a node that restarts without a reachable master
/// overwrites its kernel network rules from the cache, even if the cache is older.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which an unfinished write is reported.
const HUNG_DISK_TIME: Duration = Duration::from_secs(30);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The cache file of one watch.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct CacheFile {
    pub path: PathBuf,
    /// Set if the objects are stored encrypted. An older release kept them in this file.
    pub clear_text_path: Option<PathBuf>,
}

/// All objects of a watch at one revision.
pub(super) struct Listing {
    pub revision: u64,
    pub objects: Vec<Bytes>,
}

enum Start {
    Replace(Listing),
    Resume { revision: u64 },
}

/// What a cache file still lacks.
#[derive(Default)]
struct Backlog {
    start: Option<Start>,
    changes: Changes,
    has_ended: bool,
}

struct OpenFile {
    journal: Journal,
    cipher: Option<Cipher>,
}

type OpenFiles = HashMap<CacheFile, OpenFile>;

#[derive(Clone, Copy, PartialEq)]
enum Extent {
    /// A newer revision alone waits, so that a node at rest does not write to its disk for each bookmark.
    Objects,
    Everything,
}

pub(super) struct Writer {
    backlogs: Mutex<HashMap<CacheFile, Backlog>>,
    has_work: Notify,
    /// Locked by the thread that uses the disk.
    open_files: Arc<tokio::sync::Mutex<OpenFiles>>,
    job: BackgroundJob,
}

impl Writer {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            backlogs: Mutex::default(),
            has_work: Notify::new(),
            open_files: Arc::default(),
            job: BackgroundJob::new(JobKind::OFFLINE_CACHE),
        })
    }

    pub fn replace(&self, file: &CacheFile, listing: Listing) {
        self.update(file, |backlog| *backlog = Backlog::starting(Start::Replace(listing)));
    }

    /// Continues a file for a watch that resumes at `revision`. A file that ends earlier is removed, because
    /// the watch will never deliver the events in between.
    pub fn resume(&self, file: &CacheFile, revision: u64) {
        self.update(file, |backlog| match backlog.changes.revision >= revision {
            true => backlog.has_ended = false,
            false => *backlog = Backlog::starting(Start::Resume { revision }),
        });
    }

    pub fn record(&self, file: &CacheFile, event: &WatchEvent) {
        self.update(file, |Backlog { changes, .. }| match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => changes.put(object),
            WatchEvent::Deleted(object) => changes.remove(object),
            WatchEvent::Bookmark { resource_version, .. } => changes.advance(*resource_version),
        });
    }

    pub fn end(&self, file: &CacheFile) {
        self.update(file, |backlog| backlog.has_ended = true);
    }

    fn update(&self, file: &CacheFile, change: impl FnOnce(&mut Backlog)) {
        let mut backlogs = self.backlogs.lock();
        let backlog = backlogs.entry(file.clone()).or_default();

        change(backlog);
        if backlog.is_due() {
            self.has_work.notify_one();
        }
    }

    /// Returns a file's objects with all recorded changes, or `None` if it is missing or unreadable.
    pub async fn read(self: &Arc<Self>, file: CacheFile) -> Option<Listing> {
        self.write_and_then(Extent::Objects, move || file.read()).await.flatten()
    }

    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        stop.run_until_cancelled(self.write_when_due()).await;

        if timeout(SHUTDOWN_TIMEOUT, self.flush()).await.is_err() {
            tracing::warn!(
                "stopping without the last changes of the watch cache, because the disk is slow"
            );
        }
    }

    pub async fn flush(self: &Arc<Self>) {
        self.write_and_then(Extent::Everything, || ()).await;
    }

    async fn write_when_due(self: &Arc<Self>) {
        loop {
            self.has_work.notified().await;

            let mut write = pin!(self.write_and_then(Extent::Objects, || ()));
            if timeout(HUNG_DISK_TIME, &mut write).await.is_err() {
                let error = format!(
                    "the data directory's disk has not finished a write in {HUNG_DISK_TIME:?}"
                );
                self.report(Err(io::Error::other(error)));
                write.await;
            }
            sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Writes the backlogs, and then runs `work` on the same thread. Cancelling the call loses nothing.
    async fn write_and_then<T: Send + 'static>(
        self: &Arc<Self>,
        extent: Extent,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let mut open_files = self.open_files.clone().lock_owned().await;
        let this = self.clone();

        let task = spawn_blocking(move || {
            this.write_backlogs(extent, &mut open_files);
            work()
        });
        task.await.ok()
    }

    fn write_backlogs(&self, extent: Extent, open_files: &mut OpenFiles) {
        let is_due =
            |_: &CacheFile, backlog: &mut Backlog| extent == Extent::Everything || backlog.is_due();
        let due: Vec<_> = self.backlogs.lock().extract_if(is_due).collect();

        for (file, Backlog { start, changes, has_ended }) in due {
            let open = open_files.remove(&file);
            let open = start.map_or(Ok(open), |start| file.open(start));

            // A journal that has failed has removed its file, and the next relist creates a new one.
            let Some(open) = open.transpose() else { continue };
            self.report(open.and_then(|mut open| {
                open.append(changes)?;
                if !has_ended {
                    open_files.insert(file, open);
                }
                Ok(())
            }));
        }
    }

    /// Records the result of a write to the cache directory.
    pub fn report(&self, result: io::Result<()>) {
        self.job.record(&result);
        if let Err(error) = result {
            tracing::warn!(%error, "failed to persist watch cache");
        }
    }

    /// Keeps the writer from the disk until the result is dropped.
    #[cfg(test)]
    pub(crate) async fn hang(&self) -> impl Drop {
        self.open_files.lock().await
    }
}

impl Backlog {
    fn starting(start: Start) -> Self {
        let (Start::Replace(Listing { revision, .. }) | Start::Resume { revision }) = start;
        Self { start: Some(start), changes: Changes::at(revision), has_ended: false }
    }

    fn is_due(&self) -> bool {
        self.start.is_some() || self.has_ended || !self.changes.objects.is_empty()
    }
}

impl CacheFile {
    /// Returns the cipher of an encrypted file, after converting the file of an older release.
    fn cipher(&self) -> io::Result<Option<Cipher>> {
        let Some(clear_text) = &self.clear_text_path else { return Ok(None) };

        let cipher = Cipher::load_or_create(self.path.parent().unwrap_or(Path::new("")))?;
        if LocalMigration::CachedSecrets.is_enabled() {
            cipher.encrypt_file(clear_text, &self.path)?;
        }
        Ok(Some(cipher))
    }

    fn open(&self, start: Start) -> io::Result<Option<OpenFile>> {
        let cipher = self.cipher()?;

        let journal = match start {
            Start::Replace(Listing { revision, mut objects }) => {
                encrypt(cipher.as_ref(), &mut objects);
                Some(Journal::replace(&self.path, revision, &objects)?)
            }
            Start::Resume { .. } if !self.path.exists() => None,
            // Not a failure of the background job: an outdated journal is normal after a crash.
            Start::Resume { revision } => Journal::resume(&self.path, revision)
                .inspect_err(|error| tracing::warn!(%error, "failed to resume the watch cache"))
                .ok(),
        };
        Ok(journal.map(|journal| OpenFile { journal, cipher }))
    }

    fn read(&self) -> Option<Listing> {
        let cipher = self.cipher().ok()?;
        let (revision, objects) = journal::load(&self.path).ok()?;

        let objects = match cipher {
            Some(cipher) => {
                objects.values().map(|envelope| cipher.decrypt(envelope)).collect::<Option<_>>()?
            }
            None => objects.into_values().collect(),
        };
        Some(Listing { revision, objects })
    }
}

impl OpenFile {
    fn append(&mut self, mut changes: Changes) -> io::Result<()> {
        encrypt(self.cipher.as_ref(), changes.objects.values_mut().flatten());
        self.journal.append(changes)
    }
}

fn encrypt<'a>(cipher: Option<&Cipher>, objects: impl IntoIterator<Item = &'a mut Bytes>) {
    let Some(cipher) = cipher else { return };
    for object in objects {
        *object = cipher.encrypt(object);
    }
}
