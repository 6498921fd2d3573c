//! Lists the manifest directory and watches it for changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::net::unix::pipe::Receiver;

const EXTENSIONS: [&str; 3] = [".yaml", ".yml", ".json"];
/// As in k3s, `a.yaml.skip` makes `a.yaml` be ignored.
const SKIP_SUFFIX: &str = ".skip";
/// Limits on scanning the manifest directory, which also stop symlink loops.
const DEPTH_MAX: usize = 16;
const ENTRIES_MAX: usize = 10_000;

/// The manifests in a directory tree, by relative path. Listings are equal if no manifest changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    pub(super) files: BTreeMap<String, FileVersion>,
    /// The files and directories that have a `.skip` file.
    skipped: BTreeSet<String>,
    /// The files and directories that cannot be read, with the reasons.
    pub(super) errors: BTreeMap<String, String>,
}

/// The attributes of a file that change with its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileVersion {
    inode: u64,
    pub(super) size: u64,
    changed_at: (i64, i64),
}

impl FileVersion {
    pub(super) fn from_metadata(metadata: &Metadata) -> Self {
        let changed_at = (metadata.ctime(), metadata.ctime_nsec());
        Self { inode: metadata.ino(), size: metadata.len(), changed_at }
    }
}

fn is_at_or_below(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether `--disable NAME` selects a manifest: by its path, by one of its directories, or by its
/// file name. The extension is optional.
pub(super) fn is_selected_by(path: &str, name: &str) -> bool {
    let stem = EXTENSIONS.iter().find_map(|it| path.strip_suffix(it)).unwrap_or(path);
    is_at_or_below(path, name)
        || stem == name
        || [path, stem].iter().any(|it| it.rsplit('/').next() == Some(name))
}

impl Listing {
    /// Lists `root` without the `disabled` manifests, and adds its directories to `watcher`. Blocks.
    pub(super) fn read(root: &Path, disabled: &[String], watcher: Option<&ChangeWatcher>) -> Self {
        let mut listing = Self::default();
        let mut pending = vec![String::new()];
        let mut entries_left = ENTRIES_MAX;
        while let Some(prefix) = pending.pop() {
            let directory = root.join(&prefix);
            if let Some(watcher) = watcher {
                watcher.add(&directory);
            }
            match listing.add_directory(&directory, &prefix, &mut entries_left) {
                Ok(subdirectories) => pending.extend(subdirectories),
                Err(error) => drop(listing.errors.insert(prefix, error.to_string())),
            }
        }

        let Self { files, skipped, errors } = &mut listing;
        let is_used = |path: &str| {
            !disabled.iter().any(|name| is_selected_by(path, name))
                && !skipped.iter().any(|skipped| is_at_or_below(path, skipped))
        };
        files.retain(|path, _| is_used(path));
        errors.retain(|path, _| is_used(path));
        listing
    }

    /// Adds the files of one directory, and returns the prefixes of its subdirectories.
    fn add_directory(
        &mut self,
        directory: &Path,
        prefix: &str,
        entries_left: &mut usize,
    ) -> io::Result<Vec<String>> {
        if prefix.matches('/').count() > DEPTH_MAX {
            return Err(io::Error::other(format!("is nested more than {DEPTH_MAX} levels deep")));
        }

        let mut subdirectories = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            *entries_left = entries_left.checked_sub(1).ok_or_else(|| {
                io::Error::other(format!("there are more than {ENTRIES_MAX} files"))
            })?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{prefix}{name}");
            if name.starts_with('.') {
                continue;
            }

            if let Some(skipped) = path.strip_suffix(SKIP_SUFFIX) {
                self.skipped.insert(skipped.to_owned());
                continue;
            }

            let is_manifest = EXTENSIONS.iter().any(|it| name.to_lowercase().ends_with(it));
            match fs::metadata(entry.path()) {
                Ok(metadata) if metadata.is_dir() => subdirectories.push(format!("{path}/")),
                Ok(_) if !is_manifest => {}
                Ok(metadata) if metadata.is_file() => {
                    self.files.insert(path, FileVersion::from_metadata(&metadata));
                }
                Ok(_) => drop(self.errors.insert(path, "is not a regular file".to_owned())),
                // Report every broken symlink, because its target may be a manifest directory.
                Err(error) => drop(self.errors.insert(path, error.to_string())),
            }
        }
        Ok(subdirectories)
    }

    /// Returns the paths of the manifests and of what is skipped.
    pub(super) fn paths(&self) -> impl Iterator<Item = &str> {
        self.files.keys().chain(&self.skipped).map(String::as_str)
    }

    pub(super) fn is_skipped(&self, path: &str) -> bool {
        self.skipped.iter().any(|skipped| is_at_or_below(path, skipped))
    }
}

/// Returns those of the canonical `paths` that a process has open for writing. Blocks.
pub(super) fn files_open_for_writing(paths: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let descriptors =
        entries("/proc".into()).flat_map(|process| entries(process.path().join("fd")));
    let written_file = |descriptor: fs::DirEntry| {
        let target = fs::read_link(descriptor.path()).ok().filter(|it| paths.contains(it))?;
        // The permissions of a descriptor's link show its access mode.
        (descriptor.metadata().ok()?.mode() & 0o200 != 0).then_some(target)
    };
    descriptors.filter_map(written_file).collect()
}

/// Reports changes in directories through inotify.
pub(super) struct ChangeWatcher {
    /// `None` if the host has no inotify instance left.
    inotify: Option<Receiver>,
    has_missed_directory: AtomicBool,
}

impl ChangeWatcher {
    pub(super) fn new() -> Self {
        let descriptor = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC);
        let inotify = descriptor
            .map_err(io::Error::from)
            .and_then(Receiver::from_owned_fd_unchecked)
            .inspect_err(
                |error| tracing::debug!(%error, "no inotify instance; polling for manifests"),
            )
            .ok();
        Self { inotify, has_missed_directory: AtomicBool::new(false) }
    }

    fn add(&self, directory: &Path) {
        let events = WatchFlags::CREATE
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::ATTRIB
            | WatchFlags::DELETE
            | WatchFlags::MOVED_FROM
            | WatchFlags::MOVED_TO
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF;

        let watch = self.inotify.as_ref().map(|it| inotify::add_watch(it, directory, events));
        if !matches!(watch, Some(Ok(_))) {
            self.has_missed_directory.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether every directory could be watched.
    pub(super) fn is_reliable(&self) -> bool {
        !self.has_missed_directory.load(Ordering::Relaxed)
    }

    /// Waits for a change, and discards all pending events.
    pub(super) async fn changed(&self) {
        let Some(inotify) = &self.inotify else { return std::future::pending().await };
        if inotify.readable().await.is_err() {
            return std::future::pending().await;
        }
        let mut buffer = [0_u8; 4096];
        while inotify.try_read(&mut buffer).is_ok_and(|length| length > 0) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_leaves_out_hidden_skipped_and_disabled_files() {
        let dir = tempfile::tempdir().unwrap();
        let names = "a.yaml b.YML c.txt .d.yaml e.json e.json.skip f/g.json h/i.yaml f/j.yml k/l.yaml k.skip";
        for name in names.split(' ') {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        std::os::unix::fs::symlink("missing", dir.path().join("link")).unwrap();
        let listing = Listing::read(dir.path(), &["h".to_owned(), "j".to_owned()], None);
        assert_eq!(listing.files.keys().collect::<Vec<_>>(), ["a.yaml", "b.YML", "f/g.json"]);
        assert_eq!(listing.errors.keys().collect::<Vec<_>>(), ["link"]);
        assert!(listing.is_skipped("k/l.yaml") && !listing.is_skipped("k.yaml"));
        assert_eq!(Listing::read(&dir.path().join("missing"), &[], None).errors.len(), 1);
    }

    #[test]
    fn only_writers_count_as_having_a_file_open() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (read, written) = (root.join("read"), root.join("written"));
        fs::write(&read, "").unwrap();
        let _open = (fs::File::open(&read).unwrap(), fs::File::create(&written).unwrap());
        let found = files_open_for_writing(&BTreeSet::from([read, written.clone()]));
        assert_eq!(found, BTreeSet::from([written]));
    }
}
