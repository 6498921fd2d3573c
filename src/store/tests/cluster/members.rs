//! Members come, vote, lead and go, under load and through failures.

use std::sync::atomic::{AtomicBool, Ordering};

use ::raft::eraftpb::MessageType;
use prost::Message as _;

use super::*;
use crate::store::raft::ConfState;
use crate::store::raft::storage::{decode_members, encode_members};

/// Adds a member and lets it vote once it has caught up.
async fn join(group: &Group, through: &Store, id: u64) -> Store {
    let store = group.open(id).await;
    through.add_learner(id).await.unwrap();
    loop {
        match through.promote(id).await {
            Ok(()) => return store,
            Err(Error::Behind { .. }) => tokio::time::sleep(Duration::from_millis(20)).await,
            Err(error) => panic!("{error}"),
        }
    }
}

async fn knows(store: &Store, voters: &[u64]) {
    let mut members = store.watch_members();
    let known = members.wait_for(|now| now.voters == voters && now.outgoing.is_empty());
    tokio::time::timeout(PATIENCE, known).await.expect("the members").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_and_removed_under_load_and_nothing_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (old, _) = group.leader(&[1, 2, 3]).await;
    let stays = others(old)[0];
    let done = AtomicBool::new(false);
    let store = group.member(stays);
    let load = async {
        let mut written = 0;
        while !done.load(Ordering::Relaxed) {
            put(&store, &format!("w/{written:05}"), "v").await;
            written += 1;
        }
        written
    };
    let changes = async {
        let follower = group.member(stays);
        join(&group, &follower, 4).await;
        join(&group, &follower, 5).await;
        // The leader goes too: another one leads first.
        follower.remove(old).await.unwrap();
        group.stop(old).await;
        // Asked again, it is so already.
        follower.remove(old).await.unwrap();
        follower.add_learner(5).await.unwrap();
        follower.promote(5).await.unwrap();
        done.store(true, Ordering::Relaxed);
    };
    let (written, ()) = tokio::join!(load, changes);
    let mut expected = others(old);
    expected.extend([4, 5]);
    for id in &expected {
        knows(&group.member(*id), &expected).await;
        assert_same(&store, &group.member(*id)).await;
    }
    let view = store.view(SPACE);
    assert_eq!(view.count(&KeyRange::prefix("w/"), None), written);
    assert!(view.range(&KeyRange::all(), None).all(|entry| entry.version == 1));
    let shown = async {
        loop {
            let (_, leader) = group.leader(&expected).await;
            let ids: Vec<u64> = leader.progress().iter().map(|member| member.id).collect();
            if ids == expected {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, shown).await.expect("the leader shows who is left");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_would_break_the_group_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let follower = group.member(others(id)[0]);
    let invalid = |refused: Result<(), Error>| match refused {
        Err(Error::Invalid(text)) => text,
        other => panic!("{other:?}"),
    };
    assert!(invalid(follower.promote(7).await).contains("learner first"));
    assert!(invalid(leader.transfer_leadership(Some(7)).await).contains("no voter"));
    // It never started, so it holds nothing.
    follower.add_learner(7).await.unwrap();
    assert_eq!(follower.members().learners, [7]);
    assert!(matches!(follower.promote(7).await, Err(Error::Behind { id: 7, .. })));
    assert!(invalid(leader.transfer_leadership(Some(7)).await).contains("no voter"));
    follower.remove(7).await.unwrap();

    // One has just ended, and the leader does not know it yet: the other two are needed.
    let silent = others(id)[1];
    group.stop(silent).await;
    let text = invalid(leader.remove(others(id)[0]).await);
    assert!(text.contains("remove those that do not answer first"), "{text}");
    leader.remove(silent).await.unwrap();
    follower.remove(id).await.unwrap();
    let last = follower.member_id();
    knows(&follower, &[last]).await;
    assert!(invalid(follower.remove(last).await).contains("last voter"));
    put(&follower, "a", "2").await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_the_same_after_all_restart_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    join(&group, &leader, 4).await;
    leader.remove(others(id)[0]).await.unwrap();
    put(&leader, "a", "1").await;
    let mut rest = vec![id, others(id)[1], 4];
    rest.sort_unstable();
    futures::future::join_all(rest.iter().map(|id| group.stop(*id))).await;
    for id in &rest {
        group.open(*id).await;
    }
    let (_, leader) = group.leader(&rest).await;
    assert_eq!(leader.members().voters, rest);
    put(&leader, "a", "2").await;
    for id in &rest {
        knows(&group.member(*id), &rest).await;
        assert_same(&leader, &group.member(*id)).await;
    }
    group.end().await;
}

/// Ends the leader when both majorities are needed and the entry that ends this is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_whose_leader_ends_halfway_is_ended_by_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    group.open(4).await;
    leader.add_learner(4).await.unwrap();
    group.member(4).wait_applied(SPACE, 1, PATIENCE).await.unwrap();
    put(&leader, "a", "1").await;
    group.lose(move |from, _, wire| match wire {
        Wire::Raft(message) if from == id => message.entries.iter().all(|entry| {
            let is_end = entry.entry_type == 2 && entry.data.is_empty();
            !is_end
        }),
        _ => true,
    });
    let promoting = leader.clone();
    let promote = async {
        while let Err(Error::Behind { .. }) = promoting.promote(4).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let follower = group.member(others(id)[0]);
    let joint = async {
        let mut members = follower.watch_members();
        members.wait_for(|now| !now.outgoing.is_empty()).await.unwrap();
        group.network.cut.lock().insert(id);
    };
    tokio::select! {
        () = promote => panic!("the change ended"),
        () = joint => {}
    }
    let mut rest = others(id);
    rest.push(4);
    let (_, new) = group.leader(&rest).await;
    knows(&new, &[1, 2, 3, 4]).await;
    put(&new, "a", "2").await;
    group.lose_nothing();
    group.network.cut.lock().clear();
    knows(&leader, &[1, 2, 3, 4]).await;
    assert_same(&new, &leader).await;
    group.end().await;
}

/// Member 1 leads and all hold one write; nobody calls another election for a silence.
async fn patient_followers(dir: &std::path::Path) -> Group {
    let group = Group::start(dir, |config| {
        config.election_ticks = if config.node_id == 1 { 10 } else { 1_000_000 };
    })
    .await;
    let (_, leader) = group.leader(&[1]).await;
    let revision = put(&leader, "a", "1").await;
    for other in [2, 3] {
        group.member(other).wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    }
    group
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_told_to_stop_hands_over() {
    let dir = tempfile::tempdir().unwrap();
    let group = patient_followers(dir.path()).await;
    group.stop(1).await;
    let (id, new) = group.leader(&[2, 3]).await;
    assert_ne!(id, 1);
    assert_eq!(value(&new.view(SPACE), "a"), "1");
    // Or it would hand over to the other one, and wait for that just as long.
    new.remove(1).await.unwrap();
    new.remove(5 - id).await.unwrap();
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_recovered_alone_keeps_its_data_and_never_meets_the_old_group() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), |_| {}).await;
    let (id, leader) = group.leader(&[1, 2, 3]).await;
    let revision = put(&leader, "a", "1").await;
    let survivor = others(id)[0];
    group.member(survivor).wait_applied(SPACE, revision, PATIENCE).await.unwrap();
    group.stop(survivor).await;
    let home = dir.path().join(survivor.to_string());
    let position = look_alone(&home).unwrap();
    assert_eq!(position, look_alone(&home).unwrap());
    assert!(position.index > 1 && position.term > 1, "{position:?}");
    let cluster_id = recover_alone(&home).unwrap();
    assert_ne!(cluster_id, "group");
    assert!(recover_alone(&dir.path().join("nothing")).is_err());

    let tasks = Tasks::new();
    let wires = Wires { from: survivor, network: group.network.clone() };
    let alone = Config {
        node_id: survivor,
        cluster_id: cluster_id.clone(),
        transport: Some(Arc::new(wires)),
        ballast_bytes: 0,
        ..Config::new(&home)
    };
    let store = Store::open(alone, &tasks).await.unwrap();
    assert_eq!(store.members(), Members { voters: vec![survivor], ..Members::default() });
    assert_eq!(value(&store.view(SPACE), "a"), "1");
    // Whoever followed the old group, also further than this member, starts anew.
    let stale = store.watch(SPACE, KeyRange::all(), revision + 1000).map(drop);
    assert!(matches!(stale, Err(Error::Compacted { .. })), "{stale:?}");
    let now = store.view(SPACE).revision();
    assert_eq!(store.oldest_revision(SPACE), now - 1);
    assert_eq!(put(&store, "a", "2").await, now + 1);
    let old = Wire::NoPiece { index: 1 }.encode(leader.shared.mark, survivor);
    assert!(matches!(store.deliver(id, &old), Err(Error::Invalid(_))));
    tasks.shutdown().await;
    assert_eq!(tasks.failure(), None);
    assert_eq!(value(&leader.linearizable_view(SPACE).await.unwrap(), "a"), "1");
    group.end().await;
}

#[test]
fn the_encoded_members_do_not_depend_on_their_order() {
    let one = ConfState { voters: vec![3, 1, 2], learners: vec![9, 8], ..ConfState::default() };
    let two = ConfState { voters: vec![1, 2, 3], learners: vec![8, 9], ..ConfState::default() };
    let encoded = encode_members(&one);
    assert_eq!(encoded, two.encode_to_vec());
    assert_eq!(decode_members(&encoded).unwrap(), two);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_leader_is_followed_at_once_where_its_machine_tells() {
    let dir = tempfile::tempdir().unwrap();
    let group = patient_followers(dir.path()).await;
    group.network.cut.lock().insert(1);
    [2, 3].into_iter().for_each(|other| group.member(other).has_ended(1));
    let (_, new) = group.leader(&[2, 3]).await;
    put(&new, "a", "2").await;
    group.end().await;
}

/// Nothing but heartbeats reaches it, or the leader might give it the state first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_log_does_not_go_on_as_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let group = patient_followers(dir.path()).await;
    group.stop(2).await;
    let home = dir.path().join("2");
    std::fs::remove_dir_all(&home).unwrap();
    group.lose(|_, to, wire| match wire {
        Wire::Raft(message) => to != 2 || message.get_msg_type() == MessageType::MsgHeartbeat,
        _ => true,
    });
    let empty = Config {
        node_id: 2,
        cluster_id: "group".to_owned(),
        joining: true,
        transport: Some(Arc::new(Wires { from: 2, network: group.network.clone() })),
        ballast_bytes: 0,
        ..Config::new(&home)
    };
    let tasks = Tasks::new();
    let store = Store::open(empty, &tasks).await.unwrap();
    group.network.members.lock().insert(2, store);
    let stop = tasks.stop_token();
    tokio::time::timeout(PATIENCE, stop.cancelled()).await.expect("it ends");
    assert!(tasks.failure().unwrap().contains("join anew"));
    tasks.shutdown().await;
    group.end().await;
}
