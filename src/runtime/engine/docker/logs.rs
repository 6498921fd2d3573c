//! Reads container logs as whole lines through Docker's API, where [`super::log_files`] cannot read them.
//!
//! Docker stores a line of more than 16 KiB as several entries. It gives each a timestamp, and counts each
//! for `tail`. Before version 23 it also repeats entries when a followed log is rotated.

use bollard::container::LogOutput;
use bollard::query_parameters::{InspectContainerOptions, LogsOptionsBuilder};
use bollard::{ClientVersion, Docker};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;

use super::{LogQuery, Output, OutputStream, Result, convert};
use crate::model::container_logs::timestamps::{TIMESTAMP_BYTES, leading_timestamp, timestamp_of};

/// The size in bytes at which Docker splits a log line into several entries.
const ENTRY_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of Docker log entries read to find the start of the lines that `tailLines` requests.
const TAIL_SEARCH_ENTRIES_MAX: u64 = 8192;
/// The first Docker API version that follows a rotated log without repeating entries.
const EXACT_FOLLOW_VERSION: ClientVersion = ClientVersion { major_version: 1, minor_version: 42 };

pub(super) async fn stream(client: &Docker, id: &str, query: &LogQuery) -> Result<OutputStream> {
    // bollard would report a missing container only in the stream, after the response has begun.
    let options = None::<InspectContainerOptions>;
    client.inspect_container(id, options).await.map_err(convert::to_engine_error)?;

    let tail = match query.tail {
        Some(lines) => count_tail_entries(client, id, lines).await?.to_string(),
        None => "all".to_owned(),
    };
    let may_repeat = query.follow && client.client_version() < EXACT_FOLLOW_VERSION;
    let since = query.since.map_or(0, |time| time.as_second().max(0));
    let options = LogsOptionsBuilder::default()
        .follow(query.follow)
        .stdout(query.stdout)
        .stderr(query.stderr)
        .since(i32::try_from(since).unwrap_or(i32::MAX))
        .timestamps(true)
        .tail(&tail)
        .build();

    let mut stdout = RepeatFilter {
        followed_since: may_repeat.then(|| timestamp_of(Timestamp::now())),
        ..RepeatFilter::default()
    };
    let mut stderr = stdout.clone();
    let mut timestamps = Timestamps { are_wanted: query.timestamps, is_inside_line: false };

    let entries = client.logs(id, Some(options)).map_err(convert::to_engine_error);
    let output = entries.try_filter_map(move |entry| {
        let entry = match entry {
            LogOutput::StdOut { message } => stdout.push(message),
            LogOutput::StdErr { message } => stderr.push(message),
            LogOutput::Console { message } => stdout.push(remove_inner_timestamps(message)),
            LogOutput::StdIn { .. } => None,
        };
        std::future::ready(Ok(entry.map(|entry| Output::Stdout(timestamps.trim(entry)))))
    });
    Ok(output.boxed())
}

/// Returns the number of Docker log entries that make up the last `lines` log lines.
async fn count_tail_entries(client: &Docker, id: &str, lines: u64) -> Result<u64> {
    let mut window = lines.saturating_add(1);
    while lines > 0 && window <= TAIL_SEARCH_ENTRIES_MAX {
        let options = LogsOptionsBuilder::default().stdout(true).stderr(true).timestamps(true);
        let entries = client.logs(id, Some(options.tail(&window.to_string()).build()));
        let line_ends = entries.map_ok(line_end_flags).map_err(convert::to_engine_error);
        let line_ends: Vec<bool> = line_ends.try_concat().await?;

        if let Some(entries) = entries_of_last_lines(&line_ends, lines) {
            return Ok(entries);
        }
        if (line_ends.len() as u64) < window {
            return Ok(lines.max(line_ends.len() as u64));
        }
        window *= 4;
    }
    Ok(lines)
}

/// Returns, for each Docker log entry in a chunk, whether it ends a line. Only TTY chunks hold several
/// entries.
fn line_end_flags(chunk: LogOutput) -> Vec<bool> {
    let chunk = chunk.into_bytes();
    let inner_bytes = chunk.len() - remove_inner_timestamps(chunk.clone()).len();
    let mut flags = vec![false; inner_bytes / TIMESTAMP_BYTES];
    flags.push(chunk.ends_with(b"\n"));
    flags
}

/// Counts the Docker log entries in the last `lines` lines; `None` if more entries must be read to tell.
fn entries_of_last_lines(line_ends: &[bool], lines: u64) -> Option<u64> {
    let from_end = line_ends.iter().rev().enumerate().skip(1);
    let mut earlier_line_ends = from_end.filter(|(_, is_end)| **is_end);
    let (entries, _) = earlier_line_ends.nth(usize::try_from(lines.checked_sub(1)?).ok()?)?;
    Some(entries as u64)
}

/// Removes the timestamps inside a long TTY line, whose entries arrive as one chunk.
fn remove_inner_timestamps(line: Bytes) -> Bytes {
    let Some(timestamp) = leading_timestamp(&line).filter(|_| line.len() > ENTRY_BYTES_MAX) else {
        return line;
    };

    let mut joined = timestamp.to_vec();
    let mut rest = &line[TIMESTAMP_BYTES..];
    while let Some(at) = rest.windows(TIMESTAMP_BYTES).position(|window| window == timestamp) {
        joined.extend_from_slice(&rest[..at]);
        rest = &rest[at + TIMESTAMP_BYTES..];
    }
    joined.extend_from_slice(rest);
    joined.into()
}

/// Leaves each line of the output at most one timestamp, also if stdout and stderr both have a part in it.
struct Timestamps {
    are_wanted: bool,
    is_inside_line: bool,
}

impl Timestamps {
    fn trim(&mut self, entry: Bytes) -> Bytes {
        let starts_line = !std::mem::replace(&mut self.is_inside_line, !entry.ends_with(b"\n"));
        if starts_line && self.are_wanted {
            return entry;
        }
        entry.slice(leading_timestamp(&entry).map_or(0, <[u8]>::len)..)
    }
}

/// Drops the lines of stdout or stderr that Docker repeats.
#[derive(Clone, Default)]
struct RepeatFilter {
    /// The timestamp after which Docker may repeat log lines on rotation; `None` if it repeats none.
    followed_since: Option<Vec<u8>>,
    newest_timestamp: Vec<u8>,
    is_inside_line: bool,
    is_repeated_line: bool,
}

impl RepeatFilter {
    /// Returns a Docker log entry, unless it belongs to a repeated line.
    fn push(&mut self, entry: Bytes) -> Option<Bytes> {
        let Some(timestamp) = leading_timestamp(&entry) else { return Some(entry) };
        let starts_line = !std::mem::replace(&mut self.is_inside_line, !entry.ends_with(b"\n"));

        if starts_line && let Some(since) = &self.followed_since {
            let newest = self.newest_timestamp.as_slice();
            // After the system clock is set back, new log lines have old timestamps and must not be
            // dropped as duplicates.
            let is_clock_monotonic = || timestamp_of(Timestamp::now()).as_slice() >= newest;
            self.is_repeated_line =
                since.as_slice() < timestamp && timestamp <= newest && is_clock_monotonic();
            if !self.is_repeated_line {
                timestamp.clone_into(&mut self.newest_timestamp);
            }
        }

        (!self.is_repeated_line).then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timestamp(second: u8) -> String {
        format!("2020-01-01T00:00:{second:02}.000000000Z ")
    }

    fn assemble(mut filter: RepeatFilter, are_wanted: bool, entries: &[(u8, &str)]) -> String {
        let mut timestamps = Timestamps { are_wanted, is_inside_line: false };
        let entries = entries.iter().map(|(second, text)| timestamp(*second) + text);
        let entries = entries.filter_map(|entry| filter.push(entry.into()));
        String::from_utf8(entries.flat_map(|entry| timestamps.trim(entry)).collect()).unwrap()
    }

    #[test]
    fn a_long_line_has_one_timestamp() {
        let entries = [(1, "a"), (1, "b\n"), (2, "c\n")];
        let expected = timestamp(1) + "ab\n" + &timestamp(2) + "c\n";
        assert_eq!(assemble(RepeatFilter::default(), true, &entries), expected);
        assert_eq!(assemble(RepeatFilter::default(), false, &entries), "ab\nc\n");
        let (first, part) = (timestamp(1), "x".repeat(ENTRY_BYTES_MAX));
        let tty_line = remove_inner_timestamps(format!("{first}{part}{first}y\n").into());
        assert_eq!(tty_line, format!("{first}{part}y\n"));
    }

    #[test]
    fn lines_repeated_after_a_rotation_are_dropped() {
        let followed_since = Some(timestamp(5).into_bytes());
        let filter = RepeatFilter { followed_since, ..RepeatFilter::default() };
        let before_follow = [(2, "a\n"), (1, "b\n")];
        let rotated = [(6, "c"), (6, "c\n"), (7, "d\n")];
        let entries = [&before_follow[..], &rotated, &rotated, &[(8, "e\n")]].concat();
        assert_eq!(assemble(filter, false, &entries), "a\nb\ncc\nd\ne\n");
    }

    #[test]
    fn tail_counts_lines_and_not_entries() {
        let line_ends = [true, false, false, true, true];
        let counts = [1, 2, 3].map(|lines| entries_of_last_lines(&line_ends, lines));
        assert_eq!(counts, [Some(1), Some(4), None]);
        assert_eq!(entries_of_last_lines(&[true, false], 1), Some(1));
        let (first, part) = (timestamp(1), "x".repeat(ENTRY_BYTES_MAX));
        let message = format!("{first}{part}{first}y\n").into();
        assert_eq!(line_end_flags(LogOutput::Console { message }), [false, true]);
    }
}
