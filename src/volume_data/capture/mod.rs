//! Fixes one point in time of a directory that pods are writing to.
//!
//! 1. [`Baseline::take`] lists the directory. The caller then reads the files while the pods run.
//! 2. [`Baseline::capture`] copies the files that changed meanwhile to the scratch directory, pauses the
//!    pods, lists the directory again and brings those copies up to date.
//!
//! The point in time consists of that last listing, the staged copies, and what the caller read of all
//! other files. To a database it looks like a crash of its processes.

mod mappings;
mod patch;
mod stage;
mod survey;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;

use self::stage::Stage;
use self::survey::Survey;
use super::freezer::Pause;
use super::job::Source;
use super::tree::{Listing, Root};

/// Well below the 30 s after which a default liveness probe restarts a container.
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
         with less load, or keep the node's storage on XFS or Btrfs, which have reflinks"
    )]
    PauseTooLong,
    #[error("something else kept resuming the pod while it was paused for the copy; try again")]
    Thawed,
    #[error("too much data is new to copy it in a pause")]
    TooMuchNewData,
}

/// The state of a directory before the caller reads its files.
pub(crate) struct Baseline {
    root: Root,
    source: Source,
    survey: Survey,
}

/// One point in time.
pub(crate) struct Capture {
    pub listing: Listing,
    pub time: Timestamp,
    /// The longest pause. It is zero if no file changed.
    pub paused: Duration,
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
    pub(crate) fn take(source: &Source) -> io::Result<Self> {
        let root = Root::open(&source.directory)?;
        let survey = Survey::first(&root, !source.cgroups.is_empty())?;
        Ok(Self { root, source: source.clone(), survey })
    }

    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    pub(crate) fn listing(&self) -> &Listing {
        &self.survey.walk.listing
    }

    /// The time at which the directory was exactly as listed, unless it is being written to.
    pub(crate) fn quiet_at(&self) -> Option<Timestamp> {
        self.survey.is_quiet().then_some(self.survey.walk.started)
    }

    /// Whether a file is going to be staged in any case, so that the caller need not read it.
    pub(crate) fn will_stage(&self, index: usize) -> bool {
        self.survey.needs_copy[index]
    }

    /// Has a file staged even if it does not change, because the caller could not read it.
    pub(crate) fn mark_unread(&mut self, index: usize) {
        self.survey.needs_copy[index] = self.listing()[index].metadata.is_file();
    }

    /// Fixes the point in time. It uses the directory `staged` in the scratch directory.
    pub(crate) fn capture(mut self) -> io::Result<Capture> {
        let mut stage = Stage::create(self.source.scratch.join("staged"))?;
        let mut paused = Duration::ZERO;

        for attempt in 1..=ATTEMPTS {
            self.copy_while_running(&mut stage)?;
            if self.survey.is_quiet() {
                break;
            }

            let pause = Pause::begin(&self.source.cgroups, PAUSE_MAX)?;
            let obstacle = self.copy_in_pause(&mut stage, &pause, attempt == ATTEMPTS)?;
            paused = paused.max(pause.elapsed());

            match obstacle {
                None => break,
                Some(_) if pause.is_overdue() => return Err(io::Error::other(Error::PauseTooLong)),
                Some(error) if attempt == ATTEMPTS => return Err(io::Error::other(error)),
                Some(_) => {}
            }
        }

        stage.remove_unused(&self.survey)?;
        let walk = self.survey.walk;
        Ok(Capture { listing: walk.listing, time: walk.started, paused, stage })
    }

    /// Stages the changed files, and repeats that while it takes long enough for many others to change.
    fn copy_while_running(&mut self, stage: &mut Stage) -> io::Result<()> {
        for _ in 0..ROUNDS_BEFORE_PAUSE_MAX {
            self.survey.repeat(&self.root)?;
            if self.survey.is_quiet() {
                break;
            }

            self.survey.find_mappings()?;
            stage.remove_unused(&self.survey)?;
            let new_bytes = stage.new_bytes(&self.survey);

            for index in self.survey.files_to_copy() {
                stage.copy_live(&self.root, &self.survey, index)?;
            }

            if new_bytes <= NEW_BYTES_IN_PAUSE {
                break;
            }
        }

        Ok(())
    }

    /// Returns what kept this pause from giving a point in time, if anything did.
    fn copy_in_pause(
        &mut self,
        stage: &mut Stage,
        pause: &Pause,
        is_last_attempt: bool,
    ) -> io::Result<Option<Error>> {
        self.survey.repeat(&self.root)?;
        if let Some(path) = &self.survey.walk.disturbed_at {
            return Ok(Some(Error::OutsideWriter(PathBuf::from(".").join(path))));
        }

        if !is_last_attempt && stage.new_bytes(&self.survey) > NEW_BYTES_IN_PAUSE {
            return Ok(Some(Error::TooMuchNewData));
        }

        for index in self.survey.files_to_copy() {
            if pause.is_overdue() {
                return Ok(Some(Error::PauseTooLong));
            }

            if !stage.copy_paused(&self.root, &self.survey, index)? {
                return Ok(Some(Error::OutsideWriter(self.listing().path(index))));
            }
        }

        Ok((!pause.holds()?).then_some(Error::Thawed))
    }
}
