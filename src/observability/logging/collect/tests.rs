//! Tests of the collector with files in Docker's format: rotation, restarts, removal and floods.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::Collector;
use crate::model::container_logs::files::GAP_NOTICE;
use crate::model::container_logs::{ContainerChange, ContainerLog};
use crate::observability::logging::NodeLogs;
use crate::observability::logging::entry::Entry;
use crate::observability::logging::options::LoggingOptions;
use crate::stdx::clock::{Clock, ManualClock};

struct Fixture {
    directory: tempfile::TempDir,
    clock: Arc<ManualClock>,
    logs: NodeLogs,
    collector: Option<Collector>,
    lines: usize,
}

impl Fixture {
    fn new(rate_limit: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("docker")).unwrap();
        let clock = ManualClock::at(Timestamp::from_second(1_800_000_000).unwrap());
        let options =
            LoggingOptions { logging_rate_limit: rate_limit, ..LoggingOptions::default() };
        let logs = NodeLogs::new("node", directory.path(), &options, clock.clone());
        let mut fixture = Self { directory, clock, logs, collector: None, lines: 0 };
        File::create(fixture.path(0)).unwrap();
        fixture.restart();
        fixture
    }

    fn path(&self, number: usize) -> PathBuf {
        let suffix = if number == 0 { String::new() } else { format!(".{number}") };
        self.directory.path().join(format!("docker/a-json.log{suffix}"))
    }

    /// Stops the collector as a crash would, and starts it again.
    fn restart(&mut self) {
        self.collector = None;
        self.collector = Some(Collector::open(self.logs.clone()).unwrap());
        let file = File::open(self.path(0)).ok().map(Arc::new);
        let log = ContainerLog {
            id: "a".into(),
            pod: "web".into(),
            path: self.path(0),
            file,
            ..Default::default()
        };
        self.collect(vec![ContainerChange::Listed(vec![log])]);
        self.clock.advance(Duration::from_secs(6));
    }

    fn collect(&mut self, changes: Vec<ContainerChange>) {
        let collector = self.collector.as_mut().unwrap();
        collector.collect(changes);
        while collector.collect(Vec::new()).is_zero() {}
        while let Some(job) = collector.next_job() {
            collector.finish_job(job.run());
        }
    }

    fn write_raw(&self, text: &str) {
        let mut file = File::options().create(true).append(true).open(self.path(0)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    fn record(&self, stream: &str, text: &str) -> String {
        self.clock.advance(Duration::from_micros(1));
        json!({"log": text, "stream": stream, "time": self.clock.now().to_string()}).to_string()
            + "\n"
    }

    fn write(&self, stream: &str, text: &str) {
        self.write_raw(&self.record(stream, text));
    }

    fn write_numbered_lines(&mut self, count: usize) {
        for number in self.lines..self.lines + count {
            self.write("stdout", &format!("{number}\n"));
        }
        self.lines += count;
    }

    fn rotate(&self) {
        for number in (0..4).rev() {
            fs::rename(self.path(number), self.path(number + 1)).ok();
        }
        File::create(self.path(0)).unwrap();
    }

    /// Lets the unfinished entries end, and returns all that is stored.
    fn entries(&mut self) -> Vec<Entry> {
        self.collect(Vec::new());
        self.clock.advance(Duration::from_secs(6));
        self.collect(Vec::new());
        self.logs.0.store.read_from(0, usize::MAX).entries
    }

    fn messages(&mut self) -> Vec<String> {
        self.entries().into_iter().map(|entry| entry.message).collect()
    }
}

fn numbers(range: impl Iterator<Item = usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

#[test]
fn rotations_and_restarts_lose_and_repeat_nothing() {
    let mut fixture = Fixture::new(0);
    for round in 0..16 {
        for _ in 0..round % 4 {
            fixture.write_numbered_lines(700);
            fixture.rotate();
        }
        fixture.write_numbered_lines(round % 3 * 900);
        if round / 4 % 2 == 0 {
            fixture.restart();
        }
        fixture.collect(Vec::new());
    }
    assert_eq!(fixture.messages(), numbers(0..fixture.lines));
    assert_eq!(fixture.logs.0.counts.lock().gaps, 0);
}

/// Returns the messages without the notices of gaps, and the number of these.
fn without_notices(mut messages: Vec<String>) -> (Vec<String>, usize) {
    let count = messages.len();
    messages.retain(|message| message != GAP_NOTICE);
    let notices = count - messages.len();
    (messages, notices)
}

#[test]
fn lines_that_docker_removed_first_are_counted_and_marked_as_a_gap() {
    for (is_restarted, is_rotating) in [(true, false), (false, false), (false, true)] {
        let mut fixture = Fixture::new(0);
        fixture.write_numbered_lines(1);
        fixture.collect(Vec::new());
        for _ in 0..6 {
            fixture.rotate();
            fixture.write_numbered_lines(1);
        }
        // A rotation starts with the removal of the oldest file.
        if is_rotating {
            fs::remove_file(fixture.path(4)).unwrap();
        }
        if is_restarted {
            fixture.restart();
        }
        let kept = numbers((0..1).chain(2 + usize::from(is_rotating)..7));
        assert_eq!(without_notices(fixture.messages()), (kept, 1));
        assert_eq!(fixture.logs.0.counts.lock().gaps, 1);
    }
}

#[test]
fn a_file_that_a_power_failure_has_cut_is_not_stored_again() {
    let mut fixture = Fixture::new(0);
    fixture.write_numbered_lines(2);
    let synced = fs::read(fixture.path(0)).unwrap();
    fixture.write_numbered_lines(2);
    fixture.collect(Vec::new());
    fs::write(fixture.path(0), synced).unwrap();
    fixture.restart();
    fixture.write_numbered_lines(1);
    assert_eq!(without_notices(fixture.messages()).0, numbers(0..5));
}

#[test]
fn a_removed_container_is_read_to_its_end() {
    let mut fixture = Fixture::new(0);
    fixture.write_numbered_lines(3);
    fs::remove_file(fixture.path(0)).unwrap();
    fixture.collect(vec![ContainerChange::Removed("a".into())]);
    let entries = fixture.logs.0.store.read_from(0, usize::MAX).entries;
    assert_eq!((entries.len(), entries[2].fields.get("pod")), (3, Some("web")));
}

#[test]
fn a_trace_stays_whole_across_other_output_a_rotation_and_a_restart() {
    let mut fixture = Fixture::new(0);
    let piece = "长".repeat(6000);
    fixture.write("stderr", "Error: a\n");
    fixture.write("stdout", &piece);
    fixture.collect(Vec::new());
    fixture.rotate();
    fixture.write("stderr", "  at b\n");
    fixture.write("stdout", "end\n");
    fixture.restart();
    assert_eq!(fixture.messages(), [piece + "end", "Error: a\n  at b".into()]);
}

#[test]
fn partly_written_damaged_and_truncated_files_are_read() {
    let mut fixture = Fixture::new(0);
    let record = fixture.record("stdout", "a\n");
    fixture.write_raw(&format!("not json\n\0\0{}", &record[..20]));
    assert_eq!(fixture.messages(), [""; 0]);
    fixture.write_raw(&record[20..]);
    assert_eq!(fixture.messages(), ["a"]);
    File::create(fixture.path(0)).unwrap();
    fixture.write_numbered_lines(3);
    assert_eq!(fixture.messages(), ["a", "0", "1", "2"]);
    assert_eq!(fixture.logs.0.counts.lock().damaged, 1);
}

#[test]
fn a_flood_is_limited_and_counted() {
    let mut fixture = Fixture::new(20_000);
    let line = "x".repeat(9968) + "\n";
    (0..200).for_each(|_| fixture.write("stdout", &line));
    let messages = fixture.messages();
    assert_eq!((messages.len(), fixture.logs.0.counts.lock().over_rate_limit), (121, 80));
    assert!(messages[120].starts_with("clusterd dropped 80 log entries"), "{}", messages[120]);
    // The same amount at the allowed rate is stored, even if it is read at once.
    for _ in 0..200 {
        fixture.clock.advance(Duration::from_millis(500));
        fixture.write("stdout", &line);
    }
    assert_eq!(fixture.messages().len(), 321);
}

#[test]
fn a_lost_journal_repeats_nothing() {
    let mut fixture = Fixture::new(0);
    fixture.write_numbered_lines(15_000);
    fixture.entries();
    fs::write(fixture.directory.path().join("logs/journal"), "damaged").unwrap();
    fixture.restart();
    assert_eq!(fixture.messages(), numbers(0..15_000));
}
