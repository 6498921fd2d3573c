//! Stages every file instead of only the changed ones, in two phases.
//!
//! The second phase lists the directories, and reads only the files whose stamp has changed since they were
//! staged. It clones such a file where the file system has reflinks. Elsewhere, it compares the file with its
//! copy, and writes the blocks that differ.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::stage::THREADS_IN_PAUSE;
use super::{Baseline, Baselines, Error, PAUSE_MAX, Start};
use crate::volume_worker::freezer::Urgency;
use crate::volume_worker::job::{Progress, Source};

/// Even a slow disk reads this much data and its copy within a pause.
const UNREHEARSED_BYTES_MAX: u64 = 256 << 20;

impl Baselines {
    /// Lists directories whose pods are not known yet.
    pub(crate) fn take_for_copy_ahead(sources: &[Source]) -> io::Result<Self> {
        let mut baselines = Self::list(sources, true)?;
        for volume in &mut baselines.volumes {
            volume.stage.create_directory()?;
            volume.listing().indices().for_each(|index| volume.mark_unread(index));
        }

        Ok(baselines)
    }

    /// Stages all files while the pods run, until little is left that has never been copied.
    pub(crate) fn copy_ahead(
        &mut self,
        report: &dyn Fn(Progress) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut progress = Progress { total_bytes: self.new_bytes(), ..Progress::default() };
        for Baseline { root, survey, stage } in &mut self.volumes {
            for index in survey.files_to_copy() {
                stage.copy_live(root, survey, index, 1)?;

                let size = survey.walk.listing[index].metadata.size;
                progress.done_bytes =
                    progress.done_bytes.saturating_add(size).min(progress.total_bytes);
                report(progress)?;
            }
        }

        // Otherwise a database's shutdown, and the last patches, would wait behind gigabytes of dirty pages.
        if let Some(volume) = self.volumes.first() {
            volume.stage.sync_disk()?;
        }
        self.copy_while_running()?;
        self.rehearse()
    }

    /// Does the work of a pause while the pods run, to learn how long it takes for each large directory.
    fn rehearse(&mut self) -> io::Result<()> {
        for Baseline { root, survey, stage } in &mut self.volumes {
            if survey.walk.size.disk_bytes <= UNREHEARSED_BYTES_MAX {
                continue;
            }
            survey.repeat(root, Timestamp::now())?;
            survey.find_mappings()?;

            let _urgency = Urgency::raise()?;
            let started = Instant::now();
            for index in survey.files_to_copy().take_while(|_| started.elapsed() < PAUSE_MAX) {
                stage.copy_live(root, survey, index, THREADS_IN_PAUSE)?;
            }
            stage.expected_pause = started.elapsed();
        }

        Ok(())
    }

    /// Fixes the point in time, and returns the longest pause. `cgroups` has the pods of each directory.
    pub(crate) fn catch_up(&mut self, cgroups: &[Vec<PathBuf>]) -> io::Result<Duration> {
        self.cgroups = cgroups.concat();

        // A pause that reaches its limit would stop the pods for that long, and yield no copy.
        let in_use = self.volumes.iter().zip(cgroups).filter(|(_, own)| !own.is_empty());
        if in_use.map(|(volume, _)| volume.stage.expected_pause).sum::<Duration>() >= PAUSE_MAX {
            return Err(io::Error::other(Error::PauseTooLong));
        }

        for (Baseline { root, survey, stage }, own) in self.volumes.iter_mut().zip(cgroups) {
            survey.has_pods = !own.is_empty();

            // The pods that still run need not be frozen while the files of a stopped database are compared.
            if own.is_empty() && !self.cgroups.is_empty() {
                survey.repeat(root, Timestamp::now())?;
                survey.find_mappings()?;
                for index in survey.files_to_copy() {
                    stage.copy_live(root, survey, index, THREADS_IN_PAUSE)?;
                }
            }
        }

        self.fix_point_in_time(Start::WithPause)
    }
}
