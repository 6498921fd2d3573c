//! Members whose disk or state is not what it should be, and how they get it back.

use std::sync::Arc;

use super::*;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::rows::{Row, Table};
use crate::store::lifecycle::{Recovery, recover};
use crate::store::state::machine::State;

/// Changes rows of a stopped member's state.
fn change(dir: &Path, id: u64, rows: impl FnOnce(State) -> Vec<Row>) {
    let home = dir.join(id.to_string());
    let disk = Arc::new(Disk::open(&home).unwrap());
    let config = Config { node_id: id, ..Config::new(&home) };
    let Recovery { disk, state, .. } = recover(&config, disk, 0).unwrap();
    let mut batch = Batch::default();
    rows(state).into_iter().for_each(|row| disk.add(&mut batch, row));
    disk.write_state(batch).unwrap();
    disk.flush_state().unwrap();
}

/// Gives a stopped member sound rows with another value at `a`: no checksum finds that.
fn change_value(dir: &Path, id: u64, value: &'static str) {
    change(dir, id, |mut state| {
        let map = &mut state.space_mut(SPACE).map;
        let mut entry = Entry::clone(&map[&b"a"[..]]);
        entry.value = value.into();
        map.insert(entry.key.clone(), Arc::new(entry));
        let mut all = Vec::new();
        rows::all(&state, |row| all.push(row));
        all
    });
}

/// A group that holds something, its leader, and a follower that was stopped.
async fn one_stopped(dir: &Path) -> (Group, Store, u64) {
    let group = Group::start(dir, |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    put(&leader, "a", "1").await;
    let hurt = others(id)[0];
    group.stop(hurt).await;
    (group, leader, hurt)
}

async fn assert_follows(store: &Store, leader: &Store) {
    let revision = put(leader, "a", "2").await;
    store.wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    assert_same(leader, store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_holds_something_else_is_found_and_gets_the_state_anew() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |config| config.check_ticks = 20).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let revision = put(&leader, "a", "right").await;
    let odd = others(id)[0];
    group.member(odd).wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    group.stop(odd).await;
    change_value(dir.path(), odd, "wrong");
    let store = group.open(odd).await;
    assert_eq!(value(&store.view(SPACE), "a"), "wrong");
    eventually("found and mended", || value(&store.view(SPACE), "a") == "right").await;
    let all_agree = || {
        let found = (1..=3).flat_map(|id| group.member(id).consistency()).collect::<Vec<_>>();
        let last = found.iter().map(|found| found.index).max();
        let newest = found.iter().filter(|found| Some(found.index) == last);
        // Each of three says so of each.
        newest.filter(|found| found.agrees == Some(true)).count() == 9
    };
    eventually("all agree", all_agree).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_in_a_members_state_is_mended_by_the_leader() {
    let dir = tempfile::tempdir().unwrap();
    let (group, leader, hurt) = one_stopped(dir.path()).await;
    change(dir.path(), hurt, |_| {
        vec![Row::Put(Table::State, b"\x01a".to_vec(), b"\x01\x00garbage".to_vec())]
    });
    let store = group.open(hurt).await;
    assert_follows(&store, &leader).await;
    group.end().await;
}

fn flip(file: &Path, byte: impl FnOnce(usize) -> usize) {
    let mut bytes = std::fs::read(file).unwrap();
    let byte = byte(bytes.len());
    bytes[byte] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_cannot_even_be_opened_is_set_aside_and_sent_anew() {
    let dir = tempfile::tempdir().unwrap();
    let (group, leader, hurt) = one_stopped(dir.path()).await;
    let home = dir.path().join(hurt.to_string());
    let damages: [fn(&Path, &Path); 3] = [
        |manifest, _| flip(manifest, |_| 20),
        // The last digit of the other's name, before the line's end.
        |_, current| flip(current, |length| length - 2),
        // What reading a bad sector is like: at its beginning no process has memory.
        |manifest, _| {
            std::fs::remove_file(manifest).unwrap();
            std::os::unix::fs::symlink("/proc/self/mem", manifest).unwrap();
        },
    ];
    for (before, damage) in damages.into_iter().enumerate() {
        let state = home.join("state");
        let current = state.join("CURRENT");
        let manifest = std::fs::read_to_string(&current).unwrap();
        damage(&state.join(manifest.trim()), &current);
        let store = group.open(hurt).await;
        assert!(home.join(format!("damaged-{}", before + 1)).is_dir());
        assert_follows(&store, &leader).await;
        group.stop(hurt).await;
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_files_of_the_state_are_not_written_to_again() {
    let dir = tempfile::tempdir().unwrap();
    let (group, leader, hurt) = one_stopped(dir.path()).await;
    let store = group.open(hurt).await;
    let large = "x".repeat(VALUE_BYTES_MAX);
    let revision = put(&leader, "large", &large).await;
    store.wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    drop(store);
    group.stop(hurt).await;
    let home = dir.path().join(hurt.to_string());
    let files = std::fs::read_dir(home.join("state")).unwrap().map(|file| file.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|ending| ending == "sst"));
    let mut count = 0;
    for table in tables {
        let mut bytes = std::fs::read(&table).unwrap();
        // So far from both ends that the database opens and only its reader notices.
        if bytes.len() > VALUE_BYTES_MAX {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&table, bytes).unwrap();
            count += 1;
        }
    }
    assert_eq!(count, 1);
    let store = group.open(hurt).await;
    assert!(home.join("damaged-1").is_dir());
    assert_follows(&store, &leader).await;
    group.stop(hurt).await;
    // The next start finds nothing wrong.
    group.open(hurt).await;
    assert!(!home.join("damaged-2").exists());
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_members_that_disagree_nobody_says_who_is_right() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |config| config.check_ticks = 20).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let [odd, gone] = others(id)[..] else { panic!("three members") };
    let revision = put(&leader, "a", "one").await;
    leader.remove(gone).await.unwrap();
    group.member(odd).wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    group.stop(odd).await;
    change_value(dir.path(), odd, "other");
    let store = group.open(odd).await;
    let leads = || group.member(id).leadership().borrow().is_self;
    let shown = || {
        let leading = if leads() { &leader } else { &store };
        let found = leading.consistency();
        found.len() == 2 && found.iter().all(|found| found.agrees == Some(false))
    };
    eventually("both are shown to differ", shown).await;
    assert_eq!(value(&leader.view(SPACE), "a"), "one");
    assert_eq!(value(&store.view(SPACE), "a"), "other");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_damaged_log_does_not_vote_again_and_comes_back_as_another() {
    let dir = tempfile::tempdir().unwrap();
    let (group, leader, hurt) = one_stopped(dir.path()).await;
    let home = dir.path().join(hurt.to_string());
    {
        let disk = Disk::open(&home).unwrap();
        let mut batch = Batch::default();
        let entry = [&b"e"[..], &3_u64.to_be_bytes()].concat();
        disk.add_log(&mut batch, &entry, b"\x01\x00garbage");
        disk.write_log(batch, true).unwrap();
    }
    let config = Config { node_id: hurt, ..Config::new(&home) };
    let tasks = Tasks::new();
    let refused = Store::open(config, &tasks).await.map(|_| ());
    assert!(matches!(refused, Err(Error::Corrupt(_))), "{refused:?}");
    tasks.shutdown().await;

    let aside = set_aside(&home).unwrap();
    assert!(aside.join("journal").is_dir() && aside.join("state").is_dir());
    std::fs::rename(&home, dir.path().join("4")).unwrap();
    let store = group.open(4).await;
    leader.add_learner(4).await.unwrap();
    leader.remove(hurt).await.unwrap();
    while let Err(Error::Behind { .. }) = leader.promote(4).await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(value(&store.linearizable_view(SPACE).await.unwrap(), "a"), "1");
    assert_same(&leader, &store).await;
    group.end().await;
}
