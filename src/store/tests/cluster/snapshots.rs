//! The whole state travels in pieces, goes on where it was broken off, and watchers skip nothing.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::store::disk::{Batch, Disk};
use crate::store::raft::storage::add_wish_for_state;

/// A short log, and pieces of a row or two.
fn short(config: &mut Config) {
    config.log_entries_max = 20;
    config.snapshot_piece_bytes = 64;
}

/// Writes until the log no longer reaches back to where a member stands.
async fn leave_behind(leader: &Store, behind: &Store) -> u64 {
    let last = behind.shared.state.load().index;
    let mut revision = leader.view(SPACE).revision();
    while leader.stats().log_first_index <= last + 1 {
        revision = put(leader, &format!("k{}", revision % 5), "more").await;
    }
    revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_the_log_has_left_behind_twice_gets_the_state_and_its_watchers_skip_nothing()
{
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), short).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    put(&leader, "k", "first").await;
    let behind_id = others(id)[0];
    let behind = group.member(behind_id);
    behind.wait_applied(SPACE, 2, PATIENCE).await.unwrap();
    let mut watcher = behind.watch(SPACE, KeyRange::all(), 0).unwrap();
    let mut expected = 3;
    for _ in 0..2 {
        group.network.cut.lock().insert(behind_id);
        let revision = leave_behind(&leader, &behind).await;
        group.network.cut.lock().clear();
        behind.wait_applied(SPACE, revision, PATIENCE).await.unwrap();
        while expected <= revision {
            for event in watcher.next().await.unwrap().unwrap() {
                assert_eq!(event.revision, expected);
                expected += 1;
            }
        }
    }
    let leader = group.leader(&[1, 2, 3]).await.1;
    let revision = put(&leader, "k", "last").await;
    behind.wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    assert_same(&leader, &behind).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_transfer_goes_on_where_it_stood_while_writes_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |config| config.snapshot_piece_bytes = 64).await;
    let (_, leader) = group.leader(&[1, 2, 3]).await;
    for number in 0..40 {
        put(&leader, &format!("k{number}"), &"v".repeat(100)).await;
    }
    let (pieces, beginnings) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (seen, begun) = (pieces.clone(), beginnings.clone());
    let asked = AtomicUsize::new(0);
    group.lose(move |_, _, wire| match wire {
        Wire::AskPiece { cursor, .. } => {
            if cursor.is_empty() {
                begun.fetch_add(1, Ordering::Relaxed);
            }
            // For so long that the leader gives up waiting, and offers its state again.
            !(20..24).contains(&asked.fetch_add(1, Ordering::Relaxed))
        }
        Wire::Piece(_) => seen.fetch_add(1, Ordering::Relaxed) % 15 != 14,
        _ => true,
    });
    let joins = async {
        let store = group.open(4).await;
        leader.add_learner(4).await.unwrap();
        store.wait_applied(SPACE, 41, PATIENCE).await.unwrap();
        store
    };
    let load = async {
        for number in 0..u64::MAX {
            put(&leader, &format!("k{}", number % 40), "new").await;
        }
    };
    let store = tokio::select! {
        store = joins => store,
        () = load => unreachable!(),
    };
    assert!(pieces.load(Ordering::Relaxed) > 40);
    assert_eq!(beginnings.load(Ordering::Relaxed), 1, "it never began again");
    assert_same(&leader, &store).await;
    assert_eq!(store.members().learners, [4]);
    put(&store, "from", "a learner").await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_larger_than_any_message_travels() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (_, leader) = group.leader(&[1, 2, 3]).await;
    for number in 0..4 {
        put(&leader, &format!("k{number}"), &"x".repeat(VALUE_BYTES_MAX)).await;
    }
    let store = group.open(4).await;
    leader.add_learner(4).await.unwrap();
    store.wait_applied(SPACE, 5, PATIENCE).await.unwrap();
    assert_same(&leader, &store).await;
    assert!(group.network.lengths.lock().iter().all(|length| *length < 1024 * 1024 + 100));
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_state_was_half_replaced_when_it_ended_gets_it_anew() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let revision = put(&leader, "a", "1").await;
    let hurt = others(id)[0];
    group.member(hurt).wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    group.stop(hurt).await;
    {
        // As it is in the middle of `install`: announced, the old rows gone, few of the new there.
        let disk = Disk::open(&dir.path().join(hurt.to_string())).unwrap();
        let mut batch = Batch::default();
        add_wish_for_state(&disk, &mut batch);
        disk.write_log(batch, true).unwrap();
        let mut batch = Batch::default();
        disk.add_clear(&mut batch);
        let half =
            rows::after(&leader.shared.state.load(), &[], 1, |row| disk.add(&mut batch, row));
        assert!(half.unwrap().is_some());
        disk.write_state(batch).unwrap();
        disk.flush_state().unwrap();
    }
    let store = group.open(hurt).await;
    let revision = put(&leader, "a", "2").await;
    store.wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    assert_same(&leader, &store).await;
    // It counts again.
    group.stop(others(id)[1]).await;
    put(&store, "a", "3").await;
    group.end().await;
}
