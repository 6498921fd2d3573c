//! A persistent watch cache, which lets a node restart while no master is reachable.
//!
//! It wraps a `Client`, so informers need not know about it. Watch events are written to disk. If a new
//! watch cannot reach a server, it replays the cached objects and their revision. The next watch resumes
//! from that revision, and the server either sends the missed changes or responds with 410, which causes
//! a relist. Writes are never queued: they fail and the caller retries.
//!
//! Service account token responses are cached too, because a crashed container cannot be restarted
//! without its token. Secrets and Traefik's Middlewares are encrypted.
//!
//! File names and contents are a stored format.

mod encryption;
mod journal;
mod names;
mod writer;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::encryption::KEY_FILE;
use self::writer::{CacheFile, Listing, Writer};
use super::error::is_retryable;
use super::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WatchEvent,
    WriteOptions,
};
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// How long to wait for a new watch to be established before replaying the cache.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the cached objects before asking the server again.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(15);
/// Backoff between attempts to reach an unavailable server. Its maximum is short, because a node that comes
/// back from a partition may be running pods that have been replaced.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// Interval between scans for unused cache files.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// How long a cache file must be unused before it is removed. A watcher that cannot reach a server
/// retries at shorter intervals, so its file is kept.
const UNUSED_AGE_MAX: Duration = Duration::from_secs(5 * 60);
/// The age at which a cached service account token is removed. Tokens are refreshed at least daily, so an
/// older one belongs to a deleted pod.
const TOKEN_AGE_MAX: Duration = Duration::from_secs(2 * 86_400);

/// A `Client` that persists watches and service account tokens, and serves them while offline.
#[derive(Clone)]
pub struct CachingClient {
    inner: SharedClient,
    cache: Arc<CacheDir>,
}

/// The cache directory, and a record of which files in it are in use.
struct CacheDir {
    dir: PathBuf,
    opened: Instant,
    files: Mutex<HashMap<String, FileUsage>>,
    /// The time at which any watch last received an event.
    last_event: Mutex<Option<Instant>>,
    retries: WatchRetries,
    writer: Arc<Writer>,
}

/// The retry state that all watchers of an unavailable API server share.
#[derive(Default)]
struct WatchRetries {
    /// Held for one delay and one attempt. It is fair, so a resource that keeps failing blocks no other.
    turn: tokio::sync::Mutex<()>,
    /// The number of turns since a server last answered.
    failures: AtomicU32,
    server_answered: Notify,
}

struct FileUsage {
    /// Whether a watch currently has exclusive write access to this cache file.
    locked: bool,
    last_used: Instant,
}

impl CachingClient {
    /// Wraps the client `inner` with a cache in the directory `dir`, which is created with mode 0700.
    pub fn open(inner: SharedClient, dir: &Path, tasks: &Tasks) -> std::io::Result<Self> {
        use std::os::unix::fs::DirBuilderExt;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;

        let cache = Arc::new(CacheDir {
            dir: dir.to_owned(),
            opened: Instant::now(),
            files: Mutex::default(),
            last_event: Mutex::default(),
            retries: WatchRetries::default(),
            writer: Writer::new(),
        });

        let writer = cache.writer.clone();
        tasks.spawn("watch cache writer", RESTART, move |stop| writer.clone().run(stop).map(Ok));

        let cleanup_cache = cache.clone();
        tasks.spawn("watch cache cleanup", RESTART, move |stop| {
            let cache = cleanup_cache.clone();
            async move {
                let mut ticks = tokio::time::interval(CLEANUP_INTERVAL);
                loop {
                    tokio::select! {
                        _ = ticks.tick() => {
                            let cache = cache.clone();
                            spawn_blocking(move || cache.remove_unused()).await??;
                        }
                        () = stop.cancelled() => return Ok(()),
                    }
                }
            }
        });

        Ok(Self { inner, cache })
    }

    /// Requests a watch from the server. Its answer ends the backoff of all other watchers, unless it is
    /// overloaded. A refusal counts: after a failover, a node gets one for each claim that it has lost.
    async fn request_watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let response = self.inner.watch(target, options).await;
        if !response.as_ref().is_err_and(|status| is_retryable(status) || status.code == 429) {
            self.cache.retries.failures.store(0, Ordering::Relaxed);
            self.cache.retries.server_answered.notify_waiters();
        }
        response
    }

    /// Retries a watch until the server is available. Watchers take turns, which avoids load and log
    /// noise, and all proceed as soon as any of them gets an answer.
    async fn wait_for_server(
        &self,
        target: &Target,
        options: &ListOptions,
        status: &Status,
    ) -> Result<Watch> {
        tracing::debug!(resource = %target.gvr, error = %status, "waiting for an API server");
        let retries = &self.cache.retries;

        loop {
            let next_turn = async {
                let turn = retries.turn.lock().await;
                let failures = retries.failures.fetch_add(1, Ordering::Relaxed).saturating_add(1);
                tokio::time::sleep(RETRY_BACKOFF.delay(failures)).await;
                turn
            };
            let _turn = tokio::select! {
                turn = next_turn => Some(turn),
                () = retries.server_answered.notified() => None,
            };

            match self.request_watch(target, options).await {
                Err(status) if is_retryable(&status) => {}
                other => return other,
            }
        }
    }

    /// Returns a watch that replays the cached objects and then ends, if there is a usable cache.
    async fn replay(&self, file: CacheFile) -> Option<Watch> {
        let read = tokio::time::timeout(REPLAY_TIMEOUT, self.cache.writer.read(file));
        let Listing { revision, objects } = read.await.ok()??;

        tracing::info!(
            objects = objects.len(),
            "no API server is reachable; using the watch cache"
        );
        let end = WatchEvent::Bookmark { resource_version: revision, initial_events_end: true };
        let events = objects.into_iter().map(WatchEvent::Added).chain([end]).map(Ok);
        Some(stream::iter(events).boxed())
    }

    fn token_file(&self, target: &Target, body: &Value) -> PathBuf {
        self.cache.dir.join(format!("{TOKEN_PREFIX}{}", names::token_digest(target, body)))
    }
}

/// File name prefixes of cached tokens, watches and watches of Secrets.
const TOKEN_PREFIX: &str = "token-";
const WATCH_PREFIX: &str = "watch-";
const SECRET_PREFIX: &str = "secret-";

/// Whether a resource is cached as Secrets are. A Middleware has the tokens that it sends in its spec.
fn holds_credentials(gvr: &Gvr) -> bool {
    matches!((&*gvr.group, &*gvr.resource), ("", "secrets") | ("traefik.io", "middlewares"))
}

impl CacheDir {
    /// Marks a cache file as used and tries to lock it for writing.
    fn try_lock(self: &Arc<Self>, name: &str) -> Option<FileLock> {
        let mut files = self.files.lock();
        let now = Instant::now();
        let usage =
            files.entry(name.to_owned()).or_insert(FileUsage { locked: false, last_used: now });
        usage.last_used = now;

        if std::mem::replace(&mut usage.locked, true) {
            return None;
        }
        Some(FileLock { cache: self.clone(), name: name.to_owned() })
    }

    /// Removes cache files that have been unused for a while, in particular the Secrets of deleted pods.
    fn remove_unused(&self) -> std::io::Result<()> {
        if self.opened.elapsed() < UNUSED_AGE_MAX {
            return Ok(());
        }

        let is_online =
            self.last_event.lock().is_some_and(|last_event| last_event.elapsed() < UNUSED_AGE_MAX);
        for entry in std::fs::read_dir(&self.dir)? {
            match self.remove_if_unused(&entry?.path(), is_online) {
                // A writer has renamed its temporary file since the directory was read.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        Ok(())
    }

    fn remove_if_unused(&self, path: &Path, is_online: bool) -> std::io::Result<()> {
        // A temporary (".new") file is retained as long as the file that it will replace.
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let is_old = if name == KEY_FILE {
            false
        } else if name.starts_with(TOKEN_PREFIX) {
            let age = SystemTime::now().duration_since(path.metadata()?.modified()?);
            is_online && age.is_ok_and(|age| age > TOKEN_AGE_MAX)
        } else {
            let mut files = self.files.lock();
            let in_use = files
                .get(&*name)
                .is_some_and(|usage| usage.locked || usage.last_used.elapsed() < UNUSED_AGE_MAX);
            if !in_use {
                files.remove(&*name);
            }
            !in_use
        };

        if is_old { std::fs::remove_file(path) } else { Ok(()) }
    }
}

/// Exclusive write access to a cache file, released on drop.
struct FileLock {
    cache: Arc<CacheDir>,
    name: String,
}

impl Drop for FileLock {
    fn drop(&mut self) {
        if let Some(usage) = self.cache.files.lock().get_mut(&self.name) {
            usage.locked = false;
            usage.last_used = Instant::now();
        }
    }
}

/// Passes the events of one watch to the writer.
struct Recorder {
    lock: FileLock,
    file: CacheFile,
    /// The watch's initial objects, buffered until the `initial-events-end` bookmark.
    initial: Option<Vec<Bytes>>,
}

impl Recorder {
    fn start(lock: FileLock, file: CacheFile, options: &ListOptions) -> Self {
        if !options.send_initial_events {
            lock.cache.writer.resume(&file, options.resource_version.parse().unwrap_or(u64::MAX));
        }
        Self { lock, file, initial: options.send_initial_events.then(Vec::new) }
    }

    fn record(&mut self, event: &WatchEvent) {
        let cache = &self.lock.cache;
        *cache.last_event.lock() = Some(Instant::now());

        let Some(initial) = &mut self.initial else {
            return cache.writer.record(&self.file, event);
        };
        match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                initial.push(object.clone())
            }
            WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                let objects = self.initial.take().unwrap_or_default();
                cache.writer.replace(&self.file, Listing { revision: *resource_version, objects });
            }
            WatchEvent::Deleted(_) | WatchEvent::Bookmark { .. } => {}
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.lock.cache.writer.end(&self.file);
    }
}

#[async_trait]
impl Client for CachingClient {
    async fn get(&self, target: &Target) -> Result<Value> {
        self.inner.get(target).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        self.inner.list(target, options).await
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let digest = names::watch_digest(target, options);
        let is_secret = holds_credentials(&target.gvr);
        let name = format!("{}{digest}", if is_secret { SECRET_PREFIX } else { WATCH_PREFIX });
        let lock = self.cache.try_lock(&name);

        let file = CacheFile {
            path: self.cache.dir.join(name),
            clear_text_path: is_secret
                .then(|| self.cache.dir.join(format!("{WATCH_PREFIX}{digest}"))),
        };

        let is_new = options.send_initial_events;
        let response = tokio::select! {
            response = self.request_watch(target, options) => response,
            true = exists_after_start_timeout(&file), if is_new => {
                Err(Status::unavailable("timed out waiting for the API server"))
            }
        };

        let inner = match response {
            Ok(watch) => watch,
            Err(status) if is_new && is_retryable(&status) => {
                return self.replay(file).await.ok_or(status);
            }
            Err(status) if is_retryable(&status) => {
                self.wait_for_server(target, options, &status).await?
            }
            Err(status) => return Err(status),
        };

        let Some(lock) = lock else { return Ok(inner) };
        let mut recorder = Recorder::start(lock, file, options);
        Ok(inner.inspect_ok(move |event| recorder.record(event)).boxed())
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        if target.subresource != "token" {
            return self.inner.create(target, body, options).await;
        }

        let file = self.token_file(target, &body);
        match self.inner.create(target, body, options).await {
            Ok(response) => {
                let text = response.to_string();
                let write = spawn_blocking(move || journal::write_atomic(&file, text.as_bytes()));
                self.cache.writer.report(write.await.unwrap_or_else(|error| Err(error.into())));
                Ok(response)
            }
            Err(status) if is_retryable(&status) => read_cached_token(&file).await.ok_or(status),
            Err(status) => Err(status),
        }
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.inner.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        self.inner.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        self.inner.delete(target, options).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()> {
        self.inner.delete_collection(target, options, list_options).await
    }
}

/// Returns the last token response, or `None` if the caller must report that the server is unavailable.
async fn read_cached_token(file: &Path) -> Option<Value> {
    match tokio::fs::read(file).await {
        Ok(bytes) => serde_json::from_slice(&bytes).ok(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "failed to read a cached token");
            None
        }
    }
}

/// Looks at the disk only once the server has proved slow, because the disk may hang.
async fn exists_after_start_timeout(file: &CacheFile) -> bool {
    tokio::time::sleep(WATCH_START_TIMEOUT).await;

    for path in std::iter::once(&file.path).chain(&file.clear_text_path) {
        if tokio::fs::try_exists(path).await.unwrap_or(false) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests;
