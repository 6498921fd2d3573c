//! Backs up one point in time of some volumes, as one snapshot each.
//!
//! 1. The *live pass* has restic read each volume while its pods run.
//! 2. A capture fixes the point in time. If a volume has not changed, its live snapshot is the backup.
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

use jiff::Timestamp;
use rustix::fs::FileType;
use serde::Deserialize;

use super::error::{Cause, Error, Result};
use super::process::Event;
use super::program::Restic;
use super::snapshots::{self, Contents, Label, Pass, VOLUME};
use super::{link_targets, live_mount, locks, view};
use crate::stdx::ids;
use crate::volume_worker::capture::{Baseline, Baselines, Capture};
use crate::volume_worker::channel::Output;
use crate::volume_worker::job::{Backup, BackupOptions, Member, Progress, Repository};
use crate::volume_worker::transfer;
use crate::volume_worker::tree::{At, Listing, Root, Size};

/// The `PWD` of every job. restic records absolute paths and groups snapshots by them, so all jobs must have
/// the same one.
const WORKING_DIRECTORY: &str = "/proc/self/cwd";
const NO_SCAN_SINCE: u32 = 15;
/// The smallest file that is worth an exclusion, since restic matches every file against every exclusion.
const EXCLUDED_BYTES_MIN: u64 = 1 << 20;
const EXCLUSIONS_MAX: usize = 100;

pub(crate) fn backup(
    repository: &Repository,
    volumes: &[Member],
    options: &BackupOptions,
    output: &Output,
) -> Result<Vec<Backup>> {
    let sources: Vec<_> = volumes.iter().map(|volume| volume.source.clone()).collect();
    let baselines = Baselines::take(&sources)?;

    if let Some(backups) = find_unchanged(volumes, &baselines, &options.previous) {
        drop(baselines);
        output.report(Progress { paused_millis: Some(0), ..Progress::default() })?;
        return Ok(backups);
    }

    for (volume, baseline) in volumes.iter().zip(&baselines.volumes) {
        check_holes(volume, baseline.size())?;
    }

    let mut job = BackupJob::new(repository, volumes, options, output)?;
    let live = job.read_live(&baselines)?;
    job.finish(baselines, live)
}

/// Returns the backups in `previous` if they are one point in time, and new ones would hold the same.
fn find_unchanged(
    volumes: &[Member],
    baselines: &Baselines,
    previous: &[Backup],
) -> Option<Vec<Backup>> {
    let time = previous.first()?.time;
    let found = volumes.iter().zip(&baselines.volumes).map(|(volume, baseline)| {
        let origin = volume.origin.unnumbered();
        let backup = previous
            .iter()
            .find(|backup| backup.origin.unnumbered() == origin && backup.time == time)?;
        (*backup.fingerprint.as_ref()? == fingerprint(baseline)?).then(|| backup.clone())
    });
    found.collect()
}

/// Returns a digest of a volume's state, if nothing is writing to it. Any change in such a tree changes the
/// stamp of a file or of its directory, and so the digest.
fn fingerprint(baseline: &Baseline) -> Option<String> {
    baseline.is_quiet().then(|| digest(baseline.listing()))
}

fn digest(listing: &Listing) -> String {
    ids::hex(transfer::digest(listing).as_ref())
}

fn check_holes(volume: &Member, size: Size) -> Result<()> {
    let limit = size.hole_bytes_max();
    if size.hole_bytes > limit {
        return Err(Error::TooSparse {
            claim: volume.origin.claim.clone(),
            bytes: size.hole_bytes,
            limit,
        });
    }
    Ok(())
}

fn contents(pass: Pass, listing: &Listing, size: Size) -> Contents {
    Contents {
        pass,
        bytes: file_bytes(listing),
        disk_bytes: size.disk_bytes,
        entries: entry_count(listing),
        fingerprint: None,
    }
}

/// Counts the entries that a restore brings back. restic leaves sockets out.
pub(super) fn entry_count(listing: &Listing) -> usize {
    listing.entries().iter().filter(|entry| entry.metadata.kind() != FileType::Socket).count()
}

pub(super) fn file_bytes(listing: &Listing) -> u64 {
    let files = listing.entries().iter().filter(|entry| entry.owns_data());
    files.map(|entry| entry.metadata.size).fold(0, u64::saturating_add)
}

/// One backup of some volumes. Its methods take a volume by its index in `volumes`, which is also its index
/// in all other lists.
pub(super) struct BackupJob<'a> {
    restic: Restic<'a>,
    volumes: &'a [Member],
    labels: Vec<Label>,
    read_back: bool,
    is_first: bool,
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
        volumes: &'a [Member],
        options: &BackupOptions,
        output: &'a Output,
    ) -> Result<Self> {
        let lineage = volumes.iter().find_map(|volume| volume.origin.lineage.as_ref());
        let mut restic = Restic::for_cluster(repository, lineage.map_or("", |it| &it.cluster))?;
        if options.read_back {
            restic.bypass_cache();
        }

        let labels = volumes.iter().map(|it| Label::new(&it.origin, options.is_manual));
        let labels = labels.collect::<Result<_>>()?;
        Ok(Self {
            restic,
            volumes,
            labels,
            read_back: options.read_back,
            is_first: options.is_first,
            output,
            progress: Progress::default(),
        })
    }

    /// Runs the live pass. The result is `None` for a single file, and for a volume that this host cannot
    /// read safely while it changes.
    pub(super) fn read_live(&mut self, baselines: &Baselines) -> Result<Vec<Option<Saved>>> {
        let sizes = baselines.volumes.iter().map(|baseline| file_bytes(baseline.listing()));
        self.progress.total_bytes = sizes.fold(0, u64::saturating_add);
        self.output.report(self.progress)?;

        let volumes = self.volumes;
        // In a damaged repository, an earlier snapshot may refer to lost data, so none is used as a parent.
        let earlier = match self.is_first || self.read_back {
            true => Vec::new(),
            false => snapshots::load_volumes(&self.restic, volumes)?,
        };

        let mut live = Vec::new();
        for (number, baseline) in baselines.volumes.iter().enumerate() {
            if baseline.root().single_file.is_some() {
                live.push(None);
                continue;
            }

            let mut contents = contents(Pass::Live, baseline.listing(), baseline.size());
            contents.fingerprint = fingerprint(baseline);

            let parent = snapshots::parent_of(&earlier, &volumes[number].origin);
            let mut command = self.prepare(number, &contents, baseline.listing(), parent)?;
            command.args(exclusions(baseline));

            let volume = &volumes[number].source.directory;
            let mount_point = self.directory(number, Pass::Live).join(VOLUME);
            let saved = live_mount::with_mount(volume, &mount_point, || self.save(command));
            live.push(saved.at("mount", volume)?.transpose()?);
        }
        Ok(live)
    }

    pub(super) fn finish(
        mut self,
        mut baselines: Baselines,
        live: Vec<Option<Saved>>,
    ) -> Result<Vec<Backup>> {
        for (baseline, live) in baselines.volumes.iter_mut().zip(&live) {
            if live.is_none() {
                baseline.listing().indices().for_each(|index| baseline.mark_unread(index));
            }
        }

        let before: Vec<_> = baselines.volumes.iter().map(fingerprint).collect();
        let point = baselines.capture()?;

        for (number, capture) in point.volumes.iter().enumerate() {
            let volume = &self.volumes[number];
            check_holes(volume, capture.size)?;
            if live[number].is_some() {
                mark_staged_files(&Root::open(&volume.source.directory)?, capture)?;
            }
        }

        // This tells the node that the job no longer uses any volume.
        self.progress.paused_millis = Some(point.paused.as_millis() as u64);
        self.output.report(self.progress)?;

        let mut ids = Vec::new();
        for (number, live) in live.into_iter().enumerate() {
            let capture = &point.volumes[number];
            ids.push(match live {
                Some(Saved { id, gap: None })
                    if before[number] == Some(digest(&capture.listing)) =>
                {
                    id
                }
                live => self.read_view(number, capture, point.time, live)?,
            });
        }

        if self.read_back {
            let result = ids.iter().try_for_each(|id| self.restic.read_back(id));
            result.map_err(|error| Error::NotReadBack(Box::new(error)))?;
        }
        self.accept(&ids, point.time)
    }

    /// Turns the provisional snapshots into backups. This comes last, so that no volume gets a backup if
    /// another cannot be read.
    fn accept(&self, ids: &[String], time: Timestamp) -> Result<Vec<Backup>> {
        snapshots::accept(&self.restic, &self.labels, ids, time)?;

        let snapshots = snapshots::load_volumes(&self.restic, self.volumes)?;
        let mut backups = Vec::new();
        for (label, volume) in self.labels.iter().zip(self.volumes) {
            backups.push(Backup {
                origin: volume.origin.clone(),
                was_read_back: self.read_back,
                ..label.find_backup(&snapshots)?
            });
        }

        self.output.report(Progress { done_bytes: self.progress.total_bytes, ..self.progress })?;
        Ok(backups)
    }

    /// Returns the ID of a snapshot of `capture`, which takes the unchanged files from `live`.
    fn read_view(
        &mut self,
        number: usize,
        capture: &Capture,
        time: Timestamp,
        live: Option<Saved>,
    ) -> Result<String> {
        let parent = live.as_ref().map(|live| live.id.as_str());
        let contents = contents(Pass::View, &capture.listing, capture.size);
        let mut command = self.prepare(number, &contents, &capture.listing, parent)?;
        command.args(["--ignore-inode", "--ignore-ctime", "--time", &snapshots::format_time(time)]);
        capture.build_tree(&self.directory(number, Pass::View).join(VOLUME), parent.is_some())?;

        let saved = self.save(command)?;
        let id = saved.gap.map_or(Ok(saved.id), Err)?;
        let Some(live) = live else { return Ok(id) };

        match view::verify(&self.restic, capture, &live.id, &id) {
            // restic's own message has the reason.
            Err(error @ Error::NotRead(_)) => Err(live.gap.unwrap_or(error)),
            verified => verified.map(|()| id),
        }
    }

    fn directory(&self, number: usize, pass: Pass) -> PathBuf {
        self.volumes[number].source.scratch.join(pass.name())
    }

    /// Creates the directory of a pass, with an empty place for the volume, and returns the command to
    /// read it.
    fn prepare(
        &self,
        number: usize,
        contents: &Contents,
        listing: &Listing,
        parent: Option<&str>,
    ) -> Result<Command> {
        let directory = self.directory(number, contents.pass);
        let volume = directory.join(VOLUME);
        DirBuilder::new().recursive(true).mode(0o700).create(&volume).at("create", &volume)?;

        let mut command = self.restic.command(&["backup", "--json", VOLUME]);
        command.args(link_targets::save(listing, &directory)?.then_some(link_targets::FILE));
        command.args(self.labels[number].options(&self.restic, contents));
        command.arg(parent.map_or("--force".to_owned(), |id| format!("--parent={id}")));
        command.args((self.restic.minor_version >= NO_SCAN_SINCE).then_some("--no-scan"));

        // restic assembles its packs in temporary files, and /tmp may be in memory.
        command.env("TMPDIR", &self.volumes[number].source.scratch);
        command.env("PWD", WORKING_DIRECTORY).current_dir(directory);
        Ok(command)
    }

    fn save(&mut self, mut command: Command) -> Result<Saved> {
        let earlier_bytes = self.progress.done_bytes;
        let mut id = None;
        let result = locks::run_when_free(&self.restic, &mut command, &mut |event| {
            if let Event::Processed(bytes) = event {
                self.output
                    .report(advance(&mut self.progress, earlier_bytes.saturating_add(bytes)))?;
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

/// Advances the progress to `bytes`, but never backwards or beyond the total. The second pass counts files
/// again, and restic counts every hard link.
fn advance(progress: &mut Progress, bytes: u64) -> Progress {
    progress.done_bytes = progress.done_bytes.max(bytes).min(progress.total_bytes);
    *progress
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
