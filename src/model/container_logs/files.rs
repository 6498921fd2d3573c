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
    pub position: Position,
    /// How often lines were removed before they could be read.
    pub gaps: u64,
}

impl LogFiles {
    /// Continues at `position`. `opened` is the file as it was opened when the container was seen.
    pub(crate) fn open(path: &Path, opened: Option<Arc<File>>, position: Position) -> Self {
        let mut files =
            Self { path: path.to_owned(), files: VecDeque::new(), offset: 0, position, gaps: 0 };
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

    /// Returns the next whole lines that fit into `buffer`, or nothing at the end.
    pub(crate) fn read<'a>(&mut self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        // The rotation is checked first: a file that has a successor is complete.
        if let Some(current) = or_log(fs::metadata(&self.path), &self.path) {
            if self.files.back().is_none_or(|newest| newest.inode != current.ino()) {
                self.open_newer_files();
            } else if self.files.len() == 1 && current.len() == self.offset {
                return Ok(&[]);
            }
        }

        while let Some(OpenFile { file, .. }) = self.files.front() {
            // An administrator has truncated the file.
            if self.offset > 0 && !self.position.is_in(file) {
                self.offset = 0;
            }

            let length = file.read_at(buffer, self.offset)?;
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
