//! Formats the lines of logs, and merges several logs in the order of their timestamps.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::logs::{Lines, split_lines};
use crate::model::container_logs::timestamps::{TIMESTAMP_BYTES, leading_timestamp};

/// Merged lines are collected until they have this size, and then printed together.
const PRINT_BYTES: usize = 64 << 10;

/// How the lines that a node sends are printed.
pub(super) struct Format {
    /// Whether the lines have timestamps that the user has not asked for.
    pub hides_timestamps: bool,
    /// The timestamp after which lines are left out.
    pub until: Option<Vec<u8>>,
}

impl Format {
    /// Returns the text to print for some whole lines.
    pub(super) fn apply(&self, prefix: &str, lines: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(2 * lines.len());
        split_lines(lines).for_each(|line| self.append(prefix, line, &mut text));
        text
    }

    fn is_too_late(&self, timestamp: &[u8]) -> bool {
        self.until.as_deref().is_some_and(|until| timestamp > until)
    }

    fn append(&self, prefix: &str, line: &[u8], text: &mut Vec<u8>) {
        let timestamp = leading_timestamp(line).unwrap_or_default();
        if self.is_too_late(timestamp) {
            return;
        }

        text.extend_from_slice(prefix.as_bytes());
        text.extend_from_slice(if self.hides_timestamps { &line[timestamp.len()..] } else { line });
        if !line.ends_with(b"\n") {
            text.push(b'\n');
        }
    }
}

/// One of the logs that are merged.
pub(super) struct Source {
    prefix: String,
    lines: Lines,
    received: Bytes,
    /// Where the first line starts in `received` that is not printed yet.
    offset: usize,
    /// The timestamp of that line. A line without one stays with the line before it.
    timestamp: [u8; TIMESTAMP_BYTES],
    is_cut_off: bool,
}

impl Source {
    pub(super) fn new(prefix: String, lines: Lines) -> Self {
        let timestamp = [0; TIMESTAMP_BYTES];
        Self { prefix, lines, received: Bytes::new(), offset: 0, timestamp, is_cut_off: false }
    }

    /// Waits for the next line and returns its timestamp, or `None` at the end of the log. As in Docker, the
    /// first line that is too late ends it.
    async fn next_timestamp(&mut self, format: &Format) -> Option<[u8; TIMESTAMP_BYTES]> {
        if self.offset == self.received.len() {
            self.offset = 0;
            self.received = match self.lines.next().await? {
                Ok(lines) => lines,
                Err(error) => {
                    notice!("Warning: {}the log is incomplete: {error:#}", self.prefix);
                    self.is_cut_off = true;
                    return None;
                }
            };
        }

        if let Some(timestamp) = leading_timestamp(&self.received[self.offset..]) {
            self.timestamp.copy_from_slice(timestamp);
        }
        if format.is_too_late(&self.timestamp) {
            // Unread data of an open request could block the connection that the logs share.
            self.lines = futures::stream::empty().boxed();
            return None;
        }
        Some(self.timestamp)
    }

    fn append_next_line(&mut self, format: &Format, text: &mut Vec<u8>) {
        let line = split_lines(&self.received[self.offset..]).next().unwrap_or_default();
        format.append(&self.prefix, line, text);
        self.offset += line.len();
    }
}

/// Passes the lines of all logs to `print`, the oldest first. Each log keeps its own order, even if its
/// node's clock was set back. Returns whether all logs were read to their ends.
pub(super) async fn merge(
    mut sources: Vec<Source>,
    format: &Format,
    print: &mut (dyn FnMut(&[u8]) -> Result<()> + Send),
) -> Result<bool> {
    let mut waiting = BinaryHeap::new();
    for (index, source) in sources.iter_mut().enumerate() {
        waiting.extend(source.next_timestamp(format).await.map(|time| Reverse((time, index))));
    }

    let mut text = Vec::new();
    while let Some(Reverse((_, index))) = waiting.pop() {
        let source = &mut sources[index];
        source.append_next_line(format, &mut text);
        if text.len() >= PRINT_BYTES {
            print(&text)?;
            text.clear();
        }

        if let Some(time) = source.next_timestamp(format).await {
            waiting.push(Reverse((time, index)));
        }
    }

    print(&text)?;
    Ok(sources.iter().all(|source| !source.is_cut_off))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn at(second: u8, text: &str) -> String {
        format!("2026-01-31T12:00:0{second}.000000000Z {text}")
    }

    #[test]
    fn each_line_gets_a_prefix_and_an_end() {
        let format = Format { hides_timestamps: false, until: None };
        assert_eq!(format.apply("web | ", b"one\n\ntwo"), b"web | one\nweb | \nweb | two\n");
    }

    #[test]
    fn until_leaves_out_later_lines() {
        let log = at(1, "early\n") + &at(2, "in time\n") + &at(3, "late\n");
        let mut format = Format { hides_timestamps: true, until: Some(at(2, "").into()) };
        assert_eq!(format.apply("", log.as_bytes()), b"early\nin time\n");

        format.hides_timestamps = false;
        assert!(format.apply("", log.as_bytes()).starts_with(at(1, "early\n").as_bytes()));
    }

    #[tokio::test]
    async fn nothing_is_read_after_the_first_line_that_is_too_late() {
        let chunks = [Ok((at(1, "early\n") + &at(3, "late\n")).into()), Err(anyhow!("unread"))];
        let sources = vec![Source::new(String::new(), futures::stream::iter(chunks).boxed())];
        let format = Format { hides_timestamps: true, until: Some(at(2, "").into()) };

        let mut printed = Vec::new();
        let mut print = |text: &[u8]| -> Result<()> {
            printed.extend_from_slice(text);
            Ok(())
        };
        assert!(merge(sources, &format, &mut print).await.unwrap());
        assert_eq!(printed, b"early\n");
    }

    #[tokio::test]
    async fn logs_are_merged_by_time_and_one_that_breaks_off_hides_no_other() {
        let source = |prefix: &str, chunks: Vec<Result<String>>| {
            let chunks = futures::stream::iter(chunks).map(|chunk| chunk.map(Bytes::from));
            Source::new(prefix.to_owned(), chunks.boxed())
        };
        let sources = vec![
            source("a", vec![Ok(at(1, "1\n") + &at(4, "4\nbare\n")), Ok(at(0, "set back"))]),
            source("b", vec![Ok(at(2, "2\n")), Ok(at(5, "5\n"))]),
            source("c", vec![Ok(at(3, "3\n")), Err(anyhow!("reset"))]),
            source("d", Vec::new()),
        ];

        let mut text = Vec::new();
        let mut print = |lines: &[u8]| {
            text.extend_from_slice(lines);
            Ok(())
        };
        let format = Format { hides_timestamps: true, until: None };
        assert!(!merge(sources, &format, &mut print).await.unwrap());
        assert_eq!(text, b"a1\nb2\nc3\na4\nabare\naset back\nb5\n");
    }
}
