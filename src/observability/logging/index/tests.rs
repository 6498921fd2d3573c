//! Tests of the store: searches in every kind of block, crashes, damage and limits.

use std::fs;
use std::path::{Path, PathBuf};

use super::*;
use crate::observability::logging::entry::{Entry, Fields, Level, SECOND};

const NOW: i64 = 1_800_000_000 * SECOND;
const DAY: i64 = 86_400 * SECOND;
const LIMITS: Limits = Limits { bytes: 1 << 30, age: 8 * DAY };
/// The number of entries between two commits. Two such batches fill a block.
const BATCH: u64 = 50;

struct Fixture {
    store: Store,
    writer: Writer,
}

fn message(number: u64) -> String {
    format!("request id{number} 第{}组 {}", number % 7, "-".repeat(3000))
}

impl Fixture {
    fn open(directory: &Path, limits: Limits) -> Self {
        let store = Store::default();
        let writer = Writer::open(store.clone(), directory, limits, NOW).unwrap();
        writer.publish();
        Self { store, writer }
    }

    /// Continues a source of numbered messages from its saved position up to `end`.
    fn read_until(&mut self, end: u64) {
        let position = self.writer.positions().get("source");
        for number in position.map_or(0, |position| position.parse().unwrap())..end {
            let fields = Arc::new(Fields::new([("pod", ["even", "odd"][number as usize % 2])]));
            let level = if number % 100 == 0 { Level::Error } else { Level::Info };
            self.writer.append(&fields, NOW + number as i64, level, &message(number));
            self.writer.set_position("source", (number + 1).to_string());
            if (number + 1) % BATCH == 0 {
                self.writer.commit().unwrap();
            }
        }
        self.writer.commit().unwrap();
    }

    fn maintain(&mut self, now: i64) {
        self.writer.maintain(now).unwrap();
        while let Some(job) = self.writer.next_job(now) {
            self.writer.finish_job(job.run(), now);
        }
    }

    /// Stores 1,050 entries: an indexed segment of 600, an open one of 400, and 50 in the journal.
    fn with_every_kind_of_block(directory: &Path) -> Self {
        let mut fixture = Self::open(directory, LIMITS);
        fixture.read_until(600);
        fixture.maintain(NOW);
        fixture.maintain(NOW + 2 * DAY);
        fixture.read_until(1050);
        fixture
    }

    fn scan<T>(&self, query: &str, read: impl FnOnce(&mut Scan<'_>) -> T) -> T {
        let (snapshot, query) = (self.store.snapshot().unwrap(), Query::parse(query).unwrap());
        read(&mut Scan::new(&snapshot, &query, i64::MIN..i64::MAX, &|| false))
    }

    /// Returns the numbers of the matches, and how many blocks were read from disk.
    fn search(&self, query: &str) -> (Vec<i64>, u64) {
        let page = Page { is_forward: true, after: None, entries_max: 9999, bytes_max: usize::MAX };
        self.scan(query, |scan| (numbers(&scan.search(page).0), scan.blocks_read))
    }
}

fn numbers(entries: &[Entry]) -> Vec<i64> {
    entries.iter().map(|entry| entry.time - NOW).collect()
}

fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut paths =
        Vec::from_iter(paths.filter(|path| path.to_str().unwrap().ends_with(extension)));
    paths.sort();
    paths
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_rare_word_is_found_by_reading_one_block() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::with_every_kind_of_block(directory.path());
    assert_eq!(files(directory.path(), ".index").len(), 1);
    for _ in 0..2 {
        assert_eq!(fixture.search("id123"), (vec![123], 1));
        assert_eq!(fixture.search("id789 OR id1049"), (vec![789, 1049], 1));
        assert_eq!(fixture.search("absent OR pod:other"), (vec![], 0));
        assert_eq!(fixture.search("level:error 第3组 -pod:odd").0, [500]);
        drop(fixture);
        fixture = Fixture::open(directory.path(), LIMITS);
        fixture.maintain(NOW);
    }
    assert_eq!(fixture.store.damage(), 0);
}

#[test]
fn pages_cover_every_entry_once_in_both_directions() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::with_every_kind_of_block(directory.path());
    for (is_forward, entries_max, bytes_max) in [(true, 77, usize::MAX), (false, 999, 200_000)] {
        let (mut page, mut found) =
            (Page { is_forward, after: None, entries_max, bytes_max }, Vec::new());
        loop {
            let (entries, has_more) = fixture.scan("pod:odd", |scan| scan.search(page));
            assert!(entries.len() <= 77);
            page.after = entries.last().map(|last| (last.time, last.sequence));
            found.extend(numbers(&entries));
            if !has_more {
                break;
            }
        }
        if !is_forward {
            found.reverse();
        }
        assert_eq!(found, Vec::from_iter((1..1050).step_by(2)));
    }
    let newest = Page { is_forward: false, after: None, entries_max: 60, bytes_max: usize::MAX };
    assert_eq!(fixture.scan("", |scan| (scan.search(newest).1, scan.blocks_read)), (true, 1));
}

#[test]
fn histograms_values_and_batches() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::with_every_kind_of_block(directory.path());
    for (query, counts, errors) in
        [("", [450, 450, 150], [5, 4, 2]), ("pod:odd", [225, 225, 75], [0; 3])]
    {
        let histogram = fixture.scan(query, |scan| scan.histogram(NOW, 450, 3));
        assert_eq!((histogram.counts, histogram.errors), (counts.into(), errors.into()));
    }
    assert_eq!(
        Vec::from_iter(fixture.scan("-pod:odd", |scan| scan.field_values("pod", 9))),
        ["even"]
    );
    let (mut next, mut entries) = (0, Vec::new());
    while entries.len() < 1050 {
        let batch = fixture.store.read_from(next, 500_000);
        assert!(batch.skipped == 0 && (1..200).contains(&batch.entries.len()));
        next = batch.next;
        entries.extend(batch.entries);
    }
    assert!(entries.iter().zip(0..).all(|(entry, number)| entry.message == message(number)));
    let wanted = entries[321].clone();
    assert_eq!(fixture.scan("pod:even", |scan| scan.entry(wanted.sequence)), None);
    assert_eq!(fixture.scan("pod:odd", |scan| scan.entry(wanted.sequence)), Some(wanted));
}

#[test]
fn entries_before_the_first_time_of_their_stream_are_left_out() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::with_every_kind_of_block(directory.path());
    let (snapshot, query) = (fixture.store.snapshot().unwrap(), Query::parse("request").unwrap());
    let first_time =
        |fields: &Fields| if fields.get("pod") == Some("odd") { NOW + 996 } else { i64::MAX };
    let mut scan = Scan::new(&snapshot, &query, i64::MIN..NOW + 1004, &|| false)
        .starting_streams_at(&first_time);
    assert_eq!(numbers(&scan.read_from(0, usize::MAX).entries), [997, 999, 1001, 1003]);
    assert_eq!(scan.histogram(NOW, DAY, 1).counts, [4]);
    assert_eq!(Vec::from_iter(scan.field_values("pod", 9)), ["odd"]);
    assert_eq!(scan.entry(snapshot.next_sequence() - 55), None);
}

#[test]
fn a_crash_at_any_point_loses_and_repeats_nothing() {
    // A power failure can cut either file anywhere after its last sync.
    for (extension, percent) in
        [("journal", 5), ("journal", 50), ("journal", 99), (".blocks", 0), (".blocks", 60)]
    {
        let directory = tempfile::tempdir().unwrap();
        drop(Fixture::with_every_kind_of_block(directory.path()));
        let last = files(directory.path(), extension).pop().unwrap();
        edit(&last, |bytes| bytes.truncate(bytes.len() * percent / 100));
        for end in [1100, 1130] {
            let mut fixture = Fixture::open(directory.path(), LIMITS);
            fixture.read_until(end);
            fixture.maintain(NOW);
            assert_eq!(
                fixture.search("request").0,
                Vec::from_iter(0..end as i64),
                "{extension} {percent}"
            );
        }
    }
}

/// Closes a segment of 300 entries, starts its checkpoint, and stores 250 more.
fn in_checkpoint(directory: &Path) -> (Fixture, Job) {
    let mut fixture = Fixture::open(directory, LIMITS);
    fixture.read_until(300);
    fixture.maintain(NOW);
    fixture.writer.maintain(NOW + 2 * DAY).unwrap();
    let job = fixture.writer.next_job(NOW).unwrap();
    fixture.read_until(550);
    (fixture, job)
}

#[test]
fn entries_are_stored_while_a_job_is_stuck_and_memory_stays_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let (mut fixture, job) = in_checkpoint(directory.path());
    for (day, end) in [(2, 600), (4, 700), (6, 800)] {
        fixture.read_until(end);
        fixture.writer.maintain(NOW + day * DAY).unwrap();
        fixture.writer.maintain(NOW + (day + 2) * DAY).unwrap();
        assert!(fixture.writer.next_job(NOW).is_none());
    }
    fixture.read_until(801);
    let snapshot = fixture.store.snapshot().unwrap();
    let has_terms =
        |it: &Arc<segment::Segment>| matches!(it.index, segment::SegmentIndex::Memory(_));
    assert_eq!(Vec::from_iter(snapshot.segments.iter().map(has_terms)), [false, false, true, true]);
    assert_eq!(fixture.search("request").0, Vec::from_iter(0..801));
    fixture.writer.finish_job(job.run(), NOW);
    fixture.maintain(NOW);
    assert_eq!(files(directory.path(), ".index").len(), 4);
    assert_eq!(fixture.search("id123"), (vec![123], 1));
}

#[test]
fn a_crash_during_a_checkpoint_loses_and_repeats_nothing() {
    // The file that is cut to a percentage of its size, and how many entries need not be read again.
    for (extension, number, percent, kept) in [
        ("journal", 0, 100, 550),
        ("journal", 0, 50, 100),
        ("journal.next", 0, 0, 300),
        ("journal.next", 0, 50, 400),
        (".blocks", 0, 50, 150),
        (".blocks", 1, 0, 350),
    ] {
        let directory = tempfile::tempdir().unwrap();
        drop(in_checkpoint(directory.path()));
        let path = files(directory.path(), extension).remove(number);
        edit(&path, |bytes| bytes.truncate(bytes.len() * percent / 100));
        let mut fixture = Fixture::open(directory.path(), LIMITS);
        assert_eq!(fixture.search("request").0, Vec::from_iter(0..kept), "{extension} {percent}");
        fixture.read_until(600);
        fixture.maintain(NOW);
        drop(fixture);
        let fixture = Fixture::open(directory.path(), LIMITS);
        assert_eq!(fixture.search("request").0, Vec::from_iter(0..600), "{extension} {percent}");
        assert!(files(directory.path(), ".next").is_empty());
    }
}

#[test]
fn a_failed_job_pauses_the_writer_until_it_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let (mut fixture, checkpoint) = in_checkpoint(directory.path());
    fixture.writer.finish_job(checkpoint.run(), NOW);
    let obstacle = files(directory.path(), ".blocks")[0].with_extension("index.new");
    fs::create_dir(&obstacle).unwrap();
    fixture.maintain(NOW);
    assert!(fixture.writer.maintain(NOW).is_err());
    fs::remove_dir(&obstacle).unwrap();
    assert!(fixture.writer.next_job(NOW).is_none());
    let retry = fixture.writer.next_job(NOW + SECOND).unwrap();
    fixture.writer.finish_job(retry.run(), NOW + SECOND);
    fixture.writer.maintain(NOW + SECOND).unwrap();
    assert_eq!(files(directory.path(), ".index").len(), 1);
}

#[test]
fn a_damaged_index_is_rebuilt_and_hides_nothing() {
    for is_open in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::with_every_kind_of_block(directory.path());
        let index = files(directory.path(), ".index").remove(0);
        edit(&index, |bytes| bytes.iter_mut().step_by(1000).for_each(|byte| *byte ^= 1));
        if !is_open {
            drop(fixture);
            fixture = Fixture::open(directory.path(), LIMITS);
        }
        assert_eq!(fixture.search("id123").0, [123]);
        fixture.maintain(NOW);
        assert_eq!((fixture.search("id123"), fixture.store.damage()), ((vec![123], 1), 1));
    }
}

#[test]
fn damage_costs_only_its_block_or_the_journal() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::with_every_kind_of_block(directory.path());
    for path in files(directory.path(), ".blocks") {
        edit(&path, |bytes| bytes[100] ^= 1);
    }
    let counted =
        fixture.scan("request", |scan| (scan.histogram(NOW, DAY, 1).counts, scan.damaged_blocks));
    assert_eq!(counted, (vec![850], 2));
    drop(fixture);
    edit(&directory.path().join("journal"), |bytes| bytes.fill(0));
    let fixture = Fixture::open(directory.path(), LIMITS);
    assert_eq!(fixture.search("request").0, Vec::from_iter((100..600).chain(700..1000)));
    assert_eq!(fixture.writer.stored_until(), Some(NOW));
}

#[test]
fn old_entries_are_removed_and_positions_stay() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::with_every_kind_of_block(directory.path());
    let first = fixture.store.read_from(0, 1).entries[0].sequence;
    fixture.writer.is_clock_settled = false;
    fixture.maintain(NOW + 10 * DAY);
    assert_eq!(fixture.store.read_from(first, 1).skipped, 0);

    fixture.writer.is_clock_settled = true;
    for day in 2..=10 {
        fixture.maintain(NOW + day * DAY);
    }
    assert_eq!(files(directory.path(), ""), [directory.path().join("journal")]);
    assert_eq!(fixture.store.read_from(first, 1).skipped, 1050);
    drop(fixture);
    let mut fixture = Fixture::open(directory.path(), LIMITS);
    fixture.read_until(1051);
    assert_eq!(fixture.search("").0, [1050]);
}

#[test]
fn the_size_limit_removes_the_oldest_entries() {
    let directory = tempfile::tempdir().unwrap();
    let limits = Limits { bytes: 400_000, ..LIMITS };
    let mut fixture = Fixture::open(directory.path(), limits);
    let (fields, mut random) = (Arc::new(Fields::default()), 1_u64);
    for number in 0..60 {
        let mut message = "-".repeat(100_000);
        for _ in 0..2000 {
            random = random.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17);
            message.push_str(&format!("{random:x}"));
        }
        fixture.writer.append(&fields, NOW + number, Level::Info, &message);
        fixture.writer.commit().unwrap();
        fixture.maintain(NOW);
    }
    let sizes =
        files(directory.path(), "").into_iter().map(|path| fs::metadata(path).unwrap().len());
    assert!(sizes.sum::<u64>() <= limits.bytes);
    let kept = fixture.search("").0;
    assert!((3..30).contains(&kept.len()), "{kept:?}");
    assert_eq!(kept, Vec::from_iter(kept[0]..60));
}
