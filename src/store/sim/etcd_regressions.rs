//! Regression tests for bugs that etcd has had, one test each.
//!
//! The numbers are etcd issues, from the list in its robustness tests. `scripts/mutants` injects the bugs
//! and checks that these tests fail.

use std::sync::Arc;
use std::sync::mpsc::channel;

use super::helpers::{SPACE, start_cluster};
use super::watch_client::{ReceivedEvents, run_watch};
use super::world::SimCluster;
use crate::store::encoding::command::Command;
use crate::store::members::Members;
use crate::store::shared::{SessionInfo, SharedStoreState};
use crate::store::state::machine::{AppliedEffects, State, apply};
use crate::store::{
    Compare, Config, Error, EventKind, KeyRange, Keyspace, Op, OpResult, Store, Txn,
};

/// Returns a store handle that serves `state`, without any threads.
fn store_from_state(state: &State) -> Store {
    let run = SessionInfo { member: 1, session: 1, salt: 1, cluster_id: String::new() };
    let shared = Arc::new(SharedStoreState::new(run, Members::default(), state.clone()));
    Store::from_parts(shared, channel().0, &Config::new("/nowhere"))
}

fn apply_test_command(state: &mut State, compact: Vec<(Keyspace, u64)>, ops: &[Op]) {
    let mut txn = Txn::new(SPACE);
    txn.success = ops.to_vec();
    let command = Command { compact, txns: vec![txn] };
    apply(state, (state.index + 1, 1), Some(command), &mut AppliedEffects::default());
}

/// Returns a state in which two keys were repeatedly written and deleted, at revisions 2 to 13.
fn state_with_history() -> State {
    let mut state = State::default();
    for round in 0..3 {
        let [a, b] = ["a", "b"].map(|key| Op::put(key, format!("{round}")));
        apply_test_command(&mut state, Vec::new(), &[a, b, Op::delete("a"), Op::delete("b")]);
    }
    state
}

/// Returns the [`state_with_history`] compacted to each of its revisions.
fn compacted_states() -> impl Iterator<Item = (u64, State)> {
    (1..=13).map(|revision| {
        let mut state = state_with_history();
        apply_test_command(&mut state, vec![(SPACE, revision)], &[]);
        (revision, state)
    })
}

/// etcd 13766: a member killed under load restarted with a different revision than the others.
#[test]
fn crash_under_load_keeps_revisions_consistent() {
    let mut world = start_cluster(3, |config| config.log_entries_max = 20);
    for round in 0..30 {
        let leader = world.wait_for_leader();
        for number in 0..8 {
            world.put(leader, ["a", "b"][number % 2], "more");
            // Flush part of the state, so that the later writes exist only in the Raft log.
            world.begin_flush(1 + round % 3);
        }
        world.kill(1 + round % 3, round % 2 == 0);
        world.start(1 + round % 3);
    }
    world.assert_converged();
    let leader = world.wait_for_leader();
    assert_eq!(world.put(leader, "a", "last"), 1 + 30 * 8 + 1);
}

/// etcd 14370: a single member acknowledged a write before it was durable.
#[test]
fn single_member_acknowledges_only_durable_writes() {
    let mut world = start_cluster(1, |_| {});
    for number in 0..20 {
        world.wait_for_leader();
        let revision = world.put(1, "a", &format!("{number}"));
        world.cut_power(1);
        world.start(1);
        world.wait_for_leader();
        let view = world.linearizable_read(1).expect("a read");
        assert_eq!(view.revision(), revision);
        assert_eq!(view.get(b"a").expect("written").value, format!("{number}"));
    }
}

/// etcd 14571: a member restored from a snapshot applied a later entry differently from the others,
/// because the snapshot lacked state that the outcome depended on.
#[test]
fn member_restored_from_a_snapshot_applies_entries_identically() {
    let mut world = start_cluster(3, |config| config.log_entries_max = 10);
    let leader = world.wait_for_leader();
    let once = |value: &str| {
        let mut txn = Txn::new(SPACE).then(Op::put("once", value.to_owned()));
        txn.request_id = Some(4_711);
        txn
    };
    world.run_txn(leader, once("first")).expect("a write");
    let behind = world.other_member_ids(leader)[0];
    world.force_snapshot(leader, behind);
    world.network.cut.clear();
    world.assert_converged();
    let again = world.run_txn(leader, once("second")).expect("a response");
    assert!(again.repeated && again.results.is_empty());
    world.assert_converged();
    let view = world.store(behind).expect("the member is running").view(SPACE);
    assert_eq!(view.get(b"once").expect("written").value, "first");
}

/// etcd 14685: a crash during defragmentation lost data.
#[test]
fn crash_during_log_truncation_loses_no_write() {
    let mut world = start_cluster(1, |config| config.log_entries_max = 10);
    let mut first = 0;
    for round in 0..60 {
        world.wait_for_leader();
        let revision = (0..5).map(|_| world.put(1, &format!("k{}", round % 7), "v")).max();
        // Crash somewhere between the state flush and the log truncation.
        world.run(round * 13 % 700, |_| false);
        first = world.store(1).expect("the member is running").stats().log_first_index.max(first);
        world.cut_power(1);
        world.start(1);
        assert_eq!(Some(world.oracle.borrow().revision(SPACE)), revision);
        world.wait_for_leader();
        assert_eq!(Some(world.linearizable_read(1).expect("a read").revision()), revision);
    }
    assert!(first > 100, "the log was only truncated to {first}");
}

/// etcd 15220: a progress notification overtook the events that it covered.
#[test]
fn bookmark_does_not_overtake_pending_events() {
    let store = store_from_state(&state_with_history());
    for after in 1..=13 {
        for key in ["a", "b", "c"] {
            let mut watcher = store.watch(SPACE, KeyRange::key(key), after).expect("not compacted");
            let bookmark = watcher.progress();
            let complete =
                store.watch(SPACE, KeyRange::key(key), after).expect("not compacted").take();
            let received = watcher.take().expect("not compacted");
            assert_eq!(received, complete.expect("not compacted"), "a bookmark skipped an event");
            assert!(received.iter().all(|event| event.revision > bookmark) && bookmark >= after);
            assert_eq!(watcher.progress(), 13);
        }
    }
}

/// Starts a watch of all keys on `member`. It runs until the simulation ends.
fn watch_all_keys(
    world: &mut SimCluster,
    member: u64,
    after: u64,
) -> std::rc::Rc<std::cell::RefCell<ReceivedEvents>> {
    let stream = ReceivedEvents::starting_after_revision(after);
    let store = world.store(member).expect("the member is running");
    let watcher = store.watch(SPACE, KeyRange::all(), after).expect("not compacted");
    world.spawn_client_call(member, run_watch(watcher, stream.clone(), std::rc::Rc::default()));
    stream
}

/// etcd 15271: a watch that moved to a partitioned member received old events again.
#[test]
fn watch_resumed_on_a_lagging_member_repeats_no_events() {
    let mut world = start_cluster(3, |_| {});
    let leader = world.wait_for_leader();
    world.put(leader, "a", "1");
    let behind = world.other_member_ids(leader)[0];
    world.run(5_000, |_| false);
    world.isolate(behind);
    let revision = (0..10).map(|_| world.put(leader, "a", "more")).max().unwrap_or(0);
    let stream = watch_all_keys(&mut world, behind, revision);
    world.run(2_000, |_| false);
    assert!(stream.borrow().events.is_empty());
    world.network.cut.clear();
    let leader = world.wait_for_leader();
    let next = world.put(leader, "b", "new");
    world.assert_converged();
    world.run(100, |_| false);
    let received: Vec<u64> = stream.borrow().events.iter().map(|event| event.revision).collect();
    assert_eq!(received, [next]);
}

/// etcd 17247: a transaction that read and wrote a key produced a duplicate event.
#[test]
fn transaction_emits_each_event_once() {
    let mut world = start_cluster(1, |_| {});
    world.wait_for_leader();
    let store = world.store(1).expect("the member is running").clone();
    let mut watcher = store.watch(Keyspace::Etcd, KeyRange::all(), 0).expect("from now on");
    let txn = Txn::new(Keyspace::Etcd)
        .when(Compare::Version { key: "a".into(), equals: 0 })
        .then(Op::put("a", "1"))
        .then(Op::Get { key: "a".into() })
        .then(Op::put("b", "2"))
        .then(Op::delete("a"))
        .then(Op::Get { key: "b".into() });
    let reply = world.run_txn(1, txn).expect("a write");
    let read = |index: usize| match &reply.results[index] {
        OpResult::Get { entry } => entry.as_ref().expect("written before").value.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!((&read(1)[..], &read(4)[..]), (&b"1"[..], &b"2"[..]));
    let received = watcher.take().expect("not compacted");
    let received: Vec<_> =
        received.iter().map(|event| (event.revision, event.kind, &event.entry.key[..])).collect();
    let (put, delete) = (EventKind::Put, EventKind::Delete);
    assert_eq!(received, [(2, put, &b"a"[..]), (2, put, b"b"), (2, delete, b"a")]);
}

/// etcd 17529: a slow watcher lost events.
#[test]
fn slow_watcher_loses_no_events() {
    let mut state = State::default();
    for number in 0..2_500 {
        apply_test_command(&mut state, Vec::new(), &[Op::put(format!("k{}", number % 10), "v")]);
    }
    let store = store_from_state(&state);
    let mut watcher = store.watch(SPACE, KeyRange::all(), 1).expect("not compacted");
    let (mut received, mut batches) = (Vec::new(), 0);
    loop {
        let batch = watcher.take().expect("not compacted");
        if batch.is_empty() {
            break;
        }
        batches += 1;
        received.extend(batch.into_iter().map(|event| event.revision));
    }
    assert!(batches > 1);
    assert_eq!(received, (2..=2_501).collect::<Vec<u64>>());
}

/// etcd 17780: the revision decreased after a crash during compaction, because the latest revisions were
/// all deletions.
#[test]
fn revision_does_not_decrease_after_compaction_and_crash() {
    let aging = |config: &mut Config| config.history_age_max = std::time::Duration::from_secs(1);
    let mut world = start_cluster(1, aging);
    world.wait_for_leader();
    for key in ["a", "b", "c"] {
        world.put(1, key, "v");
    }
    let everything = Op::DeleteRange { range: KeyRange::all() };
    let revision = world.run_txn(1, Txn::new(SPACE).then(everything)).expect("a write").revision;
    let compacted = |world: &SimCluster| {
        world.store(1).is_some_and(|store| store.oldest_revision(SPACE) == revision)
    };
    assert!(world.run(10_000, compacted), "history was not compacted");
    world.begin_flush(1);
    world.member(1).sim_disk.end_flush();
    world.cut_power(1);
    world.start(1);
    world.wait_for_leader();
    assert_eq!(world.linearizable_read(1).expect("a read").revision(), revision);
    assert_eq!(world.put(1, "a", "v"), revision + 1);
}

/// etcd 18089: a compaction at the revision of a deletion dropped the delete event.
#[test]
fn compaction_keeps_later_events() {
    for (revision, state) in compacted_states() {
        let store = store_from_state(&state);
        let mut watcher = store.watch(SPACE, KeyRange::all(), revision).expect("not compacted");
        let received = watcher.take().expect("not compacted");
        let received: Vec<u64> = received.iter().map(|event| event.revision).collect();
        assert_eq!(received, (revision + 1..=13).collect::<Vec<u64>>(), "compacted to {revision}");
    }
}

/// etcd 18667: some members served reads at a compacted revision.
#[test]
fn read_at_a_compacted_revision_fails() {
    let keys = |store: &Store, revision| {
        let view = store.view_at(SPACE, revision)?;
        Ok::<_, Error>(
            view.range(&KeyRange::all(), None).map(|e| e.key.clone()).collect::<Vec<_>>(),
        )
    };
    let complete = store_from_state(&state_with_history());
    for (oldest, state) in compacted_states() {
        let store = store_from_state(&state);
        for revision in 1..=13 {
            match keys(&store, revision) {
                Ok(found) => {
                    assert!(revision >= oldest, "{revision} of {oldest}");
                    assert_eq!(found, keys(&complete, revision).expect("not compacted"));
                }
                Err(Error::Compacted { .. }) => assert!(revision < oldest, "{revision}"),
                Err(error) => panic!("{error}"),
            }
        }
    }
}

/// etcd 19179: a watch from the compacted revision missed the deletion right after it.
#[test]
fn watch_from_the_compacted_revision_sees_all_deletions() {
    for (revision, state) in compacted_states() {
        for key in ["a", "b"] {
            let store = store_from_state(&state);
            let mut watcher =
                store.watch(SPACE, KeyRange::key(key), revision).expect("not compacted");
            let deleted = watcher.take().expect("not compacted").into_iter();
            let deleted = deleted.filter(|event| event.kind == EventKind::Delete);
            let deleted: Vec<u64> = deleted.map(|event| event.revision).collect();
            let all = if key == "a" { [4, 8, 12] } else { [5, 9, 13] };
            let due: Vec<u64> = all.into_iter().filter(|at| *at > revision).collect();
            assert_eq!(deleted, due, "{key} from {revision}");
        }
        let early =
            store_from_state(&state).watch(SPACE, KeyRange::all(), revision - 1).map(|_| ());
        assert!(revision == 1 || matches!(early, Err(Error::Compacted { .. })), "{early:?}");
    }
}

/// etcd 20221: a watch from a future revision received earlier events.
#[test]
fn watch_from_a_future_revision_skips_earlier_events() {
    let mut world = start_cluster(3, |_| {});
    let leader = world.wait_for_leader();
    let streams: Vec<_> = (1..=3).map(|member| watch_all_keys(&mut world, member, 6)).collect();
    for _ in 0..8 {
        world.put(leader, "a", "v");
    }
    world.assert_converged();
    world.run(100, |_| false);
    for stream in streams {
        let received: Vec<u64> =
            stream.borrow().events.iter().map(|event| event.revision).collect();
        assert_eq!(received, [7, 8, 9]);
    }
}
