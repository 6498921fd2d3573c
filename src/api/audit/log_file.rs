//! Appends lines to the audit log file, and rotates it by size with upstream's backup names.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

/// The path that stands for standard output.
const STDOUT: &str = "-";
/// The format of the UTC time in a backup's name, as in `audit-2026-01-02T15-04-05.000.log`.
const BACKUP_TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// How often a log that is in use is checked for expired backups, besides at each rotation.
const CLEANUP_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// When the log is rotated and its backups are deleted. Zero means no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rotation {
    pub(crate) bytes_max: u64,
    pub(crate) backups_max: usize,
    pub(crate) age_days_max: u32,
}

/// The open audit log. All methods block.
pub(crate) struct LogFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    /// The size of the file, or `None` for standard output, a pipe or a device, which are not rotated.
    size: Option<u64>,
    cleaned_at: Timestamp,
}

impl LogFile {
    /// Opens the log for appending, and creates it and its directory if necessary.
    pub(crate) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let (file, size) = if path == Path::new(STDOUT) {
            (io::stdout().as_fd().try_clone_to_owned()?.into(), None)
        } else {
            open_for_appending(path)?
        };
        Ok(Self { path: path.to_owned(), rotation, file, size, cleaned_at: Timestamp::UNIX_EPOCH })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Reopens the audit log if an external tool such as logrotate has moved the file.
    pub(super) fn reopen_if_moved(&mut self) -> io::Result<()> {
        if self.size.is_none() {
            return Ok(());
        }

        let open = self.file.metadata()?;
        match fs::metadata(&self.path) {
            Ok(named) if (named.dev(), named.ino()) == (open.dev(), open.ino()) => {
                self.size = Some(open.len());
            }
            _ => (self.file, self.size) = open_for_appending(&self.path)?,
        }
        Ok(())
    }

    /// Appends a line completely or not at all.
    pub(super) fn append(&mut self, line: &[u8], now: Timestamp) -> io::Result<()> {
        let length = line.len() as u64;
        let limit = self.rotation.bytes_max;
        let is_full = self.size.is_some_and(|size| limit > 0 && size > 0 && size + length > limit);
        if is_full {
            self.rotate(now)?;
        }

        if is_full
            || (self.size.is_some() && now.duration_since(self.cleaned_at) > CLEANUP_INTERVAL)
        {
            self.cleaned_at = now;
            if let Err(error) = self.delete_old_backups(now) {
                let path = self.path.display();
                tracing::warn!(%path, %error, "failed to delete old backups of the audit log");
            }
        }

        let written = self.file.write_all(line);
        match (&written, &mut self.size) {
            (Ok(()), Some(size)) => *size += length,
            // Remove the partial line. Report the write error, even if truncating fails too.
            (Err(_), Some(size)) => drop(self.file.set_len(*size)),
            (_, None) => {}
        }
        written
    }

    /// Returns the parts of a backup's file name before and after its time.
    fn backup_name_parts(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let extension = self.path.extension().map(|it| format!(".{}", it.to_string_lossy()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }

    fn rotate(&mut self, mut time: Timestamp) -> io::Result<()> {
        let (prefix, suffix) = self.backup_name_parts();
        let backup = loop {
            let name = format!("{prefix}{}{suffix}", time.strftime(BACKUP_TIME));
            let backup = self.path.with_file_name(name);
            if !backup.try_exists()? {
                break backup;
            }
            time += SignedDuration::from_millis(1);
        };

        fs::rename(&self.path, backup)?;
        (self.file, self.size) = open_for_appending(&self.path)?;
        Ok(())
    }

    fn delete_old_backups(&self, now: Timestamp) -> io::Result<()> {
        let (prefix, suffix) = self.backup_name_parts();
        let rotation_time = |name: &str| {
            let time = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?;
            TimeZone::UTC.to_timestamp(DateTime::strptime(BACKUP_TIME, time).ok()?).ok()
        };

        let mut backups = Vec::new();
        for entry in fs::read_dir(self.path.with_file_name("."))? {
            let entry = entry?;
            let time = entry.file_name().to_str().and_then(rotation_time);
            backups.extend(time.map(|time| (time, entry.path())));
        }
        backups.sort();

        let Rotation { backups_max, age_days_max, .. } = self.rotation;
        let age_max = SignedDuration::from_hours(24 * i64::from(age_days_max));
        for (newer, (time, path)) in backups.iter().rev().enumerate() {
            let is_expired = age_days_max > 0 && now.duration_since(*time) > age_max;
            if is_expired || (backups_max > 0 && newer >= backups_max) {
                fs::remove_file(path)?;
            }
        }

        Ok(())
    }
}

/// Opens a file, and returns its size if it is a regular file. `/dev/stdout` does not count as one, even
/// if it leads to one.
fn open_for_appending(path: &Path) -> io::Result<(File, Option<u64>)> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }

    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    let metadata = file.metadata()?;
    let is_stream = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"];
    let is_regular = metadata.is_file() && !is_stream.iter().any(|it| path.starts_with(it));
    Ok((file, is_regular.then_some(metadata.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<_> =
            entries.map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn backups_are_limited_by_number_and_age() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("audit-notes.log"), "").unwrap();
        let rotation = Rotation { bytes_max: 8, backups_max: 2, age_days_max: 3 };
        let mut log = LogFile::open(&dir.path().join("audit.log"), rotation).unwrap();
        let now: Timestamp = "2026-01-02T15:04:05Z".parse().unwrap();
        for line in ["1111\n", "2222\n", "3333\n", "4444\n", "55\n"] {
            log.append(line.as_bytes(), now).unwrap();
        }
        let backups = ["audit-2026-01-02T15-04-05.001.log", "audit-2026-01-02T15-04-05.002.log"];
        assert_eq!(file_names(dir.path())[..2], backups);
        assert_eq!(fs::read_to_string(dir.path().join(backups[1])).unwrap(), "3333\n");
        assert_eq!(fs::read_to_string(log.path()).unwrap(), "4444\n55\n");
        log.append(b"", now + SignedDuration::from_hours(4 * 24)).unwrap();
        assert_eq!(file_names(dir.path()), ["audit-notes.log", "audit.log"]);
    }

    #[test]
    fn a_moved_log_is_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/audit.log");
        let mut log = LogFile::open(&path, Rotation::default()).unwrap();
        fs::rename(&path, dir.path().join("moved")).unwrap();
        log.reopen_if_moved().unwrap();
        log.append(b"new\n", Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new\n");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }
}
