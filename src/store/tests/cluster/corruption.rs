//! Tests of the detection and repair of corrupt or diverged members.

use std::sync::Arc;

use super::*;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::rows::{RowChange, Table};
use crate::store::lifecycle::{RecoveredStore, recover};
use crate::store::state::machine::State;

/// Modifies the state rows of a stopped member.
fn modify_state_rows(dir: &Path, id: u64, rows: impl FnOnce(State) -> Vec<RowChange>) {
    let member_dir = dir.join(id.to_string());
    let disk = Arc::new(Disk::open(&member_dir).unwrap());
    let config = Config { node_id: id, ..Config::new(&member_dir) };
    let RecoveredStore { disk, state, .. } = recover(&config, disk, 0).unwrap();
    let mut batch = Batch::default();
    rows(state).into_iter().for_each(|row| disk.add_state_row(&mut batch, row));
    disk.write_state(batch).unwrap();
    disk.flush_state().unwrap();
}

/// Changes the value of key `a` on a stopped member's disk, keeping the checksums valid.
fn overwrite_value_on_disk(dir: &Path, id: u64, value: &'static str) {
    modify_state_rows(dir, id, |mut state| {
        let map = &mut state.keyspace_state_mut(SPACE).map;
        let mut entry = Entry::clone(&map[&b"a"[..]].entry());
        entry.value = value.into();
        map.insert(entry.key.clone(), Arc::new(entry).into());
        let mut all = Vec::new();
        rows::emit_all_rows(&state, |row| all.push(row));
        all
    });
}

/// Starts a cluster, writes a key and stops a follower. Returns cluster, leader and follower id.
async fn cluster_with_stopped_follower(dir: &Path) -> (Cluster, Store, u64) {
    let cluster = Cluster::start(dir, |_| {}).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    put(&leader, "a", "1").await;
    let corrupted = other_member_ids(id)[0];
    cluster.stop_member(corrupted).await;
    (cluster, leader, corrupted)
}

async fn assert_replicates_leader(store: &Store, leader: &Store) {
    let revision = put(leader, "a", "2").await;
    store.wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    assert_same_state(leader, store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_member_is_detected_and_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |config| config.check_ticks = 20).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let revision = put(&leader, "a", "right").await;
    let diverged = other_member_ids(id)[0];
    cluster.member(diverged).wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    cluster.stop_member(diverged).await;
    overwrite_value_on_disk(dir.path(), diverged, "wrong");
    let store = cluster.start_member(diverged).await;
    assert_eq!(read_string_value(&store.view(SPACE), "a"), "wrong");
    eventually("the diverged member is repaired", || {
        read_string_value(&store.view(SPACE), "a") == "right"
    })
    .await;
    let all_agree = || {
        let found = (1..=3).flat_map(|id| cluster.member(id).consistency()).collect::<Vec<_>>();
        let last = found.iter().map(|found| found.index).max();
        let newest = found.iter().filter(|found| Some(found.index) == last);
        // Each of the three members reports all three as consistent.
        newest.filter(|found| found.agrees == Some(true)).count() == 9
    };
    eventually("all agree", all_agree).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_state_row_is_repaired_by_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader, corrupted) = cluster_with_stopped_follower(dir.path()).await;
    modify_state_rows(dir.path(), corrupted, |_| {
        vec![RowChange::Put(Table::State, b"\x01a".to_vec(), b"\x01\x00garbage".to_vec())]
    });
    let store = cluster.start_member(corrupted).await;
    assert_replicates_leader(&store, &leader).await;
    cluster.shutdown().await;
}

fn corrupt_byte(file: &Path, byte: impl FnOnce(usize) -> usize) {
    let mut bytes = std::fs::read(file).unwrap();
    let byte = byte(bytes.len());
    bytes[byte] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unopenable_state_is_quarantined_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader, corrupted) = cluster_with_stopped_follower(dir.path()).await;
    let member_dir = dir.path().join(corrupted.to_string());
    let corruptions: [fn(&Path, &Path); 3] = [
        |manifest, _| corrupt_byte(manifest, |_| 20),
        // Corrupt the last digit of the manifest name in CURRENT, before the newline.
        |_, current| corrupt_byte(current, |length| length - 2),
        // Simulate a bad sector: reading this file at offset 0 fails with EIO.
        |manifest, _| {
            std::fs::remove_file(manifest).unwrap();
            std::os::unix::fs::symlink("/proc/self/mem", manifest).unwrap();
        },
    ];
    for (before, corrupt) in corruptions.into_iter().enumerate() {
        let state = member_dir.join("state");
        let current = state.join("CURRENT");
        let manifest = std::fs::read_to_string(&current).unwrap();
        corrupt(&state.join(manifest.trim()), &current);
        let store = cluster.start_member(corrupted).await;
        assert!(member_dir.join(format!("damaged-{}", before + 1)).is_dir());
        assert_replicates_leader(&store, &leader).await;
        cluster.stop_member(corrupted).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_state_files_are_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader, corrupted) = cluster_with_stopped_follower(dir.path()).await;
    let store = cluster.start_member(corrupted).await;
    let large = "x".repeat(VALUE_BYTES_MAX);
    let revision = put(&leader, "large", &large).await;
    store.wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    drop(store);
    cluster.stop_member(corrupted).await;
    let member_dir = dir.path().join(corrupted.to_string());
    let files =
        std::fs::read_dir(member_dir.join("state")).unwrap().map(|file| file.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    let mut count = 0;
    for table in tables {
        let mut bytes = std::fs::read(&table).unwrap();
        // Corrupt the middle of the file, so that the database opens and only a read fails.
        if bytes.len() > VALUE_BYTES_MAX {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&table, bytes).unwrap();
            count += 1;
        }
    }
    assert_eq!(count, 1);
    let store = cluster.start_member(corrupted).await;
    assert!(member_dir.join("damaged-1").is_dir());
    assert_replicates_leader(&store, &leader).await;
    cluster.stop_member(corrupted).await;
    // The next start finds no corruption.
    cluster.start_member(corrupted).await;
    assert!(!member_dir.join("damaged-2").exists());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_diverged_members_are_reported_but_not_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |config| config.check_ticks = 20).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let [diverged, removed] = other_member_ids(id)[..] else { panic!("three members") };
    let revision = put(&leader, "a", "one").await;
    leader.remove(removed).await.unwrap();
    cluster.member(diverged).wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    cluster.stop_member(diverged).await;
    overwrite_value_on_disk(dir.path(), diverged, "other");
    let store = cluster.start_member(diverged).await;
    let leads = || cluster.member(id).leadership().borrow().is_self;
    let shown = || {
        let leading = if leads() { &leader } else { &store };
        let found = leading.consistency();
        found.len() == 2 && found.iter().all(|found| found.agrees == Some(false))
    };
    eventually("both members are reported as mismatched", shown).await;
    assert_eq!(read_string_value(&leader.view(SPACE), "a"), "one");
    assert_eq!(read_string_value(&store.view(SPACE), "a"), "other");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_a_corrupt_log_must_rejoin_with_a_new_id() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader, corrupted) = cluster_with_stopped_follower(dir.path()).await;
    let member_dir = dir.path().join(corrupted.to_string());
    {
        let disk = Disk::open(&member_dir).unwrap();
        let mut batch = Batch::default();
        let entry = [&b"e"[..], &3_u64.to_be_bytes()].concat();
        disk.add_log_row(&mut batch, &entry, b"\x01\x00garbage");
        disk.write_log(batch, true).unwrap();
    }
    let config = Config { node_id: corrupted, ..Config::new(&member_dir) };
    let tasks = Tasks::new();
    let rejected = Store::open(config, &tasks).await.map(|_| ());
    assert!(matches!(rejected, Err(Error::Corrupt(_))), "{rejected:?}");
    tasks.shutdown().await;

    let store = cluster.start_member(4).await;
    leader.add_learner(4).await.unwrap();
    leader.remove(corrupted).await.unwrap();
    while let Err(Error::Behind { .. }) = leader.promote(4).await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(read_string_value(&store.linearizable_view(SPACE).await.unwrap(), "a"), "1");
    assert_same_state(&leader, &store).await;
    cluster.shutdown().await;
}
