//! Reads the lines of a log file that Docker rotates: `ID-json.log`, and older ones with `.1` to `.4`.
//!
//! Files are held open until they are read, so neither a rotation nor the container's removal loses a line.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::stdx::os::optional_io::or_log;

/// The number of files that Docker keeps of a container.
const ROTATED_FILES_MAX: usize = 5;
/// Maximum number of open files. Beyond it the oldest is given up, because it occupies the disk.
const OPEN_FILES_MAX: usize = 2 * ROTATED_FILES_MAX;
/// How many bytes identify a position. The end of a line has Docker's timestamp.
const CHECKED_BYTES: u64 = 48;

/// The line that marks a gap in a container's log.
pub(crate) const GAP_NOTICE: &str =
    "clusterd may have missed lines of this container: Docker removed them before they were read";

/// Returns the current log file of a container. `docker` is Docker's data root.
pub(crate) fn docker_log_path(docker: &Path, id: &str) -> PathBuf {
    docker.join(format!("containers/{id}/{id}-json.log"))
}

/// The end of the last line that was read. A file is recognized by its content, because it is renamed and
/// its inode number is reused.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Position {
    offset: u64,
    checksum: u32,
}

impl Position {
    fn in_file(file: &File, offset: u64) -> io::Result<Self> {
        let mut buffer = [0; CHECKED_BYTES as usize];
        let bytes = &mut buffer[..offset.min(CHECKED_BYTES) as usize];
        file.read_exact_at(bytes, offset - bytes.len() as u64)?;
        Ok(Self { offset, checksum: crc32fast::hash(bytes) })
    }

    fn is_in(&self, file: &File) -> bool {
        Self::in_file(file, self.offset).is_ok_and(|actual| actual.checksum == self.checksum)
    }
}

struct OpenFile {
    file: Arc<File>,
    inode: u64,
}

impl OpenFile {
    fn new(file: Arc<File>) -> io::Result<Self> {
        Ok(Self { inode: file.metadata()?.ino(), file })
    }
}

pub(crate) struct LogFiles {
    path: PathBuf,
    /// The files that are not read to their end, oldest first. The newest always stays.
    files: VecDeque<OpenFile>,
    /// The offset in the first file.
    offset: u64,
    /// The offset in the last file at which reading stops, unless the log is followed.
    end: Option<u64>,
    pub position: Position,
    /// How often lines were removed before they could be read.
    pub gaps: u64,
}

impl LogFiles {
    /// Continues at `position`. `opened` is the file as it was opened when the container was seen.
    pub(crate) fn open(path: &Path, opened: Option<Arc<File>>, position: Position) -> Self {
        let mut files = Self {
            path: path.to_owned(),
            files: VecDeque::new(),
            offset: 0,
            end: None,
            position,
            gaps: 0,
        };
        files.open_newer_files();

        if let Some(opened) = opened.and_then(|file| or_log(OpenFile::new(file), path))
            && files.files.iter().all(|known| known.inode != opened.inode)
        {
            files.gaps += u64::from(!files.files.is_empty());
            files.files.push_front(opened);
        }

        match files.files.iter().position(|open| position.is_in(&open.file)) {
            Some(finished) => {
                files.files.drain(..finished);
                files.offset = position.offset;
            }
            None => files.gaps += u64::from(position.offset > 0),
        }

        files
    }

    /// Opens the files that were created after the newest open one.
    fn open_newer_files(&mut self) {
        let known = self.files.back().map(|newest| newest.inode);

        // A rotation renames files to higher numbers, so in this order a file may be seen twice, but none
        // is missed.
        let mut newer = Vec::<OpenFile>::new();
        let mut has_found_known = false;
        for number in 0..ROTATED_FILES_MAX {
            let mut path = self.path.clone().into_os_string();
            if number > 0 {
                path.push(format!(".{number}"));
            }
            let opened = File::open(&path).map(Arc::new).and_then(OpenFile::new);
            let Some(file) = or_log(opened, Path::new(&path)) else { continue };

            has_found_known = Some(file.inode) == known;
            if has_found_known {
                break;
            }
            if newer.iter().all(|seen| seen.inode != file.inode) {
                newer.push(file);
            }
        }

        // Docker has removed the known file, so it may have removed its successor too.
        self.gaps += u64::from(known.is_some() && !has_found_known && !newer.is_empty());
        self.files.extend(newer.into_iter().rev());

        while self.files.len() > OPEN_FILES_MAX {
            self.files.pop_front();
            self.offset = 0;
            self.gaps += 1;
        }
    }

    /// Returns whether no file could be opened.
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Leaves out what is written from now on, so that a slow reader of a busy log reaches an end.
    pub(crate) fn stop_at_current_end(&mut self) -> io::Result<()> {
        if let Some(newest) = self.files.back() {
            self.end = Some(newest.file.metadata()?.len());
        }
        Ok(())
    }

    /// Passes the lines to `is_wanted`, from the last to the first, and continues after the first one that
    /// it rejects.
    pub(crate) fn skip_to_tail(
        &mut self,
        buffer: &mut [u8],
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> io::Result<()> {
        let mut end = self.end;
        for index in (0..self.files.len()).rev() {
            let file = &self.files[index].file;
            let length = end.take().unwrap_or(file.metadata()?.len());

            if let Some(offset) = start_of_tail(file, length, buffer, is_wanted)? {
                self.position = Position::in_file(file, offset)?;
                self.offset = offset;
                self.files.drain(..index);
                break;
            }
        }
        Ok(())
    }

    /// Opens the files that rotations have added. Returns `false` if there is certainly nothing to read.
    pub(crate) fn may_have_lines(&mut self) -> bool {
        if self.end.is_some() {
            return true;
        }
        let Some(current) = or_log(fs::metadata(&self.path), &self.path) else { return true };

        if self.files.back().is_none_or(|newest| newest.inode != current.ino()) {
            self.open_newer_files();
            return true;
        }
        self.files.len() > 1 || current.len() != self.offset
    }

    /// Returns the next whole lines that fit into `buffer`, or nothing at the end.
    pub(crate) fn read<'a>(&mut self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        // The rotation is checked first: a file that has a successor is complete.
        if !self.may_have_lines() {
            return Ok(&[]);
        }

        while let Some(OpenFile { file, .. }) = self.files.front() {
            // An administrator has truncated the file.
            if self.offset > 0 && !self.position.is_in(file) {
                self.offset = 0;
            }

            let mut length = file.read_at(buffer, self.offset)?;
            if let Some(end) = self.end
                && self.files.len() == 1
            {
                length = end.saturating_sub(self.offset).min(length as u64) as usize;
            }

            // No line of Docker's fills the buffer, so such bytes are passed on as a damaged line.
            let lines = memchr::memrchr(b'\n', &buffer[..length]).map(|last| last + 1);
            if let Some(length) = lines.or((length == buffer.len()).then_some(length)) {
                self.position = Position::in_file(file, self.offset + length as u64)?;
                self.offset = self.position.offset;
                return Ok(&buffer[..length]);
            }

            if self.files.len() == 1 {
                break;
            }
            self.files.pop_front();
            self.offset = 0;
        }

        Ok(&[])
    }
}

/// Reads a file backwards from `end`, and returns the end of the first line that `is_wanted` rejects.
fn start_of_tail(
    file: &File,
    mut end: u64,
    buffer: &mut [u8],
    is_wanted: &mut dyn FnMut(&[u8]) -> bool,
) -> io::Result<Option<u64>> {
    while end > 0 {
        let start = end.saturating_sub(buffer.len() as u64);
        let bytes = &mut buffer[..(end - start) as usize];
        file.read_exact_at(bytes, start)?;

        // The first line may begin before the buffer, so the next read takes it, if there are others.
        let first_end =
            if start > 0 { memchr::memchr(b'\n', &bytes[..bytes.len() - 1]) } else { None };
        let lines = &bytes[first_end.map_or(0, |newline| newline + 1)..];

        for line in lines.split_inclusive(|byte| *byte == b'\n').rev() {
            // Without its newline, the line is still being written.
            if line.strip_suffix(b"\n").is_some_and(|line| !is_wanted(line)) {
                return Ok(Some(end));
            }
            end -= line.len() as u64;
        }
    }
    Ok(None)
}
