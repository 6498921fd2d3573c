//! Preloads images from `images/` in the data directory: loads image archives, and pulls the images named
//! in list files.
//!
//! Preloaded images count as the user's own: every pod may use them, and garbage collection skips them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe::Receiver;
use tokio_util::io::ReaderStream;

use super::{embedded, pull, with_tag};
use crate::runtime::engine::EngineError;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::{Host, SharedHost};
use crate::stdx::encoding::text;
use crate::stdx::os::files;
use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::RESTART;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// The record of the loaded archives, in the kubelet's directory.
const STATE_FILE: &str = "imported-images.json";
const ARCHIVE_EXTENSIONS: [&str; 9] =
    ["tar", "gz", "tgz", "bz2", "tbz", "xz", "zst", "tzst", "lz4"];
const LIST_EXTENSION: &str = "txt";
/// How long a new archive must stay unchanged before it is loaded.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Interval between scans if inotify is not available.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Backoff after a failed image pull or an unreachable container engine.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
const READ_BYTES: usize = 256 * 1024;

/// The size and modification time of a file.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FileVersion(u64, i64, i64);

#[derive(Serialize, Deserialize)]
struct LoadedArchive {
    version: FileVersion,
    images: Vec<String>,
}

struct Importer {
    host: SharedHost,
    dir: PathBuf,
    /// The loaded archives, by file name.
    loaded: BTreeMap<String, LoadedArchive>,
    /// The files skipped until they change: invalid image archives and fully pulled image lists.
    finished: BTreeMap<String, FileVersion>,
    /// The error of each file whose last import failed.
    errors: BTreeMap<String, String>,
}

pub(super) fn start(host: &SharedHost) {
    let shared = host.clone();
    host.tasks.spawn_loop("image import", RESTART, move || import_forever(shared.clone()));
}

async fn import_forever(host: SharedHost) -> Result<()> {
    // In clusterd the kubelet's directory is `node` in the data directory; library callers may choose
    // another.
    let node_dir = host.config.data_dir.clone();
    let data_dir = node_dir.parent().filter(|_| node_dir.ends_with("node")).unwrap_or(&node_dir);
    let state_file = node_dir.join(STATE_FILE);
    let state = or_log(tokio::fs::read(&state_file).await, &state_file).unwrap_or_default();
    let loaded = serde_json::from_slice(&state).unwrap_or_default();
    let dir = data_dir.join("images");
    let mut importer =
        Importer { host, dir, loaded, finished: BTreeMap::new(), errors: BTreeMap::new() };
    let job = BackgroundJob::new(JobKind::IMAGE_IMPORT);

    let changes = open_inotify()
        .inspect_err(|error| tracing::debug!(%error, "inotify is unavailable; polling for images"))
        .ok();

    let mut retry = Retry::new(RETRY);
    loop {
        let watched =
            changes.as_ref().filter(|changes| add_watches(changes, data_dir, &importer.dir));
        let retry_delay = retry.delay_if(!importer.import_files().await?);
        match importer.errors.first_key_value() {
            Some((name, error)) => job.failed(format_args!("images/{name}: {error}")),
            None => job.succeeded(),
        }

        let changed = async {
            match watched {
                Some(changes) => wait_for_change(changes).await,
                None => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    Ok(())
                }
            }
        };
        tokio::select! {
            changed = changed => changed?,
            () = tokio::time::sleep(retry_delay.unwrap_or_default()), if retry_delay.is_some() => {}
        }
    }
}

/// Opens an inotify descriptor, which is read like a pipe.
fn open_inotify() -> std::io::Result<Receiver> {
    Receiver::from_owned_fd_unchecked(inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?)
}

/// Watches `dir` for new files, and the data directory for the creation of `dir`.
fn add_watches(changes: &Receiver, data_dir: &Path, dir: &Path) -> bool {
    let created = WatchFlags::CREATE | WatchFlags::MOVED_TO;
    inotify::add_watch(changes, data_dir, created).is_ok()
        && matches!(
            inotify::add_watch(changes, dir, created | WatchFlags::CLOSE_WRITE),
            Ok(_) | Err(rustix::io::Errno::NOENT)
        )
}

async fn wait_for_change(changes: &Receiver) -> std::io::Result<()> {
    changes.readable().await?;
    // Discard the inotify events, because the whole directory is rescanned.
    while changes.try_read(&mut [0; 4096]).is_ok() {}
    Ok(())
}

fn file_version(path: &Path) -> Option<FileVersion> {
    let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    Some(FileVersion(metadata.len(), metadata.mtime(), metadata.mtime_nsec()))
}

fn extension(name: &str) -> String {
    name.rsplit_once('.').map_or("", |(_, extension)| extension).to_ascii_lowercase()
}

impl Importer {
    /// Returns the image archives and image list files. Skips hidden files, which tools like rsync use
    /// for partial copies.
    async fn list_files(&self) -> Result<BTreeMap<String, FileVersion>> {
        let dir = self.dir.clone();
        run_on_blocking_thread(move || {
            let entries = or_log(fs::read_dir(&dir), &dir).into_iter().flatten().flatten();
            let files = entries.filter_map(|entry| {
                let name =
                    entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
                let extension = extension(&name);
                let is_known =
                    extension == LIST_EXTENSION || ARCHIVE_EXTENSIONS.contains(&extension.as_str());
                Some((name, file_version(&entry.path()).filter(|_| is_known)?))
            });
            Ok(files.collect())
        })
        .await
    }

    /// Imports new and changed image archives and lists. Returns `false` if an import must be retried.
    async fn import_files(&mut self) -> Result<bool> {
        let host = self.host.clone();
        let importing = host.images.importing.write().await;
        let mut files = self.list_files().await?;
        self.loaded.retain(|name, _| files.contains_key(name));
        self.finished.retain(|name, version| files.get(name) == Some(version));
        files.retain(|name, _| !self.finished.contains_key(name));
        // The other files are gone, or are tried again now.
        self.errors.retain(|name, _| self.finished.contains_key(name));

        let is_new = |(name, version): (&String, &FileVersion)| {
            self.loaded.get(name).is_none_or(|loaded| loaded.version != *version)
        };
        let mut is_complete = true;
        if files.iter().any(is_new) {
            tokio::time::sleep(SETTLE_TIME).await;
            let later = self.list_files().await?;
            let count = files.len();
            files.retain(|name, version| later.get(name) == Some(version));
            is_complete = files.len() == count;
        }

        let (lists, archives): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(name, _)| extension(name) == LIST_EXTENSION);
        for (name, version) in archives {
            let Err(error) = self.load_archive(&name, version).await else { continue };
            let path = self.dir.join(&name);
            tracing::warn!(file = %path.display(), "failed to load image archive: {error:#}");
            self.errors.insert(name.clone(), format!("{error:#}"));
            match error.downcast_ref() {
                Some(EngineError::Unreachable(_)) => is_complete = false,
                _ => _ = self.finished.insert(name, version),
            }
        }
        drop(importing);

        for (name, version) in lists {
            match pull_listed_images(&host, self.dir.join(&name)).await {
                true => _ = self.finished.insert(name, version),
                false => {
                    self.errors.insert(name, "a listed image could not be pulled".to_owned());
                    is_complete = false;
                }
            }
        }
        Ok(is_complete)
    }

    /// Loads an archive, unless it is unchanged and Docker still has its images.
    async fn load_archive(&mut self, name: &str, version: FileVersion) -> Result<()> {
        let host = &self.host;
        if let Some(loaded) = self.loaded.get(name).filter(|loaded| loaded.version == version)
            && are_all_present(host, &loaded.images).await?
        {
            return Ok(());
        }

        let extension = extension(name);
        ensure!(extension != "lz4", "Docker cannot read lz4: unpack the file with `lz4 -d`");
        let file = tokio::fs::File::open(self.dir.join(name)).await?;
        let chunks = ReaderStream::with_capacity(file, READ_BYTES).boxed();
        let images = match host.engine.load(chunks).await {
            Err(error) if extension.ends_with("zst") => {
                let advice =
                    "Docker before version 23 cannot read zstd: unpack the file with `zstd -d`";
                return Err(error).context(advice);
            }
            loaded => loaded?,
        };
        if images.is_empty() {
            bail!("the file holds no image: create it with `docker save`");
        }

        for image in &images {
            mark_as_users_own(host, image).await?;
        }
        tracing::info!(file = name, images = images.len(), "loaded image archive");

        self.loaded.insert(name.to_owned(), LoadedArchive { version, images });
        let path = host.config.data_dir.join(STATE_FILE);
        let state = serde_json::to_vec(&self.loaded)?;
        run_on_blocking_thread(move || Ok(files::replace(&path, &state)?)).await
    }
}

async fn are_all_present(host: &Host, names: &[String]) -> Result<bool> {
    for name in names {
        if host.engine.image(name).await?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes an image's pull record, if any, so that every pod may use it and garbage collection skips it.
async fn mark_as_users_own(host: &Host, name: &str) -> Result<()> {
    let Some(image) = pull::find_local_image(host, name).await? else { return Ok(()) };
    let records = host.images.records.load(&host.config.data_dir).await?;
    records.lock().images.remove(&image.id);
    records.save().await
}

/// Pulls the missing images named in a list file, one per line. Returns `false` if a pull must be
/// retried.
async fn pull_listed_images(host: &Host, path: PathBuf) -> bool {
    let file = path.display().to_string();
    let list = run_on_blocking_thread(move || Ok(text::read(&path)?)).await;
    let list = list.inspect_err(|error| tracing::warn!(%file, %error, "failed to read image list"));
    let list = list.unwrap_or_default();

    let mut is_complete = true;
    for (index, line) in list.lines().enumerate() {
        let reference = line.split('#').next().unwrap_or("").trim();
        if reference.is_empty() {
            continue;
        }
        let Ok(name) = with_tag(reference) else {
            tracing::warn!(%file, line = index + 1, "invalid image name: write one name on each line");
            continue;
        };
        if let Err(error) = pull_listed_image(host, &name).await {
            tracing::warn!(%file, image = %name, "failed to pre-pull image: {error:#}");
            is_complete = false;
        }
    }
    is_complete
}

async fn pull_listed_image(host: &Host, name: &str) -> Result<()> {
    let name = embedded::sample_name_in_docker(name).unwrap_or(name);
    let _lock = host.images.lock_pull(name).await;
    let is_sample = embedded::load_sample_image(&*host.engine, name).await?;
    if !is_sample && pull::find_local_image(host, name).await?.is_none() {
        pull::pull_for_node(host, name).await?;
        tracing::info!(image = name, "pre-pulled image from an image list file");
    }
    mark_as_users_own(host, name).await
}
