//! End-to-end tests of a single-member store: open, write, read, watch, close and reopen.

use std::time::Duration;

use bytes::Bytes;

use crate::store::encoding::rows;
use crate::store::*;

const SPACE: Keyspace = Keyspace::Kubernetes;

/// An open store and its task supervisor.
struct RunningStore {
    store: Store,
    tasks: Tasks,
}

fn test_store_config(dir: &std::path::Path) -> Config {
    Config { ballast_bytes: 0, tick: Duration::from_millis(20), ..Config::new(dir) }
}

async fn open_test_store(config: Config) -> RunningStore {
    let tasks = Tasks::new();
    let store = Store::open(config, &tasks).await.expect("open");
    RunningStore { store, tasks }
}

impl RunningStore {
    async fn close(self) {
        self.tasks.shutdown().await;
        assert_eq!(self.tasks.failure(), None);
    }

    async fn put(&self, key: &str, value: &str) -> u64 {
        put(&self.store, key, value).await
    }
}

async fn put(store: &Store, key: &str, value: &str) -> u64 {
    let op = Op::put(key.to_owned(), value.to_owned());
    store.txn(Txn::new(SPACE).then(op)).await.expect("put").revision
}

fn key_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[tokio::test]
async fn data_and_revisions_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    let cluster = running.store.cluster_id().to_owned();
    assert_eq!(running.store.view(SPACE).revision(), 1);
    assert_eq!(running.put("a", "1").await, 2);
    assert_eq!(running.put("b", "2").await, 3);
    let reply = running.store.txn(Txn::new(SPACE).then(Op::delete("a"))).await.unwrap();
    assert_eq!(reply.revision, 4);
    running.close().await;

    let running = open_test_store(test_store_config(dir.path())).await;
    assert_eq!(running.store.cluster_id(), cluster);
    let view = running.store.linearizable_view(SPACE).await.unwrap();
    assert_eq!(view.revision(), 4);
    assert!(view.get(b"a").is_none());
    assert_eq!(view.get(b"b").unwrap().value, key_bytes("2"));
    let mut watcher = running.store.watch(SPACE, KeyRange::all(), 1).unwrap();
    let events = watcher.next().await.unwrap().unwrap();
    let revisions: Vec<u64> = events.iter().map(|event| event.revision).collect();
    assert_eq!(revisions, [2, 3, 4]);
    assert_eq!(running.put("a", "3").await, 5);
    assert_eq!(watcher.next().await.unwrap().unwrap()[0].revision, 5);
    running.close().await;
}

/// Collects events up to and including `revision`.
async fn collect_events_until(watcher: &mut Watcher, revision: u64) -> Vec<Event> {
    let mut events: Vec<Event> = Vec::new();
    while events.last().is_none_or(|event| event.revision < revision) {
        events.extend(watcher.next().await.expect("open").expect("events"));
    }
    events
}

#[tokio::test]
async fn watch_delivers_its_range_in_order_with_previous_values() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    let mut pods = running.store.watch(SPACE, KeyRange::prefix("pods/"), 0).unwrap();
    let mut one = running.store.watch(SPACE, KeyRange::key("pods/a"), 0).unwrap();
    running.put("pods/a", "1").await;
    running.put("nodes/a", "1").await;
    running.put("pods/a", "2").await;
    running.put("pods/b", "1").await;
    let deleted = running.store.txn(Txn::new(SPACE).then(Op::delete("pods/a"))).await.unwrap();
    let events = collect_events_until(&mut pods, deleted.revision).await;
    let seen: Vec<_> = events
        .iter()
        .map(|event| (event.revision, event.kind, event.entry.value.clone(), event.prev.is_some()))
        .collect();
    let (put, delete) = (EventKind::Put, EventKind::Delete);
    assert_eq!(
        seen,
        [
            (2, put, key_bytes("1"), false),
            (4, put, key_bytes("2"), true),
            (5, put, key_bytes("1"), false),
            (6, delete, key_bytes("2"), true),
        ]
    );
    assert_eq!(collect_events_until(&mut one, 6).await.len(), 3);
    running.put("nodes/b", "1").await;
    assert_eq!(pods.take().unwrap(), []);
    assert_eq!(pods.progress(), 7);
    running.put("pods/c", "1").await;
    assert_eq!(pods.progress(), 7, "an event is still undelivered");
    assert_eq!(collect_events_until(&mut pods, 8).await.len(), 1);
    running.close().await;
    assert!(pods.next().await.is_none());
}

#[tokio::test]
async fn watcher_behind_compaction_gets_one_error_and_ends() {
    let dir = tempfile::tempdir().unwrap();
    let bounded = Config { history_bytes_max: 20_000, ..test_store_config(dir.path()) };
    let running = open_test_store(bounded).await;
    let mut slow = running.store.watch(SPACE, KeyRange::all(), 1).unwrap();
    let mut quick = running.store.watch(SPACE, KeyRange::all(), 1).unwrap();
    let mut last = 1;
    let large = "x".repeat(1_000);
    while running.store.oldest_revision(SPACE) == 1 {
        last = running.put("a", &large).await;
        if let Some(event) = collect_events_until(&mut quick, last).await.first() {
            assert_eq!(event.revision, last);
        }
    }
    let oldest = running.store.oldest_revision(SPACE);
    assert!(oldest > 1 && oldest < last);
    assert!(matches!(slow.next().await, Some(Err(Error::Compacted { .. }))));
    assert!(slow.next().await.is_none());
    let store = &running.store;
    assert!(matches!(store.view_at(SPACE, oldest - 1), Err(Error::Compacted { .. })));
    assert!(store.watch(SPACE, KeyRange::all(), oldest - 1).is_err());
    assert_eq!(store.view_at(SPACE, oldest).unwrap().revision(), oldest);
    let mut edge = store.watch(SPACE, KeyRange::all(), oldest).unwrap();
    assert_eq!(edge.next().await.unwrap().unwrap()[0].revision, oldest + 1);
    running.close().await;
    // Compaction survives a restart.
    let running = open_test_store(test_store_config(dir.path())).await;
    assert_eq!(running.store.oldest_revision(SPACE), oldest);
    running.close().await;
}

#[tokio::test]
async fn compaction_does_not_end_watches_of_unchanged_ranges() {
    let dir = tempfile::tempdir().unwrap();
    let bounded = Config { history_bytes_max: 20_000, ..test_store_config(dir.path()) };
    let running = open_test_store(bounded).await;
    let store = &running.store;
    let mut quiet = store.watch(SPACE, KeyRange::prefix("quiet/"), 0).unwrap();
    let large = "x".repeat(1_000);
    let mut last = running.put("quiet/a", "1").await;
    for round in 0..3 {
        // Write twice, so that the watcher also has to find an event that is not the latest.
        let count = if round == 0 { 1 } else { 2 };
        assert_eq!(collect_events_until(&mut quiet, last).await.len(), count);
        while store.oldest_revision(SPACE) <= last {
            running.put("other", &large).await;
        }
        if round == 1 {
            assert_eq!(quiet.progress(), store.view(SPACE).revision());
        }
        running.put("quiet/a", "1").await;
        last = running.put("quiet/b", "1").await;
    }
    while store.oldest_revision(SPACE) < last {
        running.put("other", &large).await;
    }
    assert!(
        matches!(quiet.next().await, Some(Err(Error::Compacted { .. }))),
        "both events are compacted"
    );
    running.close().await;
}

#[tokio::test]
async fn old_history_is_compacted_without_traffic() {
    let dir = tempfile::tempdir().unwrap();
    let aging =
        Config { history_age_max: Duration::from_millis(60), ..test_store_config(dir.path()) };
    let running = open_test_store(aging).await;
    let revision = running.put("a", "1").await;
    let mut applied = running.store.shared.applied.subscribe();
    let compacted = applied.wait_for(|_| running.store.oldest_revision(SPACE) == revision);
    tokio::time::timeout(Duration::from_secs(20), compacted)
        .await
        .expect("history is compacted")
        .unwrap();
    assert_eq!(running.store.stats().history_events, 0);
    assert!(running.store.view(SPACE).get(b"a").is_some());
    running.close().await;
}

#[tokio::test]
async fn past_revisions_are_readable_and_future_ones_can_be_awaited() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    for number in 0..20 {
        running.put(&format!("k{:02}", number % 10), &format!("{number}")).await;
    }
    let store = running.store.clone();
    let old = store.view_at(SPACE, 11).unwrap();
    let range = KeyRange::prefix("k");
    let values = old.range(&range, None).map(|entry| entry.value.clone()).collect::<Vec<_>>();
    assert_eq!(values[0], "0");
    assert_eq!(values.len(), 10);
    let page: Vec<_> = old.range(&range, Some(b"k07")).map(|entry| entry.key.clone()).collect();
    assert_eq!(page, ["k08", "k09"]);
    assert_eq!(old.count(&range, Some(b"k07")), 2);
    let again = store.view_at(SPACE, 11).unwrap();
    assert!(again.map.ptr_eq(&old.map), "the view is cached for the next page");
    assert_eq!(old.count(&KeyRange::between("k03", "k05"), Some(b"k09")), 0);
    assert!(matches!(store.view_at(SPACE, 22), Err(Error::Future { current: 21, .. })));
    let wait = store.wait_applied(SPACE, 22, Duration::from_secs(20));
    let (waited, revision) = tokio::join!(wait, running.put("k", "v"));
    assert_eq!(revision, 22);
    waited.unwrap();
    store.txn(Txn::new(SPACE).then(Op::Compact { revision: 11 })).await.unwrap();
    let again = store.view_at(SPACE, 11).unwrap();
    assert!(again.map.ptr_eq(&old.map), "compacting older history keeps the cached view");
    let never = store.wait_applied(SPACE, 23, Duration::from_millis(1)).await;
    assert!(matches!(never, Err(Error::Future { requested: 23, current: 22 })));
    running.close().await;
}

#[tokio::test]
async fn concurrent_writes_share_fsyncs() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    let before = running.store.stats();
    for number in 0..10 {
        running.put("a", &format!("{number}")).await;
    }
    let alone = running.store.stats();
    assert!(alone.syncs - before.syncs >= 10, "each acknowledgement needs its own sync");
    let names: Vec<String> = (0..500).map(|number| format!("k{number}")).collect();
    futures::future::join_all(names.iter().map(|name| running.put(name, "v"))).await;
    let together = running.store.stats();
    assert_eq!(together.txns - alone.txns, 500);
    assert!(together.syncs - alone.syncs < 100, "{:?}", together);
    running.close().await;
}

#[tokio::test]
async fn deferrable_write_shares_the_next_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(Config {
        tick: Duration::from_secs(3_600),
        ..test_store_config(dir.path())
    })
    .await;
    let before = running.store.stats().syncs;
    let deferrable = Txn::new(SPACE).then(Op::put("lease", "renewed")).deferrable();
    let mut waits = Box::pin(running.store.txn(deferrable));
    assert!(futures::poll!(&mut waits).is_pending());
    let (waited, revision) = tokio::join!(waits, running.put("a", "1"));
    assert!(waited.unwrap().succeeded);
    assert_eq!(revision, 3, "the deferred write is applied first");
    assert_eq!(running.store.stats().syncs, before + 1);
    running.close().await;
}

#[tokio::test]
async fn keys_expire_by_the_wall_clock_unless_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let clock = crate::stdx::clock::ManualClock::at(jiff::Timestamp::from_second(1_000).unwrap());
    let timed = Config { clock: clock.clone(), ..test_store_config(dir.path()) };
    let running = open_test_store(timed.clone()).await;
    let expiring = |name: &str, at: u64| {
        let op = Op::Put {
            key: key_bytes(name),
            value: key_bytes("v"),
            slot: None,
            expires_at_ms: Some(at),
        };
        running.store.txn(Txn::new(SPACE).then(op))
    };
    expiring("stays", 1_000_500).await.unwrap();
    expiring("later", 2_000_000).await.unwrap();
    expiring("stays", 3_000_000).await.unwrap();
    let mut watcher = running.store.watch(SPACE, KeyRange::all(), 0).unwrap();
    clock.advance(Duration::from_secs(10));
    // This key is already expired, which wakes the expiry task to read the clock.
    expiring("soon", 1_005_000).await.unwrap();
    let events = collect_events_until(&mut watcher, 6).await;
    assert_eq!((events[1].kind, &events[1].entry.key[..]), (EventKind::Delete, &b"soon"[..]));
    assert_eq!(running.store.view(SPACE).count(&KeyRange::all(), None), 2);
    running.close().await;
    // The index of expiring keys is rebuilt when the store is reopened.
    clock.advance(Duration::from_secs(1_500));
    let running = open_test_store(timed).await;
    let mut watcher = running.store.watch(SPACE, KeyRange::all(), 6).unwrap();
    assert_eq!(collect_events_until(&mut watcher, 7).await[0].entry.key, "later");
    assert!(running.store.view(SPACE).get(b"stays").is_some());
    running.close().await;
}

#[tokio::test]
async fn log_is_truncated_only_up_to_the_flushed_index() {
    let dir = tempfile::tempdir().unwrap();
    let short = Config { log_entries_max: 50, ..test_store_config(dir.path()) };
    let running = open_test_store(short.clone()).await;
    while running.store.stats().log_first_index < 100 {
        running.put("a", "some value").await;
        let stats = running.store.stats();
        assert!(stats.log_first_index <= stats.flushed_index + 1, "{stats:?}");
    }
    let revision = running.put("b", "2").await;
    running.close().await;
    let running = open_test_store(short).await;
    assert_eq!(running.store.view(SPACE).revision(), revision);
    running.close().await;
}

#[tokio::test]
async fn locked_or_foreign_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Config { cluster_id: "ours".to_owned(), ..test_store_config(dir.path()) };
    let running = open_test_store(ours.clone()).await;
    let open_error = async |config: Config| {
        let tasks = Tasks::new();
        let error = Store::open(config, &tasks).await.map(|_| ()).unwrap_err();
        tasks.shutdown().await;
        assert_eq!(tasks.failure(), None, "a failure to open is not a crash");
        error
    };
    assert!(matches!(open_error(ours.clone()).await, Error::Locked(_)));
    running.close().await;
    let theirs = Config { cluster_id: "theirs".to_owned(), ..ours.clone() };
    let text = open_error(theirs).await.to_string();
    assert!(text.contains("\"ours\"") && text.contains("\"theirs\""), "{text}");
    let other = Config { node_id: 2, ..ours.clone() };
    assert!(matches!(open_error(other).await, Error::Foreign { what: "member", .. }));
    open_test_store(ours).await.close().await;
}

#[tokio::test]
async fn full_disk_rejects_puts_but_allows_deletes_and_reads() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    running.put("a", "1").await;
    running.close().await;
    let full = Config { disk_free_bytes_min: u64::MAX / 2, ..test_store_config(dir.path()) };
    let running = open_test_store(full).await;
    let rejected = running.store.txn(Txn::new(SPACE).then(Op::put("b", "1"))).await;
    assert!(matches!(rejected, Err(Error::DiskFull { .. })), "{rejected:?}");
    assert!(running.store.stats().disk_full);
    assert!(running.store.linearizable_view(SPACE).await.unwrap().get(b"a").is_some());
    running.store.txn(Txn::new(SPACE).then(Op::delete("a"))).await.unwrap();
    running.close().await;
    let running = open_test_store(test_store_config(dir.path())).await;
    assert_eq!(running.put("b", "1").await, 4);
    running.close().await;
}

#[tokio::test]
async fn write_fenced_to_an_old_term_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    let leadership = *running.store.leadership().borrow();
    assert!(leadership.is_self && leadership.leader_id == Some(1));
    let fenced = |term| Txn::new(SPACE).then(Op::put("a", "1")).in_term(term);
    running.store.txn(fenced(leadership.term)).await.unwrap();
    running.close().await;
    let running = open_test_store(test_store_config(dir.path())).await;
    let rejected = running.store.txn(fenced(leadership.term)).await;
    assert!(matches!(rejected, Err(Error::Fenced { .. })), "{rejected:?}");
    running.close().await;
    let closed = write_after_close(dir.path()).await;
    assert!(matches!(closed, Err(Error::Closed)), "{closed:?}");
}

async fn write_after_close(dir: &std::path::Path) -> Result<TxnReply, Error> {
    let running = open_test_store(test_store_config(dir)).await;
    let store = running.store.clone();
    running.close().await;
    assert!(!store.leadership().borrow().is_self);
    store.txn(Txn::new(SPACE).then(Op::put("a", "1"))).await
}

/// Copies a running store's directory, which gives what a crash would leave.
fn copy_dir_as_if_crashed(dir: &std::path::Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    std::fs::copy(dir.join("keys"), copy.path().join("keys")).unwrap();
    for part in ["journal", "state"] {
        std::fs::create_dir(copy.path().join(part)).unwrap();
        for file in std::fs::read_dir(dir.join(part)).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), copy.path().join(part).join(file.file_name())).unwrap();
        }
    }
    copy
}

/// Modifies the bytes of a Raft log that has a single segment file.
fn corrupt_log(dir: &std::path::Path, change: impl FnOnce(&mut [u8])) {
    let mut files = std::fs::read_dir(dir.join("journal")).unwrap();
    let log = files.next().unwrap().unwrap().path();
    assert!(files.next().is_none());
    let mut bytes = std::fs::read(&log).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    change(&mut bytes[..end]);
    std::fs::write(&log, bytes).unwrap();
}

#[tokio::test]
async fn torn_log_tail_is_discarded_and_a_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    for number in 0..50 {
        running.put("a", &format!("{number}")).await;
    }
    let [complete, torn, flipped] = [(); 3].map(|()| copy_dir_as_if_crashed(dir.path()));
    running.close().await;

    corrupt_log(torn.path(), |log| log.iter_mut().rev().take(3).for_each(|byte| *byte = 0));
    corrupt_log(flipped.path(), |log| {
        // Flip 64 bytes, so that the damage cannot fall entirely into the padding between records.
        let middle = log.len() / 2;
        log[middle..middle + 64].iter_mut().for_each(|byte| *byte ^= 1);
    });
    for (copy, min) in [(&complete, 51), (&torn, 50)] {
        let running = open_test_store(test_store_config(copy.path())).await;
        let revision = running.store.view(SPACE).revision();
        assert!(revision >= min, "{revision} of {min}");
        assert_eq!(running.put("a", "more").await, revision + 1);
        running.close().await;
    }
    let tasks = Tasks::new();
    let rejected = Store::open(test_store_config(flipped.path()), &tasks).await.map(|_| ());
    assert!(rejected.is_err(), "acknowledged entries after the gap would be silently lost");
    tasks.shutdown().await;
}

#[tokio::test]
async fn corrupt_row_prevents_startup() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    running.put("a", "1").await;
    running.close().await;
    let disk = disk::Disk::open(dir.path()).unwrap();
    let mut batch = disk::Batch::default();
    let row =
        rows::RowChange::Put(rows::Table::State, b"\x01a".to_vec(), b"\x01\x00garbage".to_vec());
    disk.add_state_row(&mut batch, row);
    disk.write_state(batch).unwrap();
    disk.flush_state().unwrap();
    drop(disk);
    let tasks = Tasks::new();
    let rejected = Store::open(test_store_config(dir.path()), &tasks).await.map(|_| ());
    assert!(matches!(rejected, Err(Error::Corrupt(_))), "{rejected:?}");
    tasks.shutdown().await;
}

#[tokio::test]
async fn single_member_survives_corrupt_history() {
    // Corrupt a data block, which only a read detects, and the footer, which prevents opening the table.
    let offsets: [fn(usize) -> usize; 2] = [|length| length / 2, |length| length - 1];
    for offset in offsets {
        let dir = tempfile::tempdir().unwrap();
        let running = open_test_store(test_store_config(dir.path())).await;
        for _ in 0..50 {
            running.put("a", &"x".repeat(10_000)).await;
        }
        let last = running.put("b", "1").await;
        running.close().await;
        let files = std::fs::read_dir(dir.path().join("state")).unwrap();
        let tables = files
            .map(|file| file.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
        // The largest RocksDB file is the event history, which holds all overwritten values.
        let history = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = std::fs::read(&history).unwrap();
        let at = offset(bytes.len());
        bytes[at] ^= 1;
        std::fs::write(&history, bytes).unwrap();
        for more in 1..=2 {
            let running = open_test_store(test_store_config(dir.path())).await;
            let store = &running.store;
            assert!(!history.exists());
            assert_eq!(store.view(SPACE).count(&KeyRange::all(), None), 2);
            assert_eq!(store.oldest_revision(SPACE), last);
            assert_eq!(running.put("b", "2").await, last + more);
            let mut watcher = store.watch(SPACE, KeyRange::all(), last).unwrap();
            assert_eq!(collect_events_until(&mut watcher, last + more).await.len() as u64, more);
            running.close().await;
        }
    }
}

#[tokio::test]
async fn member_without_a_log_recovers_as_a_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    let cluster = running.store.cluster_id().to_owned();
    running.put("a", "1").await;
    let young = copy_dir_as_if_crashed(dir.path());
    running.close().await;
    // Increase the session number, which is stored in the log.
    for _ in 0..3 {
        let running = open_test_store(test_store_config(dir.path())).await;
        running.put("a", "1").await;
        running.close().await;
    }
    // Simulate a recovery that was interrupted after it moved the log away.
    std::fs::remove_dir_all(dir.path().join("journal")).unwrap();
    assert!(matches!(last_log_position(dir.path()), Err(Error::Corrupt(_))));
    assert!(matches!(force_new_cluster(dir.path()), Err(Error::Corrupt(_))));
    let id = recover_without_log(dir.path(), 1).unwrap();
    assert_ne!(id, cluster);
    let running = open_test_store(Config { cluster_id: id, ..test_store_config(dir.path()) }).await;
    assert_eq!(running.store.view(SPACE).get(b"a").unwrap().value, "1");
    running.put("a", "2").await;
    running.close().await;

    // Recovery without the log must refuse a store that has never flushed, because all its data would be
    // lost.
    std::fs::write(young.path().join("lock"), "").unwrap();
    let rejected = recover_without_log(young.path(), 1).unwrap_err().to_string();
    assert!(rejected.contains("no data was ever flushed"), "{rejected}");
    let running = open_test_store(test_store_config(young.path())).await;
    assert!(running.store.view(SPACE).get(b"a").is_some());
    running.close().await;
}

/// Moves a closed store's state ahead of its log, like the first step of a snapshot installation.
fn move_state_ahead_of_log(dir: &std::path::Path, announce: bool) {
    let disk = Arc::new(disk::Disk::open(dir).unwrap());
    let lifecycle::RecoveredStore { disk, log, mut state, .. } =
        lifecycle::recover(&test_store_config(dir), disk, 0).unwrap();
    state.index += 1_000;
    if announce {
        log.mark_snapshot_installing(crate::store::Position::of(&state)).unwrap();
    }
    let mut batch = disk::Batch::default();
    rows::emit_all_rows(&state, |row| disk.add_state_row(&mut batch, row));
    disk.write_state(batch).unwrap();
    disk.flush_state().unwrap();
}

#[tokio::test]
async fn interrupted_snapshot_is_completed_and_a_missing_log_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let running = open_test_store(test_store_config(dir.path())).await;
    running.put("a", "1").await;
    running.close().await;
    move_state_ahead_of_log(dir.path(), true);
    for expected in [3, 4] {
        let running = open_test_store(test_store_config(dir.path())).await;
        assert!(running.store.stats().applied_index > 1_000);
        assert_eq!(running.put("a", "2").await, expected);
        running.close().await;
    }
    move_state_ahead_of_log(dir.path(), false);
    let tasks = Tasks::new();
    let rejected = Store::open(test_store_config(dir.path()), &tasks).await.map(|_| ());
    assert!(matches!(rejected, Err(Error::Corrupt(_))), "{rejected:?}");
    std::fs::remove_dir_all(dir.path().join("journal")).unwrap();
    let rejected = Store::open(test_store_config(dir.path()), &tasks).await.map(|_| ());
    assert!(matches!(rejected, Err(Error::Corrupt(_))), "{rejected:?}");
    tasks.shutdown().await;
}
