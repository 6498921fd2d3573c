//! Fixes one point in time of some directories that pods are writing to.
//!
//! 1. [`Baselines::take`] lists the directories. The caller then reads the files while the pods run.
//! 2. [`Baselines::capture`] copies the files that changed meanwhile to the scratch directories, pauses the
//!    pods, lists the directories again and brings those copies up to date.
//!    In a volume pool, the pause only takes a [`snapshot`], which is listed and copied from afterwards.
//!
//! The point in time consists of that last listing, the staged copies, and what the caller read of all
//! other files. To a database it looks like a crash of its processes.
//!
//! The directories are always listed as of one moment. So the pause is left out only if all were quiet at
//! once, and not if each was quiet while a pod wrote to another.

mod ahead;
mod arrange;
mod mappings;
mod patch;
mod snapshot;
mod stage;
mod survey;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;

use self::stage::Stage;
use self::survey::{DIRECT_WRITE_MAX, Survey};
use super::deadline;
use super::freezer::Pause;
use super::job::Source;
use super::tree::{Listing, Root, Size, space};

/// The longest pause. It is well below the 30 s after which a default liveness probe restarts a container.
const PAUSE_MAX: Duration = Duration::from_secs(10);
const ATTEMPTS: u32 = 4;
const ROUNDS_BEFORE_PAUSE_MAX: u32 = 4;
/// Copying this much for the first time takes about a tenth of a second.
const NEW_BYTES_IN_PAUSE: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "{0:?} in the volume kept changing, so there is no consistent copy; if a pod has \
         just started, try again, and otherwise stop the process on the host that writes there"
    )]
    OutsideWriter(PathBuf),
    #[error(
        "the volume's changing files could not be copied in a pause of {PAUSE_MAX:?}; try again \
         with less load, or give the node a pool: see `clusterd volume-pool create --help`"
    )]
    PauseTooLong,
    #[error("something else kept resuming the pod while it was paused for the copy; try again")]
    Thawed,
    #[error("too much data is new to copy it in a pause")]
    TooMuchNewData,
}

/// How the first attempt at a point in time begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    WhileRunning,
    /// The files have been staged before, and somebody waits.
    WithPause,
}

/// The state of a job's directories before the caller reads their files.
pub(crate) struct Baselines {
    pub volumes: Vec<Baseline>,
    cgroups: Vec<PathBuf>,
    /// The time that the latest listings refer to.
    moment: Timestamp,
}

pub(crate) struct Baseline {
    root: Root,
    survey: Survey,
    stage: Stage,
}

pub(crate) struct PointInTime {
    pub volumes: Vec<Capture>,
    pub time: Timestamp,
    /// The longest pause. It is zero if no file changed.
    pub paused: Duration,
}

/// One directory at a [`PointInTime`].
pub(crate) struct Capture {
    pub listing: Listing,
    pub size: Size,
    stage: Stage,
}

impl Capture {
    /// The file with an entry's data, without its metadata. The caller may move it. Hard links share one.
    /// It is `None` if the entry is no regular file, or has had the same path and data ever since the
    /// baseline.
    pub(crate) fn staged(&self, index: usize) -> Option<PathBuf> {
        self.stage.find(&self.listing[index])
    }
}

impl Baseline {
    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    pub(crate) fn listing(&self) -> &Listing {
        &self.survey.walk.listing
    }

    pub(crate) fn size(&self) -> Size {
        self.survey.walk.size
    }

    /// Whether the directory was exactly as listed, and any later change will show in a listing.
    pub(crate) fn is_quiet(&self) -> bool {
        self.survey.is_quiet()
    }

    /// Whether a file is going to be staged in any case, so that the caller need not read it.
    pub(crate) fn will_stage(&self, index: usize) -> bool {
        self.survey.needs_copy[index]
    }

    /// Has a file staged even if it does not change, because the caller could not read it.
    pub(crate) fn mark_unread(&mut self, index: usize) {
        self.survey.needs_copy[index] = self.listing()[index].metadata.is_file();
    }
}

/// Whether the scratch directory's disk has room for `bytes`. Faults other than a full disk are ignored here,
/// and show when the directory is used.
fn has_room(source: &Source, bytes: u64) -> bool {
    let result = Root::open(&source.scratch).and_then(|disk| space::require(&disk, bytes, 0));
    !result.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
}

impl Baselines {
    /// Lists the directories, and sets the job's deadline by their size.
    pub(crate) fn take(sources: &[Source]) -> io::Result<Self> {
        let has_pods = sources.iter().any(|source| !source.cgroups.is_empty());
        let baselines = Self::list(sources, has_pods)?;
        let bytes = baselines.new_bytes();
        if sources.iter().all(|source| has_room(source, bytes)) {
            return Ok(baselines);
        }

        // Files that were written just now need no temporary copy once they have settled.
        drop(baselines);
        #[expect(clippy::disallowed_methods, reason = "a worker process has no runtime")]
        std::thread::sleep(DIRECT_WRITE_MAX);
        Self::list(sources, has_pods)
    }

    fn list(sources: &[Source], has_pods: bool) -> io::Result<Self> {
        let cgroups: Vec<_> = sources.iter().flat_map(|it| it.cgroups.clone()).collect();
        let moment = Timestamp::now();

        // A failing disk can hang before the sizes are known.
        deadline::allow([Size::default()]);

        let mut volumes = Vec::new();
        for source in sources {
            let root = Root::open_source(&source.directory)?;
            let survey = Survey::first(&root, has_pods, moment)?;
            volumes.push(Baseline { root, survey, stage: Stage::new(source) });
        }

        deadline::allow(volumes.iter().map(Baseline::size));
        Ok(Self { volumes, cgroups, moment })
    }

    /// The time at which all directories were exactly as listed, unless one is being written to.
    pub(crate) fn quiet_at(&self) -> Option<Timestamp> {
        self.volumes.iter().all(Baseline::is_quiet).then_some(self.moment)
    }

    /// Fixes the point in time. It uses the directory `staged` in each scratch directory.
    pub(crate) fn capture(mut self) -> io::Result<PointInTime> {
        self.volumes.iter().try_for_each(|volume| volume.stage.create_directory())?;
        let paused = self.fix_point_in_time(Start::WhileRunning)?;
        self.into_point_in_time(paused)
    }

    /// Returns the longest pause. The pods may change the directories from then on.
    fn fix_point_in_time(&mut self, start: Start) -> io::Result<Duration> {
        let mut paused = Duration::ZERO;

        for attempt in 1..=ATTEMPTS {
            if attempt > 1 || start == Start::WhileRunning {
                self.copy_while_running()?;
                if self.quiet_at().is_some() {
                    break;
                }
            }

            self.volumes.iter().try_for_each(|volume| volume.stage.flush())?;
            let pause = Pause::begin(&self.cgroups, PAUSE_MAX)?;
            let freezes_nothing = start == Start::WithPause && self.cgroups.is_empty();
            let mut obstacle =
                self.copy_in_pause(&pause, attempt == ATTEMPTS || freezes_nothing)?;
            let was_overdue = pause.is_overdue();
            paused = paused.max(pause.elapsed());
            drop(pause);

            if obstacle.is_none() {
                obstacle = self.list_snapshots()?;
            }

            match obstacle {
                None => break,
                Some(_) if was_overdue => return Err(io::Error::other(Error::PauseTooLong)),
                Some(error) if attempt == ATTEMPTS => return Err(io::Error::other(error)),
                Some(_) => {}
            }
        }

        Ok(paused)
    }

    /// Finishes the staged copies of a point in time that has been fixed.
    pub(crate) fn into_point_in_time(self, paused: Duration) -> io::Result<PointInTime> {
        let mut volumes = Vec::new();
        for Baseline { survey, mut stage, .. } in self.volumes {
            stage.copy_from_snapshot(&survey)?;
            stage.remove_unused(&survey)?;
            volumes.push(Capture { listing: survey.walk.listing, size: survey.walk.size, stage });
        }
        Ok(PointInTime { volumes, time: self.moment, paused })
    }

    fn list_again(&mut self) -> io::Result<()> {
        self.moment = Timestamp::now();
        for volume in &mut self.volumes {
            volume.survey.repeat(&volume.root, self.moment)?;
        }

        deadline::allow(self.volumes.iter().map(Baseline::size));
        Ok(())
    }

    fn new_bytes(&self) -> u64 {
        let new_bytes = self.volumes.iter().map(|it| it.stage.new_bytes(&it.survey));
        new_bytes.fold(0, u64::saturating_add)
    }

    fn has_much_new_data(&self) -> bool {
        self.new_bytes() > NEW_BYTES_IN_PAUSE
    }

    /// Stages the changed files, and repeats that while it takes long enough for many others to change.
    fn copy_while_running(&mut self) -> io::Result<()> {
        self.volumes.iter_mut().try_for_each(|volume| volume.stage.remove_snapshot())?;

        for _ in 0..ROUNDS_BEFORE_PAUSE_MAX {
            self.list_again()?;
            let takes_long = self.has_much_new_data();

            let busy = self.volumes.iter_mut().filter(|volume| !volume.is_quiet());
            for Baseline { root, survey, stage } in busy {
                survey.find_mappings()?;
                stage.remove_unused(survey)?;
                for index in survey.files_to_copy() {
                    stage.copy_live(root, survey, index, 1)?;
                }
            }

            if !takes_long {
                break;
            }
        }

        Ok(())
    }

    /// Returns what kept this pause from giving a point in time, if anything did.
    fn copy_in_pause(&mut self, pause: &Pause, may_copy_much: bool) -> io::Result<Option<Error>> {
        self.moment = Timestamp::now();
        for Baseline { root, survey, stage } in &mut self.volumes {
            if stage.take_snapshot(self.moment) {
                continue;
            }

            survey.repeat(root, self.moment)?;
            if let Some(path) = &survey.walk.disturbed_at {
                return Ok(Some(Error::OutsideWriter(PathBuf::from(".").join(path))));
            }
        }
        deadline::allow(self.volumes.iter().map(Baseline::size));

        if !may_copy_much && self.has_much_new_data() {
            return Ok(Some(Error::TooMuchNewData));
        }

        for Baseline { root, survey, stage } in &mut self.volumes {
            if stage.uses_snapshots() {
                continue;
            }

            for index in survey.files_to_copy() {
                if pause.is_overdue() {
                    return Ok(Some(Error::PauseTooLong));
                }

                if !stage.copy_paused(root, survey, index)? {
                    return Ok(Some(Error::OutsideWriter(survey.walk.listing.path(index))));
                }
            }
        }

        Ok((!pause.holds()?).then_some(Error::Thawed))
    }

    /// Lists the snapshots that the pause has taken. A file that is younger than the pause shows a writer
    /// which was not paused.
    fn list_snapshots(&mut self) -> io::Result<Option<Error>> {
        for Baseline { survey, stage, .. } in &mut self.volumes {
            let Some(root) = stage.open_snapshot()? else { continue };
            survey.repeat(&root, self.moment)?;

            // The next attempt's listing of the volume itself explains a new subvolume.
            let walk = &survey.walk;
            if let Some(path) =
                walk.disturbed_at.clone().or_else(|| snapshot::find_omitted(&walk.listing))
            {
                return Ok(Some(Error::OutsideWriter(PathBuf::from(".").join(path))));
            }
        }

        deadline::allow(self.volumes.iter().map(Baseline::size));
        Ok(None)
    }
}
