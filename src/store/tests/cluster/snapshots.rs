//! Tests of snapshot transfer: chunking, resumption, and watches across an installation.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::store::disk::{Batch, Disk};
use crate::store::raft::storage::add_snapshot_request;

/// Configures a short Raft log, and snapshot chunks of one or two records.
fn configure_short_log(config: &mut Config) {
    config.log_entries_max = 20;
    config.snapshot_piece_bytes = 64;
}

/// Writes until the leader has truncated the log entries that the lagging member needs.
async fn write_until_log_truncated(leader: &Store, behind: &Store) -> u64 {
    let last = behind.shared.state.load().index;
    let mut revision = leader.view(SPACE).revision();
    while leader.stats().log_first_index <= last + 1 {
        revision = put(leader, &format!("k{}", revision % 5), "more").await;
    }
    revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_miss_no_events_across_two_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), configure_short_log).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    put(&leader, "k", "first").await;
    let behind_id = other_member_ids(id)[0];
    let behind = cluster.member(behind_id);
    behind.wait_applied(SPACE, 2, TIMEOUT).await.unwrap();
    let mut watcher = behind.watch(SPACE, KeyRange::all(), 0).unwrap();
    let mut expected = 3;
    for _ in 0..2 {
        cluster.network.isolated.lock().insert(behind_id);
        let revision = write_until_log_truncated(&leader, &behind).await;
        cluster.network.isolated.lock().clear();
        behind.wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
        while expected <= revision {
            for event in watcher.next().await.unwrap().unwrap() {
                assert_eq!(event.revision, expected);
                expected += 1;
            }
        }
    }
    let leader = cluster.wait_for_leader(&[1, 2, 3]).await.1;
    let revision = put(&leader, "k", "last").await;
    behind.wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    assert_same_state(&leader, &behind).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_snapshot_transfer_resumes_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |config| config.snapshot_piece_bytes = 64).await;
    let (_, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    for number in 0..40 {
        put(&leader, &format!("k{number}"), &"v".repeat(100)).await;
    }
    let (chunks, restarts) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (seen, restart_count) = (chunks.clone(), restarts.clone());
    let requests = AtomicUsize::new(0);
    cluster.set_message_filter(move |_, _, wire| match wire {
        PeerMessage::ChunkRequest { cursor, .. } => {
            if cursor.is_empty() {
                restart_count.fetch_add(1, Ordering::Relaxed);
            }
            // Drop chunk requests for long enough that the leader times out and resends `MsgSnapshot`.
            !(20..24).contains(&requests.fetch_add(1, Ordering::Relaxed))
        }
        PeerMessage::Chunk(_) => seen.fetch_add(1, Ordering::Relaxed) % 15 != 14,
        _ => true,
    });
    let joins = async {
        let store = cluster.start_member(4).await;
        leader.add_learner(4).await.unwrap();
        store.wait_applied(SPACE, 41, TIMEOUT).await.unwrap();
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
    assert!(chunks.load(Ordering::Relaxed) > 40);
    assert_eq!(restarts.load(Ordering::Relaxed), 1, "the transfer must not restart");
    assert_same_state(&leader, &store).await;
    assert_eq!(store.members().learners, [4]);
    put(&store, "from", "a learner").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_larger_than_one_message_is_transferred() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let (_, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    for number in 0..4 {
        put(&leader, &format!("k{number}"), &"x".repeat(VALUE_BYTES_MAX)).await;
    }
    let store = cluster.start_member(4).await;
    leader.add_learner(4).await.unwrap();
    store.wait_applied(SPACE, 5, TIMEOUT).await.unwrap();
    assert_same_state(&leader, &store).await;
    assert!(cluster.network.lengths.lock().iter().all(|length| *length < 1024 * 1024 + 100));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_snapshot_installation_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let revision = put(&leader, "a", "1").await;
    let corrupted = other_member_ids(id)[0];
    cluster.member(corrupted).wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    cluster.stop_member(corrupted).await;
    {
        // Simulate a crash during `install`: marker written, old rows deleted, few new rows written.
        let disk = Disk::open(&dir.path().join(corrupted.to_string())).unwrap();
        let mut batch = Batch::default();
        add_snapshot_request(&disk, &mut batch);
        disk.write_log(batch, true).unwrap();
        let mut batch = Batch::default();
        disk.add_delete_all_state(&mut batch);
        let half = rows::emit_row_page(&leader.shared.state.load(), &[], 1, |row| {
            disk.add_state_row(&mut batch, row)
        });
        assert!(half.unwrap().is_some());
        disk.write_state(batch).unwrap();
        disk.flush_state().unwrap();
    }
    let store = cluster.start_member(corrupted).await;
    let revision = put(&leader, "a", "2").await;
    store.wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    assert_same_state(&leader, &store).await;
    // The repaired member counts towards the quorum again.
    cluster.stop_member(other_member_ids(id)[1]).await;
    put(&store, "a", "3").await;
    cluster.shutdown().await;
}
