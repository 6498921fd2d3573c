//! Tests of the journal under power loss, torn and corrupt records, and many restarts. They use real
//! files, because those are what recovery reads.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn put(journal: &Journal, key: &[u8], value: &[u8], sync: bool) {
    write_changes(journal, &[Change::Put(key, value)], sync);
}

fn write_changes(journal: &Journal, all: &[Change], sync: bool) {
    let mut changes = ChangeBatch::default();
    all.iter().for_each(|change| changes.add(change));
    journal.write(changes, sync).unwrap();
}

fn read_all_rows(journal: &Journal) -> Rows {
    let mut rows = Rows::new();
    let mut take = |key: &[u8], value: &[u8]| {
        rows.insert(key.to_vec(), value.to_vec());
        Ok(true)
    };
    journal.scan(&[], &mut take).unwrap();
    for (key, value) in &rows {
        assert_eq!(journal.get_row(key).unwrap().as_ref(), Some(value));
    }
    rows
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

fn edit_file(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn expect_corruption_error(dir: &Path) -> String {
    match Journal::open(dir) {
        Err(Error::Corrupt(text)) => text,
        other => panic!("{:?}", other.map(drop)),
    }
}

#[test]
fn rows_survive_reopening_and_segments_are_reused() {
    let dir = tempfile::tempdir().unwrap();
    let mut journal = Journal::open(dir.path()).unwrap();
    let mut expected = Rows::from([(b"identity".to_vec(), b"me".to_vec())]);
    put(&journal, b"identity", b"me", true);
    let key = |number: u64| [&b"e"[..], &number.to_be_bytes()].concat();
    for number in 0..400_u64 {
        let value = vec![number as u8; 100_000];
        put(&journal, &key(number), &value, number % 3 == 0);
        expected.insert(key(number), value);
        if number % 50 == 49 {
            // Delete all but the last few rows, as Raft log truncation does.
            write_changes(&journal, &[Change::DeleteRange(&key(0), &key(number - 5))], false);
            expected.retain(|row, _| row[0] != b'e' || *row >= key(number - 5));
            assert_eq!(read_all_rows(&journal), expected);
        }
        if number % 70 == 69 {
            drop(journal);
            journal = Journal::open(dir.path()).unwrap();
            assert_eq!(read_all_rows(&journal), expected);
        }
    }
    let max = 60 * 100_000 / SEGMENT_BYTES as usize + 2 + SPARE_FILES_MAX;
    assert!(list_files(dir.path()).len() <= max, "{:?}", list_files(dir.path()));
    write_changes(&journal, &[Change::Delete(b"identity"), Change::DeleteRange(b"z", b"a")], true);
    expected.remove(&b"identity"[..]);
    assert_eq!(read_all_rows(&journal), expected);
}

#[test]
fn records_are_atomic() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    put(&journal, b"a", b"1", true);
    let before = read_all_rows(&journal);
    let from = 64;
    write_changes(&journal, &[Change::Put(b"a", b"2"), Change::Put(b"b", &[7; 100])], true);
    let after = read_all_rows(&journal);
    drop(journal);
    let file = list_files(dir.path()).remove(0);
    let complete = fs::read(&file).unwrap();
    let end = complete.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    for cut in from..=end {
        edit_file(&file, |bytes| bytes[cut..].fill(0));
        let journal = Journal::open(dir.path()).unwrap();
        assert_eq!(
            read_all_rows(&journal),
            if cut == end { after.clone() } else { before.clone() }
        );
        fs::write(&file, &complete).unwrap();
    }
}

#[test]
fn records_after_a_torn_record_stay_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    put(&journal, b"a", b"1", true);
    put(&journal, b"b", b"1", false);
    put(&journal, b"c", b"1", false);
    drop(journal);
    edit_file(&list_files(dir.path())[0], |bytes| bytes[64] ^= 1);
    let journal = Journal::open(dir.path()).unwrap();
    assert_eq!(read_all_rows(&journal), Rows::from([(b"a".to_vec(), b"1".to_vec())]));
    put(&journal, b"d", b"1", true);
    let expected = read_all_rows(&journal);
    drop(journal);
    assert_eq!(read_all_rows(&Journal::open(dir.path()).unwrap()), expected);
}

/// A power loss keeps all synced data. Each page written since has either its old or its new contents.
#[test]
fn power_loss_keeps_synced_records_without_gaps() {
    const PAGE_BYTES: usize = 4096;
    let mut random = StdRng::seed_from_u64(4);
    for _ in 0..20 {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(dir.path()).unwrap();
        // The durable file contents, and the rows after each write since the last sync.
        let (mut kept, mut possible) = (BTreeMap::new(), vec![Rows::new()]);
        for row in 0..random.random_range(10..200_u64) {
            let mut expected = possible[possible.len() - 1].clone();
            let (key, value) = (row.to_be_bytes(), vec![7; random.random_range(0..200_000)]);
            let gone = row.saturating_sub(random.random_range(1..30)).to_be_bytes();
            let cut = Change::DeleteRange(&[0; 8], &gone);
            let sync = random.random_bool(0.5);
            let segment = journal.0.lock().newest;
            write_changes(&journal, &[Change::Put(&key, &value), cut], sync);
            expected.insert(key.to_vec(), value);
            expected.retain(|row, _| row.as_slice() >= gone.as_slice());
            if journal.0.lock().newest != segment {
                // Rotation synced the previous segment.
                possible.drain(..possible.len() - 1);
                let inner = journal.0.lock();
                if let Some(before) = inner.segments.values().rev().nth(1) {
                    kept.insert(before.path.clone(), fs::read(&before.path).unwrap());
                }
            }
            possible.push(expected);
            if sync {
                possible.drain(..possible.len() - 1);
                let newest = journal.0.lock().segments.last_entry().unwrap().get().path.clone();
                kept.insert(newest.clone(), fs::read(newest).unwrap());
            }
            if random.random_bool(0.95) {
                continue;
            }
            drop(journal);
            for path in list_files(dir.path()) {
                let (old, mut new) = (kept.get(&path), fs::read(&path).unwrap());
                let old = old.map_or(&[][..], |old| old);
                let pages = old.chunks(PAGE_BYTES).zip(new.chunks_mut(PAGE_BYTES));
                for (old, new) in pages.filter(|_| random.random()) {
                    new[..old.len()].copy_from_slice(old);
                }
                if random.random() {
                    new.resize(old.len(), 0);
                }
                fs::write(&path, &new).unwrap();
                kept.insert(path, new);
            }
            // A file's deletion may not have reached the disk.
            kept.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
            journal = Journal::open(dir.path()).unwrap();
            let found = read_all_rows(&journal);
            assert!(possible.contains(&found), "{:?}", found.keys());
            possible = vec![found];
        }
    }
}

#[test]
fn corrupt_synced_record_is_rejected_in_any_segment() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    for number in 0..60_u8 {
        put(&journal, &[number], &[number; 100_000], true);
    }
    let expected = read_all_rows(&journal);
    drop(journal);
    let files = list_files(dir.path());
    assert!(files.len() > 2);
    for file in &files {
        let complete = fs::read(file).unwrap();
        edit_file(file, |bytes| bytes[100] ^= 1);
        let text = expect_corruption_error(dir.path());
        assert!(text.contains("is damaged"), "{text}");
        fs::remove_file(file).unwrap();
        // The journal cannot detect a missing newest segment; only a comparison with the state's applied
        // index can.
        if file != &files[files.len() - 1] {
            expect_corruption_error(dir.path());
        }
        fs::write(file, complete).unwrap();
    }
    assert_eq!(read_all_rows(&Journal::open(dir.path()).unwrap()), expected);
}

#[test]
fn corrupt_last_record_is_rejected_once_marked_synced() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    put(&journal, b"a", b"1", true);
    let written = || fs::read(&list_files(dir.path())[0]).unwrap();
    let before = written();
    journal.mark_synced().unwrap();
    let after = written();
    assert_ne!(before, after);
    journal.mark_synced().unwrap();
    assert_eq!(written(), after, "a second call writes nothing");
    drop(journal);
    edit_file(&list_files(dir.path())[0], |bytes| bytes[42] ^= 1);
    expect_corruption_error(dir.path());
}

#[test]
fn interrupted_rewrite_leaves_a_valid_log() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    // Together, these two rows are larger than a segment.
    for (number, length) in [(0, 1_000_000), (1, 1_500_000)] {
        put(&journal, &[number], &vec![number; length], true);
    }
    let expected = read_all_rows(&journal);
    // Run a rewrite up to its first batch of rows.
    let mut inner = journal.0.lock();
    inner.rewriting = true;
    let last = inner.newest;
    inner.rotate().unwrap();
    let first = inner.next_rewrite_batch(last).unwrap().unwrap();
    inner.write(first, false).unwrap();
    drop(inner);
    drop(journal);
    assert_eq!(read_all_rows(&Journal::open(dir.path()).unwrap()), expected);
}

#[test]
fn many_restarts_leave_few_segments() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = Rows::new();
    for run in 0..100_u8 {
        let journal = Journal::open(dir.path()).unwrap();
        // The first row is too large to be copied forward on rotation.
        let value = vec![run; if run == 0 { 100_000 } else { 10 }];
        put(&journal, &[run], &value, true);
        expected.insert(vec![run], value);
        assert_eq!(read_all_rows(&journal), expected);
    }
    let max = SPARSE_SEGMENTS_MAX as usize + 2 + SPARE_FILES_MAX;
    assert!(list_files(dir.path()).len() <= max, "{:?}", list_files(dir.path()));
}

#[test]
fn rewrite_removes_all_stale_data() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    for number in 0..50_u8 {
        put(&journal, &[number], &[b'o'; 100_000], false);
        put(&journal, &[number], &[b'n'; 100_000], false);
    }
    let (old, expected) = (list_files(dir.path()), read_all_rows(&journal));
    journal.rewrite_live_rows().unwrap();
    assert_eq!(read_all_rows(&journal), expected);
    let new = list_files(dir.path());
    assert!(new.iter().all(|file| !old.contains(file)), "{new:?}");
    for file in new {
        assert!(!fs::read(file).unwrap().windows(50).any(|part| part == [b'o'; 50]));
    }
    drop(journal);
    assert_eq!(read_all_rows(&Journal::open(dir.path()).unwrap()), expected);
}

#[test]
fn writes_fail_after_the_first_failure() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    put(&journal, b"a", b"1", true);
    let swap = |file: File| {
        let mut inner = journal.0.lock();
        std::mem::replace(&mut inner.segments.get_mut(&1).unwrap().file, file)
    };
    let good = swap(File::open(&list_files(dir.path())[0]).unwrap());
    for _ in 0..2 {
        let mut changes = ChangeBatch::default();
        changes.add(&Change::Put(b"b", b"1"));
        assert!(matches!(journal.write(changes, true), Err(Error::Disk(_))));
        // Restore the writable file: the journal must reject the second write even though it would
        // succeed on disk.
        swap(good.try_clone().unwrap());
    }
    assert_eq!(read_all_rows(&journal).len(), 1);
}

#[test]
fn unreadable_sector_counts_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    drop(Journal::open(dir.path()).unwrap());
    // Reading `/proc/self/mem` at offset 0 fails with EIO, because that address is never mapped.
    std::os::unix::fs::symlink("/proc/self/mem", dir.path().join("00000001.rows")).unwrap();
    let text = expect_corruption_error(dir.path());
    assert!(text.contains("os error 5"), "{text}");
}
