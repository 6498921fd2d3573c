//! The slow work of a store, which runs beside the writer. A sync or an index can take seconds on a busy
//! host, and Docker would meanwhile rotate unread lines away.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::encoding::ignore_missing;
use super::journal;
use super::segment::Segment;
use super::term_index::TermIndex;

/// Work that [`Writer::next_job`](super::Writer::next_job) hands out.
pub(crate) struct Job(pub(super) Work);

pub(super) enum Work {
    Remove(Arc<Segment>),
    /// Syncs the files of these segments, and then the new journal in the directory.
    Checkpoint(Vec<PathBuf>, PathBuf),
    Index(Arc<Segment>),
}

/// The result of a job, for [`Writer::finish_job`](super::Writer::finish_job).
pub(crate) struct Outcome(pub(super) io::Result<Done>);

/// A segment is identified by its path.
pub(super) enum Done {
    Removed(PathBuf),
    Checkpointed,
    Indexed(PathBuf, Arc<TermIndex>),
}

impl Job {
    /// It blocks.
    pub(crate) fn run(self) -> Outcome {
        Outcome(self.0.run())
    }
}

/// Syncs the files that still exist.
pub(super) fn sync_files(paths: &[PathBuf]) -> io::Result<()> {
    paths.iter().try_for_each(|path| ignore_missing(File::open(path).and_then(|it| it.sync_data())))
}

impl Work {
    fn run(self) -> io::Result<Done> {
        match self {
            Self::Remove(segment) => {
                segment.remove_files()?;
                Ok(Done::Removed(segment.path.clone()))
            }
            Self::Checkpoint(segments, directory) => {
                sync_files(&segments)?;
                journal::sync_checkpoint(&directory)?;
                Ok(Done::Checkpointed)
            }
            Self::Index(segment) => {
                let index = segment.write_index()?;
                Ok(Done::Indexed(segment.path.clone(), Arc::new(index)))
            }
        }
    }
}
