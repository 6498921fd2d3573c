//! Tests of the storage as a whole, on a temporary directory and a manual clock.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::writer::WriteError;
use super::*;
use crate::stdx::clock::{Clock, ManualClock};

const START: i64 = 1_700_000_000_000;
const HOUR: Duration = Duration::from_secs(3600);

struct Fixture {
    storage: Storage,
    config: StorageConfig,
    clock: Arc<ManualClock>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new(adjust: impl FnOnce(&mut StorageConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StorageConfig {
            dir: dir.path().join("monitoring"),
            retention: 24 * HOUR,
            max_bytes: 1 << 30,
            max_series: 100_000,
            trusted_namespaces: Vec::new(),
        };
        adjust(&mut config);
        let clock = ManualClock::at(jiff::Timestamp::from_millisecond(START).unwrap());
        Self { storage: Storage::new(config.clone(), clock.clone(), 0), config, clock, _dir: dir }
    }

    fn restart(&mut self, free_bytes_min: u64) {
        self.storage = Storage::new(self.config.clone(), self.clock.clone(), free_bytes_min);
    }

    /// Advances the clock and returns the new time.
    fn tick(&self, by: Duration) -> i64 {
        self.clock.advance(by);
        self.clock.now().as_millisecond()
    }

    /// Writes a block with one sample of each of `count` series of this job.
    fn write_block(&self, job: &str, count: usize) {
        let samples = (0..count).map(|n| (labels(&format!("job={job} n={n}")), n as f64));
        let mut writer = self.storage.writer(labels(&format!("job={job}")));
        writer.write(self.tick(Duration::from_secs(1)), samples).unwrap();
        drop(writer);
        self.storage.shared.maintain();
    }

    fn select(&self, selection: &Selection) -> Vec<Series> {
        let selected = self.storage.select(selection, &limits()).unwrap();
        assert_eq!(selected.warnings, [""; 0]);
        selected.items
    }

    fn jobs(&self) -> Vec<String> {
        self.storage.label_values("job", &matching(""), &limits()).unwrap().items
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.config.dir).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.extension().unwrap() == extension).collect()
    }
}

fn labels(text: &str) -> Labels {
    text.split_whitespace().map(|pair| pair.split_once('=').unwrap()).collect()
}

fn matching(text: &str) -> Selection {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    let matchers = pairs.map(|(name, value)| Matcher::equal(name, value)).collect();
    Selection {
        start: i64::MIN,
        end: i64::MAX,
        matchers,
        visibility: Visibility::All,
        windows: None,
    }
}

fn limits() -> SelectLimits {
    SelectLimits::new(100_000, 10_000_000, Instant::now() + HOUR)
}

type SampleBits = BTreeMap<Labels, Vec<(i64, u64)>>;

fn bits(all: Vec<Series>) -> SampleBits {
    let convert = |sample: &Sample| (sample.time, sample.value.to_bits());
    all.into_iter().map(|it| (it.labels, it.samples.iter().map(convert).collect())).collect()
}

#[derive(Default)]
struct Recording(Mutex<SampleBits>);

impl SampleObserver for Recording {
    fn observe(&self, samples: &[(Labels, Sample)]) {
        for (labels, Sample { time, value }) in samples {
            self.0.lock().entry(labels.clone()).or_default().push((*time, value.to_bits()));
        }
    }
}

#[test]
fn samples_and_stale_markers_survive_churn_blocks_and_restarts() {
    let (mut fixture, mut random) = (Fixture::new(|_| {}), StdRng::seed_from_u64(1));
    let recording = Arc::new(Recording::default());
    fixture.storage.set_observer(recording.clone());
    let name = |n: usize| labels(&format!("__name__=m{} job=a n={n}", n / 50));
    let all: Vec<Labels> = (0..600).map(name).collect();
    let (mut writer, mut expected) = (fixture.storage.writer(labels("job=a")), SampleBits::new());
    for row in 0..300 {
        let (time, mut samples) = (fixture.tick(Duration::from_secs(30)), Vec::new());
        for (n, labels) in all.iter().enumerate() {
            let history = expected.entry(labels.clone()).or_default();
            if (row..row + 300).contains(&n) && row != 200 && random.random_ratio(49, 50) {
                let value = [1.0, row as f64 * 0.25, random.random::<f64>()][n % 3];
                samples.push((labels.clone(), value));
                history.push((time, value.to_bits()));
            } else if history.last().is_some_and(|last| last.1 != STALE_NAN.to_bits()) {
                history.push((time, STALE_NAN.to_bits()));
            }
        }
        writer.write(time, samples).unwrap();
        fixture.storage.shared.maintain();
    }
    expected.retain(|_, history| !history.is_empty());
    assert!(!fixture.files("blocks").is_empty() && fixture.files("wal").len() == 1);
    assert!(*recording.0.lock() == expected);
    assert!(bits(fixture.select(&matching(""))) == expected);
    fixture.restart(0);
    assert!(bits(fixture.select(&matching(""))) == expected);
    fixture.storage.shared.maintain();
    assert!(fixture.files("wal").is_empty());
    expected.retain(|labels, _| labels.metric_name() == "m7");
    assert!(bits(fixture.select(&matching("__name__=m7 job=a"))) == expected);
}

#[test]
fn every_query_applies_overridden_labels_and_visibility() {
    let fixture = Fixture::new(|_| {});
    let all = ["n=1 namespace=a", "n=2 namespace=b secret=x", "n=3"].map(labels);
    let mut writer = fixture.storage.writer(labels("namespace=a"));
    writer.write(START, all.iter().map(|labels| (labels.clone(), 1.0))).unwrap();
    drop(writer);
    for _ in ["frame", "block"] {
        let storage = &fixture.storage;
        let own = Selection { visibility: Visibility::Only(["a".into()].into()), ..matching("") };
        assert_eq!(fixture.select(&own).len(), 1);
        assert_eq!(storage.series(&own, &limits()).unwrap().items, all[..1]);
        assert_eq!(storage.label_names(&own, &limits()).unwrap().items, ["n", "namespace"]);
        assert_eq!(storage.label_values("n", &own, &limits()).unwrap().items, ["1"]);
        assert_eq!(storage.series(&matching("namespace=b"), &limits()).unwrap().items, all[1..2]);
        assert_eq!(storage.series(&matching("namespace="), &limits()).unwrap().items, all[2..]);
        assert_eq!(storage.label_names(&matching("n=3"), &limits()).unwrap().items, ["n"]);
        storage.shared.maintain();
    }
}

#[test]
fn a_namespace_does_not_see_the_series_of_its_predecessor() {
    let fixture = Fixture::new(|_| {});
    let [old, both, new] =
        ["old", "both", "new"].map(|pod| labels(&format!("namespace=a pod={pod}")));
    let mut writer = fixture.storage.writer(labels("job=kubelet"));
    writer.write(START, [(old, 1.0), (both.clone(), 1.0)]).unwrap();
    writer.write(START + 20, [(both.clone(), 2.0), (new.clone(), 2.0)]).unwrap();
    drop(writer);

    let own = Selection { visibility: Visibility::Only(["a".into()].into()), ..matching("") };
    let mut limits = limits();
    limits.restrictions.created.insert("a".to_owned(), START + 10);

    for _ in ["frame", "block"] {
        let storage = &fixture.storage;
        let samples = vec![Sample { time: START + 20, value: 2.0 }];
        let expected =
            [&both, &new].map(|it| Series { labels: it.clone(), samples: samples.clone() });
        assert_eq!(storage.select(&own, &limits).unwrap().items, expected);
        assert_eq!(storage.label_values("pod", &own, &limits).unwrap().items, ["both", "new"]);
        storage.shared.maintain();
    }
}

#[test]
fn the_writers_of_a_namespace_can_be_limited_or_left_out() {
    let fixture = Fixture::new(|_| {});
    for common in ["job=kubelet", "job=pod namespace=a", "job=pod namespace=trusted"] {
        let series =
            (0..3).map(|n| (labels(&format!("namespace=a {common} __name__=m n={n}")), 1.0));
        fixture.storage.writer(labels(common)).write(START, series).unwrap();
    }

    let count = |admitted: Option<&[&str]>, series_max: Option<usize>| {
        let mut limits = limits();
        limits.restrictions.writers = WriterFilter {
            trusted: ["trusted".to_owned()].into(),
            admitted: admitted.map(|names| names.iter().map(|name| (*name).to_owned()).collect()),
            series_max,
        };
        fixture.storage.select(&matching(""), &limits).map(|selected| selected.items.len())
    };
    assert_eq!(count(Some(&["a"]), Some(3)), Ok(9));
    assert_eq!(count(None, Some(2)), Err(SelectError::TooManyOfOneWriter(2)));
    assert_eq!(count(Some(&[]), Some(2)), Ok(6));
}

#[test]
fn windows_thin_the_samples() {
    let fixture = Fixture::new(|_| {});
    let mut writer = fixture.storage.writer(Labels::default());
    (1..=25).for_each(|n| writer.write(START + n, [(labels("a=1"), n as f64)]).unwrap());
    let values = |step: i64, length: i64, last_only: bool| -> Vec<f64> {
        let windows = Some(Windows { first_end: START + 10, step, length, last_only });
        let series = fixture.select(&Selection { windows, ..matching("") });
        series[0].samples.iter().map(|sample| sample.value).collect()
    };
    assert_eq!(values(10, 2, false), [9.0, 10.0, 19.0, 20.0]);
    assert_eq!(values(10, 300, true), [10.0, 20.0, 25.0]);
    assert_eq!(values(0, 300, true), [10.0]);
}

#[test]
fn a_query_of_recent_samples_skips_older_blocks_unread() {
    let fixture = Fixture::new(|_| {});
    for job in ["a", "b", "c"] {
        fixture.write_block(job, 1);
    }
    let path = fixture.files("blocks").remove(0);
    let mut bytes = fs::read(&path).unwrap();
    bytes[0] ^= 1;
    fs::write(path, bytes).unwrap();
    let recent = fixture.select(&Selection { start: START + 2000, ..matching("") });
    assert_eq!(recent.iter().map(|it| it.labels.value("job")).collect::<Vec<_>>(), ["b", "c"]);
}

#[test]
fn one_namespace_cannot_take_all_series() {
    // With their allowance, these writes have room for 110 series.
    let fixture = Fixture::new(|config| config.max_series = 100);
    let add_writer = |namespace: &str, count: usize| {
        let common = Labels::from_iter([(NAMESPACE, namespace)]);
        let mut writer = fixture.storage.writer(common.clone());
        let row = (0..count).map(|n| (common.with("n", &n.to_string()), 1.0));
        writer.write(START, row).map(|()| writer).map_err(|error| error.to_string())
    };
    let (first, _second) = (add_writer("a", 80).unwrap(), add_writer("a", 8).unwrap());
    let error = add_writer("a", 1).err().unwrap();
    assert!(error.starts_with("namespace a would have at least 89 active series"), "{error}");
    assert!(add_writer("b", 19).err().unwrap().contains("its share is 18:"));
    let _others = [add_writer("b", 18).unwrap(), add_writer("c", 4).unwrap()];
    drop(first);
    assert!(add_writer("a", 60).is_ok());
}

#[test]
fn limits_refuse_queries_and_new_series() {
    let fixture = Fixture::new(|config| config.max_series = 3);
    let row = |count: usize| (0..count).map(|n| (labels(&format!("n={n}")), 1.0));
    let mut writer = fixture.storage.writer(Labels::default());
    writer.write(START, row(3)).unwrap();
    assert_eq!(writer.write(START + 1, row(4)), Err(WriteError::SeriesLimit(3)));
    writer.write(START + 2, row(3)).unwrap();
    for (limits, error) in [
        (SelectLimits { series: 2, ..limits() }, SelectError::TooManySeries(2)),
        (SelectLimits { samples: 5, ..limits() }, SelectError::TooManySamples(5)),
        (SelectLimits { deadline: Instant::now(), ..limits() }, SelectError::Timeout),
    ] {
        assert_eq!(fixture.storage.select(&matching(""), &limits).unwrap_err(), error);
    }
    let mut long = fixture.storage.writer(Labels::default());
    let huge = Labels::from_iter([("n", "x".repeat(2000))]);
    assert_eq!(long.write(START, [(huge, 1.0)]), Err(WriteError::SeriesLimit(3)));
    writer.finish(START);
    assert!(fixture.select(&matching("n=0"))[0].samples[2].is_stale());
    fixture.storage.writer(Labels::default()).write(START + 9, row(3)).unwrap();
}

#[test]
fn a_writer_without_samples_writes_nothing() {
    let fixture = Fixture::new(|_| {});
    fixture.storage.writer(labels("a=1")).write(START, []).unwrap();
    fixture.storage.shared.maintain();
    assert_eq!(fs::read_dir(&fixture.config.dir).unwrap().count(), 0);
}

#[test]
fn the_oldest_segments_are_deleted_by_age_and_size() {
    let fixture = Fixture::new(|_| {});
    fixture.write_block("old", 1);
    fixture.tick(20 * HOUR);
    fixture.write_block("new", 1);
    fixture.tick(5 * HOUR);
    assert_eq!(fixture.jobs(), ["new"]);
    fixture.storage.shared.maintain();
    assert_eq!(fixture.files("blocks").len(), 1);

    let fixture = Fixture::new(|config| config.max_bytes = 10_000);
    (10..50).for_each(|job| fixture.write_block(&job.to_string(), 100));
    let sizes = fixture.files("blocks").into_iter().map(|path| path.metadata().unwrap().len());
    assert!((5_000..=10_000).contains(&sizes.sum::<u64>()));
    assert!(fixture.jobs().contains(&"49".into()) && !fixture.jobs().contains(&"10".into()));
}

#[test]
fn a_damaged_byte_loses_only_its_block_and_is_reported() {
    let fixture = Fixture::new(|_| {});
    fixture.write_block("a", 2);
    let first_length = fixture.files("blocks")[0].metadata().unwrap().len() as usize;
    fixture.write_block("b", 2);
    let (path, second) = (fixture.files("blocks").remove(0), fixture.select(&matching("job=b")));
    let intact = fs::read(&path).unwrap();
    for position in 0..first_length {
        let mut bytes = intact.clone();
        bytes[position] ^= 0x10;
        fs::write(&path, bytes).unwrap();
        let selected = fixture.storage.select(&matching(""), &limits()).unwrap();
        assert!(selected.items == second && selected.warnings.len() == 1, "byte {position}");
    }
}

#[test]
fn an_io_error_is_reported_with_its_cause_and_not_as_damage() {
    let fixture = Fixture::new(|_| {});
    fixture.write_block("a", 2);
    let path = fixture.files("blocks").remove(0);
    let intact = fs::read(&path).unwrap();

    // A directory can be opened, but not read.
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    let warnings = fixture.storage.select(&matching(""), &limits()).unwrap().warnings;
    assert!(warnings[0].contains("cannot be read: Is a directory"), "{warnings:?}");

    let mut text = String::new();
    fixture.storage.write_metrics(&mut text);
    let counts = ["clusterd_tsdb_read_failures_total 1", "clusterd_tsdb_damaged_reads_total 0"];
    crate::stdx::metrics::assert_lines(&text, &counts);

    fs::remove_dir(&path).unwrap();
    fs::write(&path, intact).unwrap();
    assert_eq!(fixture.select(&matching("")).len(), 2);
}

/// Restarts with each prefix of a file, and returns the distinct numbers of samples that are found.
fn sample_counts_after_truncation(fixture: &mut Fixture, path: &std::path::Path) -> Vec<usize> {
    let intact = fs::read(path).unwrap();
    let mut counts = Vec::new();
    for length in 0..=intact.len().min(300) {
        fs::write(path, &intact[..length]).unwrap();
        fixture.restart(0);
        counts.push(fixture.select(&matching("")).first().map_or(0, |it| it.samples.len()));
    }

    counts.dedup();
    counts
}

#[test]
fn a_truncated_log_keeps_its_complete_rows() {
    let mut fixture = Fixture::new(|_| {});
    let mut writer = fixture.storage.writer(labels("job=a"));
    (0..3).for_each(|n| writer.write(START + n, [(labels("job=a n=1"), n as f64)]).unwrap());

    let shared = fixture.config.dir.join(shared_log::CURRENT_FILE);
    assert_eq!(sample_counts_after_truncation(&mut fixture, &shared), [0, 1, 2, 3]);

    // This is what a release without the shared log reads and writes.
    fixture.storage.shared.complete_logs();
    fs::remove_file(shared).unwrap();
    let own = fixture.files("wal").remove(0);
    assert_eq!(sample_counts_after_truncation(&mut fixture, &own), [0, 1, 2, 3]);
}

#[test]
fn small_rows_of_all_writers_change_one_file_and_survive_a_kill() {
    let mut fixture = Fixture::new(|_| {});
    let mut writers: Vec<_> = (0..10).map(|_| fixture.storage.writer(Labels::default())).collect();
    let mut logs_after_each_round = Vec::new();
    for round in 0..5 {
        for (n, writer) in writers.iter_mut().enumerate() {
            writer.write(START + round, [(labels(&format!("n={n}")), 1.0)]).unwrap();
        }

        let sizes = fixture.files("wal").into_iter().map(|path| path.metadata().unwrap().len());
        logs_after_each_round.push(sizes.sum::<u64>());
    }
    assert_eq!(logs_after_each_round, [logs_after_each_round[0]; 5]);

    fixture.restart(0);
    let counts: Vec<_> = fixture.select(&matching("")).iter().map(|it| it.samples.len()).collect();
    assert_eq!(counts, [5; 10]);
}

#[test]
fn rows_survive_the_loss_of_a_checkpoints_copies() {
    let mut fixture = Fixture::new(|_| {});
    let mut random = StdRng::seed_from_u64(1);
    let mut writers = Vec::new();
    for job in 0..8 {
        let mut writer = fixture.storage.writer(Labels::default());
        for row in 0..50 {
            // One large row goes directly to the log, and leaves a gap before it.
            let series = if row == 25 { 500 } else { 100 };
            let samples =
                (0..series).map(|n| (labels(&format!("job={job} n={n}")), random.random()));
            writer.write(START + row, samples).unwrap();
        }
        writers.push(writer);
    }

    let logs = fixture.files("wal");
    let before: Vec<_> = logs.iter().map(|path| fs::read(path).unwrap()).collect();
    fixture.tick(HOUR);
    fixture.storage.shared.maintain();
    assert!(!fixture.config.dir.join(shared_log::CURRENT_FILE).exists());

    writers[0].write(START + 50, [(labels("job=0 n=0"), 1.0)]).unwrap();
    let expected = bits(fixture.select(&matching("")));

    for (path, contents) in logs.iter().zip(before) {
        assert!(matches!(wal::replay(&fs::read(path).unwrap()), wal::Replay::Complete(_)));
        fs::write(path, contents).unwrap();
    }
    fixture.restart(0);
    assert!(bits(fixture.select(&matching(""))) == expected);
}

#[test]
fn samples_stay_in_memory_while_the_disk_is_full_or_unusable() {
    let mut fixture = Fixture::new(|_| {});
    fixture.restart(u64::MAX);
    fixture.write_block("a", 2);
    assert_eq!(fixture.jobs(), ["a"]);
    assert_eq!(fs::read_dir(&fixture.config.dir).unwrap().count(), 0);
    assert_eq!(fixture.storage.shared.counters.write_failures.load(Relaxed), 2);

    fs::remove_dir(&fixture.config.dir).unwrap();
    fs::write(&fixture.config.dir, "not a directory").unwrap();
    fixture.restart(0);
    fixture.write_block("b", 2);
    fs::remove_file(&fixture.config.dir).unwrap();
    fixture.storage.shared.maintain();
    fixture.restart(0);
    assert_eq!(fixture.jobs(), ["b"]);
}

#[test]
fn samples_survive_a_kill_once_the_disk_works_again() {
    let mut fixture = Fixture::new(|_| {});
    let dir = fixture.config.dir.clone();
    let moved = dir.with_extension("moved");
    let mut writer = fixture.storage.writer(Labels::default());
    let mut write_rows = |count: usize| {
        for _ in 0..count {
            writer.write(fixture.tick(Duration::from_secs(30)), [(labels("job=a"), 1.0)]).unwrap();
        }
    };
    write_rows(2);

    fs::rename(&dir, &moved).unwrap();
    fs::write(&dir, "not a directory").unwrap();
    write_rows(5);
    assert_eq!(fixture.storage.shared.frames.lock().len(), 1);

    fs::remove_file(&dir).unwrap();
    fs::rename(&moved, &dir).unwrap();
    write_rows(3);
    assert_eq!(fixture.storage.shared.frames.lock().len(), 2);
    fixture.storage.shared.maintain();

    fixture.restart(0);
    assert_eq!(fixture.select(&matching(""))[0].samples.len(), 10);
}

#[test]
fn a_full_disk_does_not_split_a_frame() {
    let mut fixture = Fixture::new(|_| {});
    fixture.restart(u64::MAX);

    let mut writer = fixture.storage.writer(Labels::default());
    for row in 0..5 {
        writer.write(START + row, [(labels("job=a"), 1.0)]).unwrap();
    }

    assert_eq!(fixture.storage.shared.frames.lock().len(), 1);
}

#[test]
fn series_with_compressed_labels_continue_and_are_stored() {
    let fixture = Fixture::new(|_| {});
    let mut writer = fixture.storage.writer(labels("job=a"));
    let counts = [100, frame::PLAIN_SERIES_MAX + 10, frame::PLAIN_SERIES_MAX + 200];
    for count in counts {
        let samples = (0..count).map(|n| (labels(&format!("job=a n={n}")), n as f64));
        writer.write(fixture.tick(Duration::from_secs(1)), samples).unwrap();
    }
    let check = || {
        let all = fixture.select(&matching(""));
        assert_eq!(all.len(), counts[2]);
        for series in all {
            let n: usize = series.labels.value("n").parse().unwrap();
            let rows = counts.iter().filter(|count| n < **count).count();
            let values: Vec<f64> = series.samples.iter().map(|sample| sample.value).collect();
            assert_eq!(values, vec![n as f64; rows]);
        }
    };
    check();
    drop(writer);
    fixture.storage.shared.maintain();
    check();
}

#[test]
fn a_clock_that_jumps_ahead_deletes_nothing() {
    let mut fixture = Fixture::new(|_| {});
    let time = crate::stdx::cluster_time::ClusterTime::new(fixture.clock.clone());
    fixture.storage = Storage::new(fixture.config.clone(), Arc::new(time), 0);
    fixture.write_block("kept", 1);

    let right_time = fixture.clock.now();
    fixture.clock.set(right_time + 1000 * HOUR);
    fixture.storage.shared.maintain();

    fixture.clock.set(right_time);
    assert_eq!(fixture.jobs(), ["kept"]);
}
