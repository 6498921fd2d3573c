//! Tests that linearizable reads work on every member and are never stale.

use super::*;
use crate::store::raft::{Message, MessageType};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_serves_linearizable_reads() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), |_| {}).await;
    let (id, leader) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let followers =
        other_member_ids(id).into_iter().map(|other| cluster.member(other)).collect::<Vec<_>>();
    for number in 0..20 {
        put(&leader, &format!("k{}", number % 7), &format!("{number}")).await;
        for follower in &followers {
            let view = follower.linearizable_view(SPACE).await.unwrap();
            assert_eq!(view.revision(), number + 2);
        }
    }
    assert!(leader.linearizable_view(SPACE).await.is_ok());
    for follower in &followers {
        assert_same_state(&leader, follower).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_neither_commits_nor_serves_stale_reads() {
    let dir = tempfile::tempdir().unwrap();
    let quick = |config: &mut Config| config.read_timeout = Duration::from_millis(500);
    let cluster = Cluster::start(dir.path(), quick).await;
    let (old_id, old) = cluster.wait_for_leader(&[1, 2, 3]).await;
    put(&old, "a", "before").await;
    let old_term = old.leadership().borrow().term;
    cluster.network.isolated.lock().insert(old_id);
    let late = old.txn(Txn::new(SPACE).then(Op::put("a", "late")));
    let fenced = Txn::new(SPACE).then(Op::put("a", "fenced")).in_term(old_term);
    let fenced_late = old.txn(fenced.clone());
    let meanwhile = async {
        let (_, new) = cluster.wait_for_leader(&other_member_ids(old_id)).await;
        put(&new, "a", "after").await;
        assert_eq!(read_string_value(&old.view(SPACE), "a"), "before");
        let stale = old.linearizable_view(SPACE).await;
        assert!(matches!(stale, Err(Error::Timeout)), "{stale:?}");
        assert!(matches!(new.txn(fenced).await, Err(Error::Fenced { .. })));
        assert_eq!(read_string_value(&new.view(SPACE), "a"), "after");
        cluster.network.isolated.lock().clear();
        new
    };
    let (late, fenced_late, new) = tokio::join!(late, fenced_late, meanwhile);
    assert!(late.is_ok(), "the write is resent to the new leader: {late:?}");
    assert!(matches!(fenced_late, Err(Error::Fenced { .. })), "{fenced_late:?}");
    assert_eq!(read_string_value(&old.view(SPACE), "a"), "late");
    assert_same_state(&new, &old).await;
    assert_eq!(new.view(SPACE).get(b"a").unwrap().version, 3);
    cluster.shutdown().await;
}

/// etcd#20418: late heartbeat responses for a ReadIndex request from before the leader was paused must
/// not confirm a read from after the pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_acknowledgements_do_not_confirm_a_later_read() {
    let dir = tempfile::tempdir().unwrap();
    // Member 1 never ticks, like a leader whose process is paused.
    let never_ticks = |config: &mut Config| {
        config.read_timeout = Duration::from_secs(3);
        if config.node_id == 1 {
            config.tick = Duration::from_secs(3600);
        }
    };
    let cluster = Cluster::start(dir.path(), never_ticks).await;
    let (first, leader) = cluster.wait_for_leader(&[2, 3]).await;
    let revision = put(&leader, "a", "before").await;
    let paused = cluster.member(1);
    paused.wait_applied(SPACE, revision, TIMEOUT).await.unwrap();
    let term = paused.leadership().borrow().term;
    let mut take_over = Message { to: 1, from: first, term, ..Message::default() };
    take_over.set_msg_type(MessageType::MsgTimeoutNow);
    let take_over = PeerMessage::Raft(Box::new(take_over)).encode(paused.shared.cluster_tag, 1);
    paused.deliver(first, &take_over).unwrap();
    let (id, _) = cluster.wait_for_leader(&[1]).await;
    assert_eq!(id, 1);
    let term = paused.leadership().borrow().term;

    *cluster.network.paused.lock() = Some(1);
    let mut held = cluster.network.held.subscribe();
    let store = paused.clone();
    let acknowledges = move |(from, bytes): &(u64, Vec<u8>)| match decode(&store, *from, bytes) {
        PeerMessage::Raft(message) => {
            let kind = message.get_msg_type() == MessageType::MsgHeartbeatResponse;
            kind && message.term == term && !message.context.is_empty()
        }
        _ => false,
    };
    let early = paused.linearizable_view(SPACE);
    let enough = async {
        let two = |held: &Vec<(u64, Vec<u8>)>| held.iter().filter(|m| acknowledges(m)).count() == 2;
        tokio::time::timeout(TIMEOUT, held.wait_for(two)).await.unwrap().unwrap().clone()
    };
    let later = async {
        let acknowledgements = enough.await;
        let (_, new) = cluster.wait_for_leader(&[2, 3]).await;
        put(&new, "a", "after").await;
        // Start the second read, then deliver the acknowledgements for the first one.
        let replay = async {
            for held in acknowledgements.iter().filter(|held| acknowledges(held)) {
                paused.deliver(held.0, &held.1).unwrap();
            }
        };
        tokio::join!(paused.linearizable_view(SPACE), replay).0
    };
    let (early, later) = tokio::join!(early, later);
    assert_eq!(
        read_string_value(&early.unwrap(), "a"),
        "before",
        "the first read started before the write"
    );
    assert!(matches!(later, Err(Error::Timeout)), "{later:?}");
    // Member 1 never ticks, so only messages can make it step down.
    *cluster.network.paused.lock() = None;
    paused.leadership().wait_for(|known| !known.is_self).await.unwrap();
    cluster.shutdown().await;
}
