//! Reads a store's directory at start, and undoes the write that a crash interrupted.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::block::Block;
use super::journal::{Journal, Positions};
use super::segment::{BLOCKS_EXTENSION, INDEX_EXTENSION, Segment, SegmentIndex};

/// More than the number of entries that a lost journal can have held.
const LOST_SEQUENCES_MAX: u64 = 100_000;

pub(super) struct Recovered {
    /// The segments, oldest first.
    pub segments: Vec<Segment>,
    pub journal: Journal,
    pub head: Block,
    pub positions: Positions,
    /// The time of the newest stored entry, if the read positions are lost.
    pub stored_until: Option<i64>,
    pub damaged_files: u64,
}

/// `now` is the Unix time in nanoseconds.
pub(super) fn recover(directory: &Path, now: i64) -> io::Result<Recovered> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let (mut segments, mut damaged_files) = load_segments(directory)?;

    let end_of = |segment: &Segment| segment.blocks.last().map(|block| block.end_sequence());
    let stored_end = segments.iter().filter_map(end_of).max();
    let indexed = segments.iter().filter(|it| matches!(it.index, SegmentIndex::File(_)));
    let indexed_end = indexed.filter_map(end_of).max().unwrap_or(0);

    let is_stored = |sequence: u64| segments.iter().any(|segment| segment.reaches(sequence));
    let (mut journal, saved) = Journal::open(directory, &is_stored)?;
    let mut stored_until = None;
    let (head, positions) = match (saved, stored_end) {
        (Some(saved), _) if saved.0.first_sequence >= indexed_end => saved,
        (_, Some(end)) => {
            journal.discard()?;
            damaged_files += 1;
            stored_until = segments.iter().map(|segment| segment.newest.min(now)).max();
            (Block::starting_at(end + LOST_SEQUENCES_MAX), Positions::new())
        }
        // Numbers start at the time in microseconds, so that they do not repeat after a wipe.
        (_, None) => (Block::starting_at((now / 1000).max(1) as u64), Positions::new()),
    };

    for segment in &mut segments {
        segment.blocks.retain(|block| block.first_sequence < head.first_sequence);
        if segment.blocks.is_empty() {
            segment.remove_files()?;
        } else if matches!(segment.index, SegmentIndex::Missing) {
            File::options().write(true).open(&segment.path)?.set_len(segment.end_offset())?;
        }
    }
    segments.retain(|segment| !segment.blocks.is_empty());
    Ok(Recovered { segments, journal, head, positions, stored_until, damaged_files })
}

/// Returns the segments in order, and how many are damaged. Removes unfinished and unused indexes.
fn load_segments(directory: &Path) -> io::Result<(Vec<Segment>, u64)> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let has_extension = |extension: &str| path.extension().is_some_and(|it| it == extension);
        if has_extension(BLOCKS_EXTENSION) {
            paths.push(path);
        } else if path.to_string_lossy().ends_with(".index.new")
            || (has_extension(INDEX_EXTENSION) && !path.with_extension(BLOCKS_EXTENSION).exists())
        {
            fs::remove_file(&path)?;
        }
    }

    paths.sort();
    let mut segments = Vec::new();
    let mut damaged_files = 0;
    for path in paths {
        let (segment, is_damaged) = Segment::load(&path);
        damaged_files += u64::from(is_damaged);
        segments.push(segment);
    }
    Ok((segments, damaged_files))
}
