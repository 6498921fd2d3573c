//! Linearizable reads on every member, and none that is stale.

use super::*;
use crate::store::raft::{Message, MessageType};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_holds_the_same_bytes_and_answers_linearizable_reads() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let followers = others(id).into_iter().map(|other| group.member(other)).collect::<Vec<_>>();
    for number in 0..20 {
        put(&leader, &format!("k{}", number % 7), &format!("{number}")).await;
        for follower in &followers {
            let view = follower.linearizable_view(SPACE).await.unwrap();
            assert_eq!(view.revision(), number + 2);
        }
    }
    assert!(leader.linearizable_view(SPACE).await.is_ok());
    for follower in &followers {
        assert_same(&leader, follower).await;
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_neither_writes_nor_answers_stale_reads() {
    let dir = tempfile::tempdir().unwrap();
    let quick = |config: &mut Config| config.read_timeout = Duration::from_millis(500);
    let group = Group::start(dir.path(), quick).await;
    let (old_id, old) = group.leader(&[1, 2, 3]).await;
    put(&old, "a", "before").await;
    let old_term = old.leadership().borrow().term;
    group.network.cut.lock().insert(old_id);
    let late = old.txn(Txn::new(SPACE).then(Op::put("a", "late")));
    let fenced = Txn::new(SPACE).then(Op::put("a", "fenced")).in_term(old_term);
    let fenced_late = old.txn(fenced.clone());
    let meanwhile = async {
        let (_, new) = group.leader(&others(old_id)).await;
        put(&new, "a", "after").await;
        assert_eq!(value(&old.view(SPACE), "a"), "before");
        let stale = old.linearizable_view(SPACE).await;
        assert!(matches!(stale, Err(Error::Timeout)), "{stale:?}");
        assert!(matches!(new.txn(fenced).await, Err(Error::Fenced { .. })));
        assert_eq!(value(&new.view(SPACE), "a"), "after");
        group.network.cut.lock().clear();
        new
    };
    let (late, fenced_late, new) = tokio::join!(late, fenced_late, meanwhile);
    assert!(late.is_ok(), "it goes to the new leader: {late:?}");
    assert!(matches!(fenced_late, Err(Error::Fenced { .. })), "{fenced_late:?}");
    assert_eq!(value(&old.view(SPACE), "a"), "late");
    assert_same(&new, &old).await;
    assert_eq!(new.view(SPACE).get(b"a").unwrap().version, 3);
    group.end().await;
}

/// etcd#20418: acknowledgements of a read that was asked before a pause must not confirm one that
/// was asked after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_acknowledgements_do_not_confirm_a_later_read() {
    let dir = tempfile::tempdir().unwrap();
    // Member 1's clock stands still: a leader whose process is paused.
    let still = |config: &mut Config| {
        config.read_timeout = Duration::from_secs(3);
        if config.node_id == 1 {
            config.tick = Duration::from_secs(3600);
        }
    };
    let group = Group::start(dir.path(), still).await;
    let (first, leader) = group.leader(&[2, 3]).await;
    let revision = put(&leader, "a", "before").await;
    let paused = group.member(1);
    paused.wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    let term = paused.leadership().borrow().term;
    let mut take_over = Message { to: 1, from: first, term, ..Message::default() };
    take_over.set_msg_type(MessageType::MsgTimeoutNow);
    let take_over = Wire::Raft(Box::new(take_over)).encode(paused.shared.mark, 1);
    paused.deliver(first, &take_over).unwrap();
    let (id, _) = group.leader(&[1]).await;
    assert_eq!(id, 1);
    let term = paused.leadership().borrow().term;

    *group.network.paused.lock() = Some(1);
    let mut held = group.network.held.subscribe();
    let store = paused.clone();
    let acknowledges = move |(from, bytes): &(u64, Vec<u8>)| match wire(&store, *from, bytes) {
        Wire::Raft(message) => {
            let kind = message.get_msg_type() == MessageType::MsgHeartbeatResponse;
            kind && message.term == term && !message.context.is_empty()
        }
        _ => false,
    };
    let early = paused.linearizable_view(SPACE);
    let enough = async {
        let two = |held: &Vec<(u64, Vec<u8>)>| held.iter().filter(|m| acknowledges(m)).count() == 2;
        tokio::time::timeout(PATIENCE, held.wait_for(two)).await.unwrap().unwrap().clone()
    };
    let later = async {
        let acknowledgements = enough.await;
        let (_, new) = group.leader(&[2, 3]).await;
        put(&new, "a", "after").await;
        // The question goes in first, the acknowledgements of the earlier one behind it.
        let replay = async {
            for held in acknowledgements.iter().filter(|held| acknowledges(held)) {
                paused.deliver(held.0, &held.1).unwrap();
            }
        };
        tokio::join!(paused.linearizable_view(SPACE), replay).0
    };
    let (early, later) = tokio::join!(early, later);
    assert_eq!(value(&early.unwrap(), "a"), "before", "asked before the other write");
    assert!(matches!(later, Err(Error::Timeout)), "{later:?}");
    // Its clock stands still, so only messages end its leadership.
    *group.network.paused.lock() = None;
    paused.leadership().wait_for(|known| !known.is_self).await.unwrap();
    group.end().await;
}
