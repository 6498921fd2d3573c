//! Tests of the copies, with files that imitate Docker's.

use std::fs::{self, File};
use std::io::Write;

use jiff::Timestamp;
use serde_json::json;

use super::copy::FILE_BYTES_MAX;
use super::directory::{REMOVAL_DELAY, RETRY_DELAY};
use super::*;
use crate::model::container_logs::{ContainerChange, ContainerLog};
use crate::reconcile::Informer;
use crate::stdx::clock::{ManualClock, TokioClock};

struct Fixture {
    dir: tempfile::TempDir,
    clock: Arc<ManualClock>,
    log: ContainerLog,
    /// The second of the last line.
    second: i64,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = ContainerLog {
            id: "a1".into(),
            namespace: "ns".into(),
            pod: "web".into(),
            pod_uid: "uid".into(),
            container: "main".into(),
            restart: "0".into(),
            path: dir.path().join("a1-json.log"),
            file: None,
        };
        Self { dir, clock: ManualClock::at(Timestamp::UNIX_EPOCH), log, second: 0 }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("copies")
    }

    fn copy_path(&self) -> PathBuf {
        self.root().join("pods/ns_web_uid/main/0.log")
    }

    fn checkpoint_path(&self) -> PathBuf {
        self.root().join("checkpoints/a1")
    }

    /// Starts copying, as a new process does.
    fn start(&self) -> CopyDirectory {
        let mut directory = CopyDirectory::new(Layout::new(self.root()), self.clock.clone());
        directory.run_round(vec![ContainerChange::Listed(vec![self.log.clone()])]);
        directory
    }

    fn print(&mut self, stream: &str, text: &str) {
        self.second += 1;
        let time = Timestamp::from_second(self.second).unwrap().to_string();
        let mut file = File::options().append(true).create(true).open(&self.log.path).unwrap();
        let line = json!({"log": text, "stream": stream, "time": time}).to_string() + "\n";
        file.write_all(line.as_bytes()).unwrap();
    }

    /// Returns the texts of the lines in the current file.
    fn copied(&self) -> Vec<String> {
        let text = fs::read_to_string(self.copy_path()).unwrap();
        text.lines().map(|line| line.splitn(4, ' ').last().unwrap().to_owned()).collect()
    }

    fn count_files(&self) -> usize {
        fs::read_dir(self.copy_path().parent().unwrap()).unwrap().count()
    }
}

#[test]
fn lines_and_their_pieces_get_the_cri_format() {
    let mut fixture = Fixture::new();
    let piece = "x".repeat(16 << 10);
    fixture.print("stdout", "say \"hello\"\n");
    fixture.print("stderr", &piece);
    fixture.print("stderr", "y\r\n");
    fixture.print("stdout", "no line break");
    fixture.start();

    let expected = format!(
        "1970-01-01T00:00:01.000000000Z stdout F say \"hello\"\n\
         1970-01-01T00:00:02.000000000Z stderr P {piece}\n\
         1970-01-01T00:00:03.000000000Z stderr F y\n\
         1970-01-01T00:00:04.000000000Z stdout F no line break\n"
    );
    assert_eq!(fs::read_to_string(fixture.copy_path()).unwrap(), expected);
}

#[test]
fn a_crash_at_any_byte_loses_and_repeats_nothing() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "one\n");
    let mut directory = fixture.start();
    let checkpoint = fs::read(fixture.checkpoint_path()).unwrap();
    let saved_length = fs::read(fixture.copy_path()).unwrap().len();

    fixture.print("stdout", "two\n");
    fixture.print("stdout", "three\n");
    directory.run_round(Vec::new());
    let complete = fs::read(fixture.copy_path()).unwrap();
    fixture.print("stdout", "four\n");

    for length in saved_length..=complete.len() {
        fs::write(fixture.checkpoint_path(), &checkpoint).unwrap();
        fs::write(fixture.copy_path(), &complete[..length]).unwrap();
        fixture.start();
        assert_eq!(fixture.copied(), ["one", "two", "three", "four"], "{length}");
    }
}

#[test]
fn copying_resumes_across_a_rotation_by_docker() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "one\n");
    fixture.start();

    fixture.print("stdout", "two\n");
    fs::rename(&fixture.log.path, fixture.dir.path().join("a1-json.log.1")).unwrap();
    fixture.print("stdout", "three\n");
    fixture.start().run_round(Vec::new());
    assert_eq!(fixture.copied(), ["one", "two", "three"]);
}

#[test]
fn lines_are_not_repeated_if_docker_has_lost_the_position() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "one\n");
    let before_power_failure = fs::read(&fixture.log.path).unwrap();
    fixture.print("stdout", "two\n");
    fixture.start();

    fs::write(&fixture.log.path, before_power_failure).unwrap();
    fixture.print("stdout", "three\n");
    fixture.start();
    assert_eq!(fixture.copied(), ["one", "two", "three"]);
}

#[test]
fn copying_continues_after_an_error() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "one\n");
    let mut directory = fixture.start();

    let aside = fixture.dir.path().join("aside");
    fs::rename(fixture.root(), &aside).unwrap();
    fixture.print("stdout", "two\n");
    directory.run_round(Vec::new());
    fs::rename(aside, fixture.root()).unwrap();

    fixture.clock.advance(RETRY_DELAY);
    directory.run_round(Vec::new());
    assert_eq!(fixture.copied(), ["one", "two"]);
}

#[test]
fn full_files_are_rotated_and_five_are_kept() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "first\n");
    fixture.start();

    for rotations in 1..=6 {
        // A sparse file stands for 10 MiB of lines.
        let file = File::options().write(true).open(fixture.copy_path()).unwrap();
        file.set_len(FILE_BYTES_MAX).unwrap();
        let stored = fs::read(fixture.checkpoint_path()).unwrap();
        let mut checkpoint: serde_json::Value = serde_json::from_slice(&stored).unwrap();
        checkpoint["length"] = FILE_BYTES_MAX.into();
        fs::write(fixture.checkpoint_path(), checkpoint.to_string()).unwrap();

        fixture.clock.advance(Duration::from_secs(1));
        fixture.print("stdout", &format!("{rotations}\n"));
        fixture.start();
        assert_eq!(fixture.copied(), [rotations.to_string()]);
        assert_eq!(fixture.count_files(), (rotations + 1).min(5));
    }
    assert!(fixture.copy_path().with_extension("log.19700101-000003").exists());
}

#[test]
fn the_copy_of_a_removed_container_is_completed_and_removed_later() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "one\n");
    let mut directory = fixture.start();

    fixture.print("stdout", "last\n");
    fs::remove_file(&fixture.log.path).unwrap();
    directory.run_round(vec![ContainerChange::Removed("a1".into())]);
    assert_eq!(fixture.copied(), ["one", "last"]);

    fixture.clock.advance(REMOVAL_DELAY);
    directory.run_round(Vec::new());
    assert_eq!(fs::read_dir(fixture.root().join("pods")).unwrap().count(), 0);
    assert!(!fixture.checkpoint_path().exists());
}

#[tokio::test(start_paused = true)]
async fn copies_exist_only_for_a_while_after_a_reader_has_run() {
    let mut fixture = Fixture::new();
    fixture.print("stdout", "one\n");
    let tasks = Tasks::new();
    let logs = ContainerLogs::new(Informer::detached());
    logs.publish(ContainerChange::Listed(vec![fixture.log.clone()]));
    let clock = TokioClock::from(Timestamp::UNIX_EPOCH);
    let cri_logs = CriLogs::start(fixture.root(), logs, clock, &tasks);

    tokio::time::sleep(LINGER).await;
    assert!(!fixture.root().exists());

    let labels = [(READER_LABEL.to_owned(), "true".to_owned())].into();
    let started = EngineEvent { id: "reader".into(), labels, kind: EventKind::Started };
    cri_logs.observe_event(&started);
    tokio::time::sleep(POLL_INTERVAL * 2).await;
    cri_logs.observe_event(&EngineEvent { kind: EventKind::Died, ..started });
    tokio::time::sleep(LINGER / 2).await;
    assert_eq!(fixture.copied(), ["one"]);

    tokio::time::sleep(LINGER).await;
    assert!(!fixture.copy_path().exists() && !fixture.checkpoint_path().exists());
    tasks.shutdown().await;
}
