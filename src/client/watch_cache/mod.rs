//! A client whose readers go on without a server: what their watches showed last is kept on the
//! disk and shown again when a process starts and no master answers.
//!
//! Why as a client: informers, and so everything above them, need not know. A watch that begins
//! anew and reaches nobody begins with the kept objects and their revision; the next one resumes
//! from that revision, and the server's answer (changes, or "expired": read anew) puts right
//! whatever happened meanwhile. Writes are never kept: they fail, and who writes tries again.
//!
//! One answer to a write is remembered, too: a pod's service-account token, without which a
//! crashed container could not be started again.

mod journal;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use self::journal::Journal;
use super::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WatchEvent,
    WriteOptions,
};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::stdx::backoff::Backoff;
use crate::stdx::tasks::{RESTART, Tasks};

/// How long a server may take to begin a watch before the kept objects are shown instead.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3);
/// Between two writes of a file; what changes meanwhile is gathered. Short, because a node that
/// starts without a master trusts the file more than the rules that the kernel still has.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// Pauses between two calls at a server that is away.
const KNOCK: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// How often files that nobody wants any more are looked for …
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// … and how long nobody must have wanted them; a reader that has lost its server asks more often.
const UNWANTED_AFTER: Duration = Duration::from_secs(5 * 60);
/// Tokens are asked for daily at the latest; one that is older belongs to a pod that is gone.
const TOKEN_AGE_MAX: Duration = Duration::from_secs(2 * 86_400);

/// The decorator.
#[derive(Clone)]
pub struct Kept {
    inner: SharedClient,
    shelf: Arc<Shelf>,
}

/// The directory, and who uses which of its files.
struct Shelf {
    dir: PathBuf,
    opened: Instant,
    scopes: Mutex<HashMap<String, Scope>>,
    /// When the server last answered.
    answered: Mutex<Option<Instant>>,
    /// Who holds it may knock at a server that is away.
    door: tokio::sync::Mutex<()>,
}

struct Scope {
    /// A watch writes its file now.
    taken: bool,
    wanted: Instant,
}

impl Kept {
    /// Keeps what is read through `inner` in `dir`, which only its owner may enter.
    pub fn open(inner: SharedClient, dir: &Path, tasks: &Tasks) -> std::io::Result<Self> {
        use std::os::unix::fs::DirBuilderExt;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let shelf = Arc::new(Shelf {
            dir: dir.to_owned(),
            opened: Instant::now(),
            scopes: Mutex::default(),
            answered: Mutex::default(),
            door: tokio::sync::Mutex::default(),
        });
        let swept = shelf.clone();
        tasks.spawn("kept objects", RESTART, move |stop| {
            let shelf = swept.clone();
            async move {
                let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
                loop {
                    tokio::select! {
                        _ = ticks.tick() => {
                            let shelf = shelf.clone();
                            tokio::task::spawn_blocking(move || shelf.sweep()).await??;
                        }
                        () = stop.cancelled() => return Ok(()),
                    }
                }
            }
        });
        Ok(Self { inner, shelf })
    }

    /// Waits for a server that is away. One reader knocks for all, the others wait behind him: so
    /// they cost nothing, fill no log, and all go on as soon as one is let in.
    async fn knock(
        &self,
        target: &Target,
        options: &ListOptions,
        status: &Status,
    ) -> Result<Watch> {
        let _door = self.shelf.door.lock().await;
        tracing::debug!(resource = %target.gvr, "waiting for a master: {status}");
        let mut failures = 0;
        loop {
            match self.inner.watch(target, options).await {
                Err(status) if is_away(&status) => {
                    failures += 1;
                    tokio::time::sleep(KNOCK.delay(failures)).await;
                }
                other => return other,
            }
        }
    }

    fn token_file(&self, target: &Target, body: &Value) -> PathBuf {
        let spec = body.get("spec").unwrap_or(&Value::Null);
        let what = format!("{target:?} {} {}", spec["audiences"], spec["boundObjectRef"]);
        self.shelf.dir.join(format!("{TOKEN}{}", digest(&what)))
    }
}

/// What the names of files begin with: tokens, and what watches showed.
const TOKEN: &str = "token-";
const WATCH: &str = "watch-";

fn digest(text: &str) -> String {
    Sha256::digest(text)[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether the server cannot be reached or cannot work, as against a refusal.
fn is_away(status: &Status) -> bool {
    status.code >= 500
}

impl Shelf {
    /// Notes that somebody wants this file; the answer says whether he may write it.
    fn take(self: &Arc<Self>, name: &str) -> Option<Claim> {
        let mut scopes = self.scopes.lock();
        let now = Instant::now();
        let scope = scopes.entry(name.to_owned()).or_insert(Scope { taken: false, wanted: now });
        scope.wanted = now;
        if std::mem::replace(&mut scope.taken, true) {
            return None;
        }
        Some(Claim { shelf: self.clone(), name: name.to_owned() })
    }

    /// Removes what nobody has wanted for long: Secrets of pods that are gone, above all.
    fn sweep(&self) -> std::io::Result<()> {
        if self.opened.elapsed() < UNWANTED_AFTER {
            return Ok(());
        }
        let is_online =
            self.answered.lock().is_some_and(|answered| answered.elapsed() < UNWANTED_AFTER);
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            let path = entry.path();
            // What is being written (".new") lives as long as the file whose place it will take.
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            let is_old = if name.starts_with(TOKEN) {
                let age = SystemTime::now().duration_since(entry.metadata()?.modified()?);
                is_online && age.is_ok_and(|age| age > TOKEN_AGE_MAX)
            } else {
                let mut scopes = self.scopes.lock();
                let scope = scopes.get(&*name);
                let is_wanted = scope
                    .is_some_and(|scope| scope.taken || scope.wanted.elapsed() < UNWANTED_AFTER);
                if !is_wanted {
                    scopes.remove(&*name);
                }
                !is_wanted
            };
            if is_old {
                std::fs::remove_file(&path)?;
            }
        }
        Ok(())
    }
}

/// The right to write a file; given back when dropped.
struct Claim {
    shelf: Arc<Shelf>,
    name: String,
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(scope) = self.shelf.scopes.lock().get_mut(&self.name) {
            scope.taken = false;
            scope.wanted = Instant::now();
        }
    }
}

/// A watch that is written down as it goes.
struct Recorded {
    inner: Watch,
    shelf: Arc<Shelf>,
    path: PathBuf,
    claim: Option<Claim>,
    /// The present state, until it is complete.
    initial: Option<Vec<bytes::Bytes>>,
    journal: Option<Journal>,
    due: tokio::time::Instant,
}

impl Recorded {
    async fn next(&mut self) -> Option<Result<WatchEvent>> {
        loop {
            let has_news = self.journal.as_ref().is_some_and(Journal::has_news);
            tokio::select! {
                event = self.inner.next() => {
                    if let Some(Ok(event)) = &event {
                        self.note(event).await;
                    }
                    return event;
                }
                () = tokio::time::sleep_until(self.due), if has_news => self.write().await,
            }
        }
    }

    async fn note(&mut self, event: &WatchEvent) {
        *self.shelf.answered.lock() = Some(Instant::now());
        if self.claim.is_none() {
            return;
        }
        if let Some(initial) = &mut self.initial {
            match event {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => {
                    initial.push(bytes.clone());
                }
                WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                    let (items, revision) = (self.initial.take(), *resource_version);
                    let path = self.path.clone();
                    let make =
                        move || Journal::replace(&path, revision, &items.unwrap_or_default());
                    self.journal = kept(tokio::task::spawn_blocking(make).await);
                }
                WatchEvent::Deleted(_) | WatchEvent::Bookmark { .. } => {}
            }
            return;
        }
        let Some(journal) = &mut self.journal else { return };
        match event {
            WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => journal.put(bytes),
            WatchEvent::Deleted(bytes) => journal.remove(bytes),
            WatchEvent::Bookmark { resource_version, .. } => journal.reach(*resource_version),
        }
    }

    async fn write(&mut self) {
        let Some(mut journal) = self.journal.take() else { return };
        let write = move || journal.write().map(|()| journal);
        self.journal = kept(tokio::task::spawn_blocking(write).await);
        self.due = tokio::time::Instant::now() + WRITE_INTERVAL;
    }
}

/// A journal that cannot be written is none, and has removed its file: the next watch that begins anew
/// makes another.
fn kept(
    done: std::result::Result<std::io::Result<Journal>, tokio::task::JoinError>,
) -> Option<Journal> {
    match done.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
        Ok(journal) => Some(journal),
        Err(error) => {
            tracing::warn!("what the master says cannot be kept for a start without it: {error}");
            None
        }
    }
}

#[async_trait]
impl Client for Kept {
    async fn get(&self, target: &Target) -> Result<Value> {
        self.inner.get(target).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        self.inner.list(target, options).await
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let scope = format!("{target:?} {} {}", options.label_selector, options.field_selector);
        let name = format!("{WATCH}{}", digest(&scope));
        let claim = self.shelf.take(&name);
        let path = self.shelf.dir.join(name);
        let is_new = options.send_initial_events;
        let asked = self.inner.watch(target, options);
        let answer = match is_new && path.exists() {
            true => match tokio::time::timeout(ANSWER_PATIENCE, asked).await {
                Ok(answer) => answer,
                Err(_) => Err(Status::unavailable("the master does not answer")),
            },
            false => asked.await,
        };
        let inner = match answer {
            Ok(watch) => watch,
            Err(status) if is_new && is_away(&status) => return replay(path, status).await,
            Err(status) if is_away(&status) => self.knock(target, options, &status).await?,
            Err(status) => return Err(status),
        };
        let journal = match is_new || claim.is_none() {
            true => None,
            false => resume(&path, &options.resource_version).await,
        };
        let recorded = Recorded {
            inner,
            shelf: self.shelf.clone(),
            path,
            claim,
            initial: is_new.then(Vec::new),
            journal,
            due: tokio::time::Instant::now(),
        };
        let step = |mut recorded: Recorded| async move {
            recorded.next().await.map(|event| (event, recorded))
        };
        Ok(stream::unfold(recorded, step).boxed())
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        if target.subresource != "token" {
            return self.inner.create(target, body, options).await;
        }
        let file = self.token_file(target, &body);
        match self.inner.create(target, body, options).await {
            Ok(answer) => {
                if let Err(error) = journal::write_whole(&file, answer.to_string().as_bytes()) {
                    tracing::warn!("a pod's token cannot be kept: {error}");
                }
                Ok(answer)
            }
            Err(status) if is_away(&status) => {
                let kept = std::fs::read(&file).ok();
                kept.and_then(|kept| serde_json::from_slice(&kept).ok()).ok_or(status)
            }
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
        which: &ListOptions,
    ) -> Result<()> {
        self.inner.delete_collection(target, options, which).await
    }
}

/// The file of a watch that goes on from `revision`, if there is one. One that lacks something before
/// it is removed: nobody would ever make up for that.
async fn resume(path: &Path, revision: &str) -> Option<Journal> {
    if !path.exists() {
        return None;
    }
    let (path, from) = (path.to_owned(), revision.parse().unwrap_or(u64::MAX));
    let open = move || Journal::resume(&path, from);
    kept(tokio::task::spawn_blocking(open).await)
}

/// The kept objects as a watch that ends at once; `status` when there are none.
async fn replay(path: PathBuf, status: Status) -> Result<Watch> {
    let load = move || journal::load(&path);
    let loaded = tokio::task::spawn_blocking(load).await.map_err(Status::internal)?;
    let Ok((revision, objects)) = loaded else { return Err(status) };
    tracing::info!(objects = objects.len(), "no master answers: going on with what was known");
    let end = WatchEvent::Bookmark { resource_version: revision, initial_events_end: true };
    let events = objects.into_values().map(WatchEvent::Added).chain([end]).map(Ok);
    Ok(stream::iter(events).boxed())
}

/// The key of an object's bytes: namespace and name.
fn key_of(object: &[u8]) -> Option<String> {
    let object: Value = serde_json::from_slice(object).ok()?;
    Some(format!("{}/{}", meta::namespace(&object), meta::name(&object)))
}

#[cfg(test)]
mod tests;
