//! Writes on every member: none is lost, none is applied twice, whoever leads.

use super::*;

/// Writes `count` keys on a member, each without a condition: one applied twice shows in its version.
async fn write_all(store: Store, name: String, count: usize) {
    for number in 0..count {
        put(&store, &format!("{name}/{number:03}"), "v").await;
        let key = format!("{name}/{number:03}");
        assert!(store.view(SPACE).get(key.as_bytes()).is_some(), "a member reads its own writes");
    }
}

fn assert_once(store: &Store, name: &str, count: usize) {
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
    let group = Group::start(dir.path(), |_| {}).await;
    group.leader(&[1, 2, 3]).await;
    let writers = (1..=3).flat_map(|id| {
        let store = group.member(id);
        (0..4).map(move |part| write_all(store.clone(), format!("{id}-{part}"), COUNT))
    });
    let done = std::cell::Cell::new(false);
    let writes = async {
        futures::future::join_all(writers).await;
        done.set(true);
    };
    let moves = async {
        let mut moved = 0;
        while !done.get() || moved < 3 {
            let (id, leader) = group.leader(&[1, 2, 3]).await;
            let before = leader.view(SPACE).revision();
            let some = leader.wait_applied(SPACE, before + 80, Duration::from_secs(1));
            // Fewer may be left to write.
            let _ = some.await;
            match moved % 2 {
                0 => leader.transfer_leadership(None).await.unwrap(),
                _ => {
                    group.network.cut.lock().insert(id);
                    group.leader(&others(id)).await;
                    group.network.cut.lock().clear();
                }
            }
            moved += 1;
        }
    };
    tokio::join!(writes, moves);
    let (_, leader) = group.leader(&[1, 2, 3]).await;
    leader.linearizable_view(SPACE).await.unwrap();
    for id in 1..=3 {
        for part in 0..4 {
            assert_once(&leader, &format!("{id}-{part}"), COUNT);
        }
        assert_same(&leader, &group.member(id)).await;
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_message_is_lost_or_doubled_is_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let count = std::sync::atomic::AtomicUsize::new(0);
    let network = group.network.clone();
    group.lose(move |from, to, wire| {
        let Wire::Write(_) = wire else { return true };
        let number = count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        if number % 3 == 1 {
            // Another copy, ahead of this one.
            let target = network.members.lock()[&to].clone();
            target.deliver(from, &wire.encode(target.shared.mark, to)).unwrap();
        }
        !number.is_multiple_of(3)
    });
    let follower = group.member(others(id)[0]);
    write_all(follower.clone(), "w".to_owned(), 12).await;
    group.lose_nothing();
    assert_once(&follower, "w", 12);
    assert_same(&leader, &follower).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_room_lets_another_lead() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |config| {
        if config.node_id == 1 {
            lack_room(config);
        }
    })
    .await;
    let full = group.member(1);
    let (_, leader) = group.leader(&[2, 3]).await;
    put(&full, "a", "1").await;
    assert!(full.stats().disk_full);
    assert_eq!(value(&full.linearizable_view(SPACE).await.unwrap(), "a"), "1");
    assert_same(&leader, &full).await;
    group.end().await;
}

/// Too little for more, enough for what the others decide.
fn lack_room(config: &mut Config) {
    let free = rustix::fs::statvfs(config.dir.parent().unwrap()).unwrap();
    config.disk_free_bytes_min = free.f_bavail * free.f_frsize / 2 * 3;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn where_no_member_has_room_all_hear_of_it_and_deletes_pass() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), lack_room).await;
    for id in 1..=3 {
        let member = group.member(id);
        // A write that was resent after an election or a timeout has an unknown outcome.
        let mut refused = Err(Error::Unknown);
        for _ in 0..5 {
            if matches!(refused, Err(Error::Unknown)) {
                refused = member.txn(Txn::new(SPACE).then(Op::put("b", "1"))).await;
            }
        }
        assert!(matches!(refused, Err(Error::DiskFull { .. })), "{refused:?}");
        let deleted = member.txn(Txn::new(SPACE).then(Op::delete("a"))).await.unwrap();
        assert_eq!(deleted.results.len(), 1);
        assert!(member.linearizable_view(SPACE).await.unwrap().get(b"b").is_none());
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_room_falls_behind_and_the_others_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |config| {
        if config.node_id == 1 {
            config.disk_free_bytes_min = u64::MAX / 2;
        }
    })
    .await;
    let follower = group.member(3);
    follower.transfer_leadership(Some(2)).await.unwrap();
    let revision = put(&follower, "a", "1").await;
    let full = group.member(1);
    let behind = full.wait_applied(SPACE, revision, Duration::from_millis(300)).await;
    assert!(matches!(behind, Err(Error::Future { .. })), "{behind:?}");
    assert!(full.stats().disk_full);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_longer_than_a_message_passes_through_a_follower() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let follower = group.member(others(id)[0]);
    let large = "x".repeat(VALUE_BYTES_MAX);
    let ops = (0..5).map(|number| Op::put(format!("k{number}"), large.clone()));
    follower.txn(ops.fold(Txn::new(SPACE), Txn::then)).await.unwrap();
    assert_same(&leader, &follower).await;
    assert!(group.network.lengths.lock().iter().all(|length| *length < 1024 * 1024 + 100));
    group.end().await;
}
