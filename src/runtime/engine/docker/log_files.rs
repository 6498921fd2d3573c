//! Reads a container's log from the files of Docker's `json-file` driver.
//!
//! Docker's API decodes, sends and flushes each line by itself, which takes many times as long. Here each
//! chunk of the output has all the lines of one read, of stdout and stderr alike, in the order of the files.

use std::io;
use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error::DockerContainerWaitError;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;

use super::{EngineError, LogQuery, Output, OutputStream, Result, convert};
use crate::model::container_logs::files::{GAP_NOTICE, LogFiles, Position, docker_log_path};
use crate::model::container_logs::record;
use crate::model::container_logs::timestamps::append_timestamp;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::retry::Retry;

/// The size of one read. It holds Docker's longest record: 16 KiB of text, with six bytes for each.
const READ_BYTES: usize = 128 << 10;
/// How long a followed log waits before it looks for new lines. With inotify, a hundred followed logs would
/// take most of the instances that root shares with the containers.
const FOLLOW_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
const DAMAGE_NOTICE: &str = "clusterd has left out a damaged line of this container's log";

/// Returns `None` if only Docker can read the log. `root` is Docker's data root.
pub(super) async fn stream(
    client: &Docker,
    root: &Path,
    id: &str,
    query: &LogQuery,
) -> Result<Option<OutputStream>> {
    // The ID may come from a pod's status, and must not lead out of Docker's directory.
    if !root.is_absolute() || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(None);
    }

    let path = docker_log_path(root, id);
    let wanted = query.clone();
    let opened = spawn_blocking(move || Reader::open(&path, wanted)).await.map_err(unreadable)?;
    let Some(reader) = opened.map_err(unreadable)? else { return Ok(None) };

    let exit = query.follow.then(|| wait_for_exit(client.clone(), id.to_owned()).boxed());
    Ok(Some(Log::stream(reader, exit)))
}

fn unreadable(error: impl std::fmt::Display) -> EngineError {
    EngineError::Failed(format!("cannot read the container's log file: {error}"))
}

/// Returns when the container does not run. Docker closes the log before it reports that.
async fn wait_for_exit(client: Docker, id: String) -> Result<()> {
    let error = match Box::pin(client.wait_container(&id, None)).next().await {
        // bollard reports an exit code other than 0 as an error.
        Some(Ok(_) | Err(DockerContainerWaitError { .. })) => return Ok(()),
        Some(Err(error)) => convert::to_engine_error(error),
        None => EngineError::Unreachable("Docker has closed the connection".to_owned()),
    };

    if matches!(error, EngineError::NotFound(_)) { Ok(()) } else { Err(error) }
}

/// The state of a stream between its chunks.
struct Log {
    reader: Reader,
    /// The container's exit, while the log is followed.
    exit: Option<BoxFuture<'static, Result<()>>>,
    /// How the stream ends after its last line.
    outcome: Result<()>,
    idle: Retry,
}

impl Log {
    fn stream(reader: Reader, exit: Option<BoxFuture<'static, Result<()>>>) -> OutputStream {
        let log = Self { reader, exit, outcome: Ok(()), idle: Retry::new(FOLLOW_BACKOFF) };
        futures::stream::try_unfold(log, Self::next_chunk).boxed()
    }

    async fn next_chunk(mut self) -> Result<Option<(Output, Self)>> {
        loop {
            let mut reader = self.reader;
            let reading = spawn_blocking(move || reader.read().map(|text| (reader, text)));
            let (reader, text) = reading.await.map_err(unreadable)?.map_err(unreadable)?;
            self.reader = reader;

            if !text.is_empty() {
                self.idle.reset();
                return Ok(Some((Output::Stdout(text.into()), self)));
            }

            // The files are read once more after the exit, because the last lines may have just come.
            let Some(exit) = &mut self.exit else { return self.outcome.map(|()| None) };
            if let Ok(outcome) = tokio::time::timeout(self.idle.next_delay(), exit).await {
                self.outcome = outcome;
                self.exit = None;
            }
        }
    }
}

/// Turns the records that a query selects into text. Its methods block.
struct Reader {
    files: LogFiles,
    query: LogQuery,
    /// The time of the last record.
    time: Timestamp,
    /// Whether the text so far ends with a piece of a line.
    is_inside_line: bool,
}

impl Reader {
    /// Returns `None` if this process cannot see the files, or if Docker is set to compress the older ones.
    fn open(path: &Path, query: LogQuery) -> io::Result<Option<Self>> {
        let mut files = LogFiles::open(path, None, Position::default());
        let is_compressed = ["log.1.gz", "log.2.gz"].map(|end| path.with_extension(end).exists());
        if files.is_empty() || is_compressed.contains(&true) {
            return Ok(None);
        }

        if !query.follow {
            files.stop_at_current_end()?;
        }
        if let Some(lines) = query.tail {
            files.skip_to_tail(&mut vec![0; READ_BYTES], &mut is_in_last_lines(lines))?;
        }
        Ok(Some(Self { files, query, time: Timestamp::UNIX_EPOCH, is_inside_line: false }))
    }

    /// Returns the next text, which is empty only at the end of the files.
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        // A followed log that is idle needs no buffer.
        if !self.files.may_have_lines() {
            return Ok(text);
        }

        let mut buffer = vec![0; READ_BYTES];
        while text.is_empty() {
            let lines = self.files.read(&mut buffer)?;
            if std::mem::take(&mut self.files.gaps) > 0 {
                self.append_notice(GAP_NOTICE, &mut text);
            }
            if lines.is_empty() {
                break;
            }
            self.append_records(lines, &mut text)?;
        }
        Ok(text)
    }

    fn append_records(&mut self, mut lines: &[u8], text: &mut Vec<u8>) -> io::Result<()> {
        text.reserve(lines.len());
        let mut decoded = Vec::new();

        while !lines.is_empty() {
            let end = memchr::memchr(b'\n', lines).unwrap_or(lines.len());
            let parsed = record::parse(&lines[..end], &mut decoded);
            lines = lines.get(end + 1..).unwrap_or_default();

            let Some(record) = parsed else {
                self.append_notice(DAMAGE_NOTICE, text);
                continue;
            };
            self.time = Timestamp::from_nanosecond(record.time.into()).map_err(io::Error::other)?;

            let is_wanted = if record.is_stderr { self.query.stderr } else { self.query.stdout };
            if is_wanted && self.query.since.is_none_or(|since| self.time >= since) {
                self.append(record.text, text);
            }
        }
        Ok(())
    }

    fn append_notice(&mut self, notice: &str, text: &mut Vec<u8>) {
        if self.is_inside_line {
            self.append("\n", text);
        }
        self.append(&format!("{notice}\n"), text);
    }

    /// Appends a line, or a piece of one. Only the first piece gets a timestamp.
    fn append(&mut self, piece: &str, text: &mut Vec<u8>) {
        if self.query.timestamps && !self.is_inside_line {
            append_timestamp(self.time, text);
        }
        text.extend_from_slice(piece.as_bytes());
        self.is_inside_line = !piece.ends_with('\n');
    }
}

/// Returns a test that is given the records from the last to the first, and accepts those of the last
/// `lines` lines. A line of more than 16 KiB has several records, and the last line may lack its newline.
fn is_in_last_lines(lines: u64) -> impl FnMut(&[u8]) -> bool {
    let mut count = 0;
    let mut decoded = Vec::new();
    move |line| {
        let parsed = record::parse(line, &mut decoded);
        if count == 0 || parsed.is_some_and(|record| record.text.ends_with('\n')) {
            count += 1;
        }
        count <= lines
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::io::Write;
    use std::ops::Range;
    use std::path::PathBuf;
    use std::sync::Arc;

    use futures::TryStreamExt;
    use serde_json::json;

    use super::*;

    /// The log files of one container.
    struct Files(tempfile::TempDir);

    impl Files {
        fn new() -> Self {
            let files = Self(tempfile::tempdir().unwrap());
            files.write_raw("");
            files
        }

        fn path(&self, number: usize) -> PathBuf {
            let suffix = if number == 0 { String::new() } else { format!(".{number}") };
            self.0.path().join(format!("a-json.log{suffix}"))
        }

        fn write_raw(&self, text: &str) {
            let mut file = File::options().append(true).create(true).open(self.path(0)).unwrap();
            file.write_all(text.as_bytes()).unwrap();
        }

        fn write(&self, second: u8, stream: &str, text: &str) {
            self.write_raw(&record(second, stream, text));
        }

        fn write_numbers(&self, range: Range<usize>) {
            let records = range.map(|number| record(0, "stdout", &format!("{number}\n")));
            self.write_raw(&String::from_iter(records));
        }

        fn rotate(&self) {
            for number in (0..4).rev() {
                fs::rename(self.path(number), self.path(number + 1)).ok();
            }
            self.write_raw("");
        }

        fn open(&self, query: LogQuery) -> Reader {
            Reader::open(&self.path(0), query).unwrap().unwrap()
        }

        fn text(&self, query: LogQuery) -> String {
            rest(&mut self.open(query))
        }
    }

    fn record(second: u8, stream: &str, text: &str) -> String {
        let time = format!("2020-01-01T00:00:{second:02}.5Z");
        format!("{}\n", json!({"log": text, "stream": stream, "time": time}))
    }

    fn all() -> LogQuery {
        LogQuery { stdout: true, stderr: true, ..LogQuery::default() }
    }

    fn numbers(range: Range<usize>) -> String {
        range.map(|number| format!("{number}\n")).collect()
    }

    fn rest(reader: &mut Reader) -> String {
        let chunks = std::iter::repeat_with(|| reader.read().unwrap());
        String::from_utf8(chunks.take_while(|chunk| !chunk.is_empty()).flatten().collect()).unwrap()
    }

    #[test]
    fn a_tail_reaches_across_reads_and_rotated_files() {
        let files = Files::new();
        for start in [0, 5000] {
            files.write_numbers(start..start + 5000);
            files.rotate();
        }
        files.write_numbers(10_000..10_010);
        files.write_raw(r#"{"log":"half writ"#);

        assert_eq!(files.text(all()), numbers(0..10_010));
        for lines in [0, 1, 10, 11, 4000, 5010, 5011, 10_010, 20_000] {
            let text = files.text(LogQuery { tail: Some(lines as u64), ..all() });
            assert_eq!(text, numbers(10_010_usize.saturating_sub(lines)..10_010), "{lines}");
        }
    }

    #[test]
    fn the_pieces_of_a_long_line_count_as_one_and_have_one_timestamp() {
        let files = Files::new();
        let piece = "<".repeat(16 << 10);
        files.write(1, "stdout", "first\n");
        files.write_raw(&record(2, "stdout", &piece).replace('<', "\\u003c").repeat(3));
        files.write(2, "stdout", "end\n");
        files.write(3, "stderr", "unfinished");

        let [second, third] = [2, 3].map(|at| format!("2020-01-01T00:00:0{at}.500000000Z "));
        assert_eq!(
            files.text(LogQuery { tail: Some(2), timestamps: true, ..all() }),
            format!("{second}{}end\n{third}unfinished", piece.repeat(3))
        );
    }

    #[test]
    fn a_query_selects_by_time_and_stream() {
        let files = Files::new();
        files.write_numbers(0..5000);
        files.write(2, "stderr", "error\n");
        files.write(3, "stdout", "output\n");

        let since = Some("2020-01-01T00:00:02.5Z".parse().unwrap());
        assert_eq!(files.text(LogQuery { since, ..all() }), "error\noutput\n");
        assert_eq!(files.text(LogQuery { since, stderr: false, ..all() }), "output\n");
        assert_eq!(files.text(LogQuery { stdout: false, ..all() }), "error\n");
    }

    #[test]
    fn a_log_that_is_not_followed_has_the_lines_of_the_time_of_its_request() {
        let files = Files::new();
        files.write_numbers(0..3);
        let mut reader = files.open(all());

        for _ in 0..6 {
            files.write_numbers(3..6);
            files.rotate();
        }
        assert_eq!(rest(&mut reader), numbers(0..3));
    }

    #[test]
    fn damaged_and_missed_lines_are_reported() {
        let files = Files::new();
        let mut reader = files.open(LogQuery { follow: true, ..all() });
        files.write(0, "stdout", "piece");
        files.write_raw("not json\n");
        assert_eq!(rest(&mut reader), format!("piece\n{DAMAGE_NOTICE}\n"));

        for number in 0..7 {
            files.rotate();
            files.write_numbers(number..number + 1);
        }
        assert_eq!(rest(&mut reader), format!("{GAP_NOTICE}\n{}", numbers(2..7)));
    }

    #[test]
    fn missing_and_compressed_files_are_left_to_docker() {
        let files = Files::new();
        assert!(Reader::open(&files.path(9), all()).unwrap().is_none());

        fs::write(files.0.path().join("a-json.log.1.gz"), "").unwrap();
        assert!(Reader::open(&files.path(0), all()).unwrap().is_none());
    }

    #[tokio::test]
    async fn a_followed_log_has_the_last_lines_before_it_ends_or_fails() {
        for outcome in [Ok(()), Err(EngineError::Unreachable("stopped".to_owned()))] {
            let is_exit = outcome.is_ok();
            let directory = Arc::new(Files::new());
            let files = directory.clone();
            files.write_numbers(0..3);
            let reader = files.open(LogQuery { follow: true, tail: Some(1), ..all() });
            let exit = async move {
                files.write_numbers(3..5);
                files.rotate();
                files.write_numbers(5..7);
                outcome
            };

            let mut text = Vec::new();
            let ended = Log::stream(reader, Some(exit.boxed())).try_for_each(|chunk| {
                let (Output::Stdout(bytes) | Output::Stderr(bytes)) = chunk;
                text.extend_from_slice(&bytes);
                std::future::ready(Ok(()))
            });
            assert_eq!(ended.await.is_ok(), is_exit);
            assert_eq!(text, numbers(2..7).as_bytes());
        }
    }
}
