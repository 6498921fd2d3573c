//! Backs up one point in time of a volume.
//!
//! 1. The *live pass* has restic read the volume while its pods run.
//! 2. A capture fixes the point in time. If nothing has changed, the live snapshot is the backup.
//! 3. Otherwise restic reads the changed files again, from a [`view`].
//!
//! A host without a [`live_mount`] skips the live pass, and so needs space or reflinks for a copy of all
//! files.

use std::fs::{DirBuilder, FileTimes};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use serde::Deserialize;

use super::error::{Cause, Error, Result};
use super::process::Event;
use super::program::Restic;
use super::snapshots::{self, Label, Pass, VOLUME};
use super::{link_targets, live_mount, locks, view};
use crate::stdx::ids;
use crate::volume_data::capture::{Baseline, Capture};
use crate::volume_data::channel::Output;
use crate::volume_data::job::{Backup, Origin, Progress, Repository, Source};
use crate::volume_data::tree::{At, Listing, Root, Stamp};

/// restic records absolute paths, and groups snapshots by them. With this as `PWD`, all jobs have the
/// same one.
const WORKING_DIRECTORY: &str = "/proc/self/cwd";
const NO_SCAN_SINCE: u32 = 15;
/// restic matches every file against every exclusion, so only large files are worth one.
const EXCLUDED_BYTES_MIN: u64 = 1 << 20;
const EXCLUSIONS_MAX: usize = 100;

pub(crate) fn backup(
    repository: &Repository,
    source: &Source,
    origin: &Origin,
    is_manual: bool,
    output: &Output,
) -> Result<Backup> {
    let mut job = BackupJob::new(repository, source, origin, is_manual, output)?;
    let earlier = snapshots::load_tagged(&job.restic, "handle", &origin.handle)?;

    let baseline = Baseline::take(source)?;
    let live = job.read_live(&baseline, snapshots::parents(&earlier).pop())?;
    job.finish(baseline, live)
}

pub(super) struct BackupJob<'a> {
    restic: Restic<'a>,
    source: &'a Source,
    label: Label<'a>,
    output: &'a Output,
    progress: Progress,
}

/// A provisional snapshot.
pub(super) struct Saved {
    id: String,
    /// Why it lacks files, if it does.
    gap: Option<Error>,
}

#[derive(Deserialize)]
struct Summary {
    snapshot_id: String,
}

impl<'a> BackupJob<'a> {
    pub(super) fn new(
        repository: &'a Repository,
        source: &'a Source,
        origin: &'a Origin,
        is_manual: bool,
        output: &'a Output,
    ) -> Result<Self> {
        let restic = Restic::new(repository)?;
        let label = Label { job: ids::suffix(16), origin, is_manual };
        Ok(Self { restic, source, label, output, progress: Progress::default() })
    }

    /// Returns `None` if this host cannot do that safely.
    pub(super) fn read_live(
        &mut self,
        baseline: &Baseline,
        parent: Option<&str>,
    ) -> Result<Option<Saved>> {
        let mut command = self.prepare(Pass::Live, baseline.listing(), parent)?;
        command.args(exclusions(baseline));

        let volume = &self.source.directory;
        let mount_point = self.directory(Pass::Live).join(VOLUME);
        let saved = live_mount::with_mount(volume, &mount_point, || self.save(command));
        saved.at("mount", volume)?.transpose()
    }

    pub(super) fn finish(mut self, mut baseline: Baseline, live: Option<Saved>) -> Result<Backup> {
        if live.is_none() {
            baseline.listing().indices().for_each(|index| baseline.mark_unread(index));
        }

        let before = baseline.quiet_at().map(|_| stamps(baseline.listing()));
        let capture = baseline.capture()?;
        let is_unchanged = before.is_some_and(|before| before == stamps(&capture.listing));

        if live.is_some() {
            mark_staged_files(&Root::open(&self.source.directory)?, &capture)?;
        }

        // This tells the node that the job no longer uses the volume.
        self.progress.paused_millis = Some(capture.paused.as_millis() as u64);
        self.output.report(self.progress)?;

        let id = match live {
            Some(Saved { id, gap: None }) if is_unchanged => id,
            Some(live) => self.correct(live, &capture)?,
            None => self.read_view(&capture, None)?,
        };

        let backup = self.label.accept(&self.restic, &id)?;
        self.output.report(Progress { done_bytes: backup.bytes, ..self.progress })?;
        Ok(backup)
    }

    /// Returns the ID of a snapshot of `capture` that takes the unchanged files from `live`.
    fn correct(&mut self, live: Saved, capture: &Capture) -> Result<String> {
        let id = self.read_view(capture, Some(&live.id))?;

        match view::verify(&self.restic, capture, &live.id, &id) {
            // restic's own message has the reason.
            Err(error @ Error::NotRead(_)) => Err(live.gap.unwrap_or(error)),
            verified => verified.map(|()| id),
        }
    }

    fn read_view(&mut self, capture: &Capture, parent: Option<&str>) -> Result<String> {
        let mut command = self.prepare(Pass::View, &capture.listing, parent)?;
        command.args(["--ignore-inode", "--ignore-ctime"]);
        command.arg(format!("--time={}", capture.time.strftime("%F %T%.f")));
        view::build(capture, &self.directory(Pass::View).join(VOLUME), parent.is_some())?;

        let saved = self.save(command)?;
        saved.gap.map_or(Ok(saved.id), Err)
    }

    fn directory(&self, pass: Pass) -> PathBuf {
        self.source.scratch.join(pass.name())
    }

    /// Creates the directory of a pass, with an empty place for the volume, and returns the command to
    /// read it.
    fn prepare(&mut self, pass: Pass, listing: &Listing, parent: Option<&str>) -> Result<Command> {
        let directory = self.directory(pass);
        let volume = directory.join(VOLUME);
        DirBuilder::new().recursive(true).mode(0o700).create(&volume).at("create", &volume)?;

        let files = listing.entries().iter().filter(|entry| entry.owns_data());
        let bytes = files.map(|entry| entry.metadata.size).fold(0, u64::saturating_add);
        self.progress.total_bytes = bytes;
        self.output.report(advance(&mut self.progress, 0))?;

        let mut command = self.restic.command(&["backup", "--json", VOLUME]);
        command.args(link_targets::save(listing, &directory)?.then_some(link_targets::FILE));
        command.args(self.label.options(&self.restic, pass, bytes));
        command.arg(parent.map_or("--force".to_owned(), |id| format!("--parent={id}")));
        command.args((self.restic.minor_version >= NO_SCAN_SINCE).then_some("--no-scan"));

        // restic assembles its packs in temporary files, and /tmp may be in memory.
        command.env("TMPDIR", &self.source.scratch);
        command.env("PWD", WORKING_DIRECTORY).current_dir(directory);
        Ok(command)
    }

    fn save(&mut self, mut command: Command) -> Result<Saved> {
        let mut id = None;
        let result = locks::run(&self.restic, &mut command, &mut |event| {
            if let Event::Processed(bytes) = event {
                self.output.report(advance(&mut self.progress, bytes))?;
            } else if let Event::Line(line) = event
                && let Ok(Summary { snapshot_id }) = serde_json::from_str(line)
            {
                id = Some(snapshot_id);
            }
            Ok(())
        });

        match result {
            Err(error) if !error.is(Cause::UnreadFiles) => Err(error),
            _ => Ok(Saved { id: id.ok_or(Error::SnapshotLost)?, gap: result.err() }),
        }
    }
}

/// The second pass counts from zero again, and restic counts every hard link.
fn advance(progress: &mut Progress, bytes: u64) -> Progress {
    progress.done_bytes = progress.done_bytes.max(bytes).min(progress.total_bytes);
    *progress
}

/// Any change in a tree changes the stamp of a file or of its directory.
fn stamps(listing: &Listing) -> Vec<Stamp> {
    listing.entries().iter().map(|entry| entry.stamp).collect()
}

/// Keeps the live pass from storing busy files, which are read from the view in any case.
fn exclusions(baseline: &Baseline) -> impl Iterator<Item = String> {
    let listing = baseline.listing();
    listing
        .indices()
        .filter(|&it| baseline.will_stage(it) && listing[it].metadata.size >= EXCLUDED_BYTES_MIN)
        .filter_map(|it| listing.path(it).into_os_string().into_string().ok())
        .filter(|path| !path.contains(['*', '?', '[', '\\']))
        .map(|path| format!("--exclude={WORKING_DIRECTORY}/{VOLUME}/{path}"))
        .take(EXCLUSIONS_MAX)
}

/// Makes the next live pass read the files again that were changing during this one.
///
/// The end of a long write, or a write to a dirty mapped page, leaves a file's times as restic has
/// recorded them. Setting the access time is the least intrusive way to a new `ctime`.
fn mark_staged_files(volume: &Root, capture: &Capture) -> io::Result<()> {
    let listing = &capture.listing;
    let times = FileTimes::new().set_accessed(SystemTime::now());

    for index in listing.indices().filter(|&index| capture.staged(index).is_some()) {
        let path = listing.path(index);
        let Some(file) = volume.open_file(&path, listing[index].stamp.inode)? else { continue };

        match file.set_times(times) {
            // The file is immutable or append-only, so its size shows any change.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            result => result.at("set the access time of", &path)?,
        }
    }
    Ok(())
}
