//! Tests that writes on any member are applied exactly once, whichever member leads.

use super::*;

/// Writes `count` keys unconditionally, so that a duplicate shows in the key's version.
async fn put_numbered_keys(store: Store, name: String, count: usize) {
    for number in 0..count {
        put(&store, &format!("{name}/{number:03}"), "v").await;
        let key = format!("{name}/{number:03}");
        assert!(store.view(SPACE).get(key.as_bytes()).is_some(), "a member reads its own writes");
    }
}

fn assert_written_once(store: &Store, name: &str, count: usize) {
    let view = store.view(SPACE);
    let range = KeyRange::prefix(format!("{name}/"));
    let entries = view.range(&range, None);
    let versions: Vec<u64> = entries.map(|entry| entry.version).collect();
    assert_eq!(versions, vec![1; count], "{name}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_on_every_member_are_applied_once_while_leadership_moves() {
    const COUNT: usize = 60;
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    cluster.wait_for_leader(&[1, 2, 3]).await;
    let writers = (1..=3).flat_map(|id| {
        let store = cluster.member(id);
        (0..4).map(move |part| put_numbered_keys(store.clone(), format!("{id}-{part}"), COUNT))
    });
    let done = std::cell::Cell::new(false);
    let writes = async {
        futures::future::join_all(writers).await;
        done.set(true);
    };
    let moves = async {
        let mut moved = 0;
        while !done.get() || moved < 3 {
            let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
            let before = leader.view(SPACE).revision();
            let some = leader.wait_applied(SPACE, before + 80, Duration::from_secs(1));
            // Ignore a timeout: the writers may have fewer than 80 writes left.
            let _ = some.await;
            match moved % 2 {
                0 => leader.transfer_leadership(None).await.unwrap(),
                _ => {
                    cluster.network.isolated.lock().insert(id);
                    cluster.wait_for_leader(&other_member_ids(id)).await;
                    cluster.network.isolated.lock().clear();
                }
            }
            moved += 1;
        }
    };
    tokio::join!(writes, moves);
    let (_, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    leader.linearizable_view(SPACE).await.unwrap();
    for id in 1..=3 {
        for part in 0..4 {
            assert_written_once(&leader, &format!("{id}-{part}"), COUNT);
        }
        assert_same_state(&leader, &cluster.member(id)).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_or_duplicated_forwarded_write_is_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let count = std::sync::atomic::AtomicUsize::new(0);
    let network = cluster.network.clone();
    cluster.set_message_filter(move |from, to, wire| {
        let PeerMessage::Write(_) = wire else { return true };
        let number = count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        if number % 3 == 1 {
            // Deliver a duplicate ahead of this message.
            let target = network.members.lock()[&to].clone();
            target.deliver(from, &wire.encode(target.shared.cluster_tag, to)).unwrap();
        }
        !number.is_multiple_of(3)
    });
    let follower = cluster.member(other_member_ids(id)[0]);
    put_numbered_keys(follower.clone(), "w".to_owned(), 12).await;
    cluster.clear_message_filter();
    assert_written_once(&follower, "w", 12);
    assert_same_state(&leader, &follower).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_full_disk_transfers_leadership() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |config| {
        if config.node_id == 1 {
            low_disk_space(config);
        }
    })
    .await;
    let full = cluster.member(1);
    let (_, leader) = cluster.wait_for_leader(&[2, 3]).await;
    put(&full, "a", "1").await;
    assert!(full.stats().disk_full);
    assert_eq!(read_string_value(&full.linearizable_view(SPACE).await.unwrap(), "a"), "1");
    assert_same_state(&leader, &full).await;
    cluster.shutdown().await;
}

/// Sets the free-space minimum so that client writes are rejected, but followers still accept log
/// entries.
fn low_disk_space(config: &mut Config) {
    let free = rustix::fs::statvfs(config.dir.parent().unwrap()).unwrap();
    config.disk_free_bytes_min = free.f_bavail * free.f_frsize / 2 * 3;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_on_all_members_reject_puts_but_allow_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), low_disk_space).await;
    for id in 1..=3 {
        let member = cluster.member(id);
        // A write that was resent after an election or a timeout has an unknown outcome.
        let mut rejected = Err(Error::Unknown);
        for _ in 0..5 {
            if matches!(rejected, Err(Error::Unknown)) {
                rejected = member.txn(Txn::new(SPACE).then(Op::put("b", "1"))).await;
            }
        }
        assert!(matches!(rejected, Err(Error::DiskFull { .. })), "{rejected:?}");
        let deleted = member.txn(Txn::new(SPACE).then(Op::delete("a"))).await.unwrap();
        assert_eq!(deleted.results.len(), 1);
        assert!(member.linearizable_view(SPACE).await.unwrap().get(b"b").is_none());
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_a_full_disk_lags_without_blocking_writes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |config| {
        if config.node_id == 1 {
            config.disk_free_bytes_min = u64::MAX / 2;
        }
    })
    .await;
    let follower = cluster.member(3);
    follower.transfer_leadership(Some(2)).await.unwrap();
    let revision = put(&follower, "a", "1").await;
    let full = cluster.member(1);
    let behind = full.wait_applied(SPACE, revision, Duration::from_millis(300)).await;
    assert!(matches!(behind, Err(Error::Future { .. })), "{behind:?}");
    assert!(full.stats().disk_full);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_a_transaction_larger_than_one_message() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let follower = cluster.member(other_member_ids(id)[0]);
    let large = "x".repeat(VALUE_BYTES_MAX);
    let ops = (0..5).map(|number| Op::put(format!("k{number}"), large.clone()));
    follower.txn(ops.fold(Txn::new(SPACE), Txn::then)).await.unwrap();
    assert_same_state(&leader, &follower).await;
    assert!(cluster.network.lengths.lock().iter().all(|length| *length < 1024 * 1024 + 100));
    cluster.shutdown().await;
}
