//! Faults that etcd has had, one test each: what never happens here.
//!
//! The numbers are etcd's issues (its robustness tests keep the list). `scripts/mutants` plants the
//! faults and sees the tests fail.

use std::sync::Arc;
use std::sync::mpsc::channel;

use super::helpers::{SPACE, members};
use super::watch_client::{Stream, follow};
use super::world::World;
use crate::store::encoding::command::Command;
use crate::store::members::Members;
use crate::store::shared::{Run, Shared};
use crate::store::state::machine::{Applied, State, apply};
use crate::store::{
    Compare, Config, Error, EventKind, KeyRange, Keyspace, Op, OpResult, Store, Txn,
};

/// A member's handle over a state made by hand.
fn holding(state: &State) -> Store {
    let run = Run { member: 1, session: 1, salt: 1, cluster_id: String::new() };
    let shared = Arc::new(Shared::new(run, Members::default(), state.clone()));
    Store::over(shared, channel().0, &Config::new("/nowhere"))
}

fn command(state: &mut State, compact: Vec<(Keyspace, u64)>, ops: &[Op]) {
    let mut txn = Txn::new(SPACE);
    txn.success = ops.to_vec();
    let command = Command { compact, txns: vec![txn] };
    apply(state, (state.index + 1, 1), Some(command), &mut Applied::default());
}

/// Writes and deletes two keys in turn: the change at each revision from 2 to 13.
fn busy() -> State {
    let mut state = State::default();
    for round in 0..3 {
        let [a, b] = ["a", "b"].map(|key| Op::put(key, format!("{round}")));
        command(&mut state, Vec::new(), &[a, b, Op::delete("a"), Op::delete("b")]);
    }
    state
}

/// The states that history of [`busy`] can be cut to.
fn cut() -> impl Iterator<Item = (u64, State)> {
    (1..=13).map(|revision| {
        let mut state = busy();
        command(&mut state, vec![(SPACE, revision)], &[]);
        (revision, state)
    })
}

/// etcd 13766: a member that was killed under load came back with another revision than the others.
#[test]
fn a_crash_under_load_never_leaves_another_revision() {
    let mut world = members(3, |config| config.log_entries_max = 20);
    for round in 0..30 {
        let leader = world.leader();
        for number in 0..8 {
            world.put(leader, ["a", "b"][number % 2], "more");
            // Some rows are flushed with their position, the rest is in the log.
            world.begin_flush(1 + round % 3);
        }
        world.kill(1 + round % 3, round % 2 == 0);
        world.start(1 + round % 3);
    }
    world.everyone_is_equal();
    let leader = world.leader();
    assert_eq!(world.put(leader, "a", "last"), 1 + 30 * 8 + 1);
}

/// etcd 14370: a single member acknowledged a write before its disk had it.
#[test]
fn a_single_member_never_acknowledges_what_a_power_cut_takes() {
    let mut world = members(1, |_| {});
    for number in 0..20 {
        world.leader();
        let revision = world.put(1, "a", &format!("{number}"));
        world.cut_power(1);
        world.start(1);
        world.leader();
        let view = world.read(1).expect("a read");
        assert_eq!(view.revision(), revision);
        assert_eq!(view.get(b"a").expect("written").value, format!("{number}"));
    }
}

/// etcd 14571: a member that had got its state by a snapshot judged a later entry otherwise than
/// the others, because something that entries are judged by was not in the snapshot.
#[test]
fn a_member_made_from_a_snapshot_never_judges_an_entry_otherwise() {
    let mut world = members(3, |config| config.log_entries_max = 10);
    let leader = world.leader();
    let once = |value: &str| {
        let mut txn = Txn::new(SPACE).then(Op::put("once", value.to_owned()));
        txn.request_id = Some(4_711);
        txn
    };
    world.txn(leader, once("first")).expect("a write");
    let behind = world.others(leader)[0];
    world.leave_behind(leader, behind);
    world.network.cut.clear();
    world.everyone_is_equal();
    let again = world.txn(leader, once("second")).expect("an answer");
    assert!(again.repeated && again.results.is_empty());
    world.everyone_is_equal();
    let view = world.store(behind).expect("it runs").view(SPACE);
    assert_eq!(view.get(b"once").expect("written").value, "first");
}

/// etcd 14685: a crash while a member tidied its files lost data.
#[test]
fn a_crash_while_the_log_is_cut_never_loses_a_write() {
    let mut world = members(1, |config| config.log_entries_max = 10);
    let mut first = 0;
    for round in 0..60 {
        world.leader();
        let revision = (0..5).map(|_| world.put(1, &format!("k{}", round % 7), "v")).max();
        // Somewhere between the flush of the state and the cut of the log.
        world.run(round * 13 % 700, |_| false);
        first = world.store(1).expect("it runs").stats().log_first_index.max(first);
        world.cut_power(1);
        world.start(1);
        assert_eq!(Some(world.truth.borrow().revision(SPACE)), revision);
        world.leader();
        assert_eq!(Some(world.read(1).expect("a read").revision()), revision);
    }
    assert!(first > 100, "the log was cut to {first} only");
}

/// etcd 15220: a progress notice overtook changes that it stood for.
#[test]
fn a_bookmark_never_runs_ahead_of_the_changes_before_it() {
    let store = holding(&busy());
    for after in 1..=13 {
        for key in ["a", "b", "c"] {
            let mut watcher = store.watch(SPACE, KeyRange::key(key), after).expect("is there");
            let mark = watcher.progress();
            let whole = store.watch(SPACE, KeyRange::key(key), after).expect("is there").take();
            let told = watcher.take().expect("history is there");
            assert_eq!(told, whole.expect("history is there"), "a bookmark stood for a change");
            assert!(told.iter().all(|event| event.revision > mark) && mark >= after);
            assert_eq!(watcher.progress(), 13);
        }
    }
}

/// Watches on a member from a revision on, for as long as `world` runs.
fn watch(world: &mut World, member: u64, after: u64) -> std::rc::Rc<std::cell::RefCell<Stream>> {
    let stream = Stream::after(after);
    let store = world.store(member).expect("it runs");
    let watcher = store.watch(SPACE, KeyRange::all(), after).expect("history is there");
    world.call(member, follow(watcher, stream.clone(), std::rc::Rc::default()));
    stream
}

/// etcd 15271: a watch that moved to a member behind a partition was told old changes again.
#[test]
fn a_watch_that_moves_to_a_member_behind_never_goes_back_in_time() {
    let mut world = members(3, |_| {});
    let leader = world.leader();
    world.put(leader, "a", "1");
    let behind = world.others(leader)[0];
    world.run(5_000, |_| false);
    world.cut_off(behind);
    let revision = (0..10).map(|_| world.put(leader, "a", "more")).max().unwrap_or(0);
    let stream = watch(&mut world, behind, revision);
    world.run(2_000, |_| false);
    assert!(stream.borrow().events.is_empty());
    world.network.cut.clear();
    let leader = world.leader();
    let next = world.put(leader, "b", "new");
    world.everyone_is_equal();
    world.run(100, |_| false);
    let told: Vec<u64> = stream.borrow().events.iter().map(|event| event.revision).collect();
    assert_eq!(told, [next]);
}

/// etcd 17247: a transaction that read and wrote a key told a change twice.
#[test]
fn a_transaction_never_tells_a_change_twice() {
    let mut world = members(1, |_| {});
    world.leader();
    let store = world.store(1).expect("it runs").clone();
    let mut watcher = store.watch(Keyspace::Etcd, KeyRange::all(), 0).expect("from now on");
    let txn = Txn::new(Keyspace::Etcd)
        .when(Compare::Version { key: "a".into(), equals: 0 })
        .then(Op::put("a", "1"))
        .then(Op::Get { key: "a".into() })
        .then(Op::put("b", "2"))
        .then(Op::delete("a"))
        .then(Op::Get { key: "b".into() });
    let reply = world.txn(1, txn).expect("a write");
    let read = |place: usize| match &reply.results[place] {
        OpResult::Get { entry } => entry.as_ref().expect("written before").value.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!((&read(1)[..], &read(4)[..]), (&b"1"[..], &b"2"[..]));
    let told = watcher.take().expect("history is there");
    let told: Vec<_> =
        told.iter().map(|event| (event.revision, event.kind, &event.entry.key[..])).collect();
    let (put, delete) = (EventKind::Put, EventKind::Delete);
    assert_eq!(told, [(2, put, &b"a"[..]), (2, put, b"b"), (2, delete, b"a")]);
}

/// etcd 17529: a watcher that was slow lost changes.
#[test]
fn a_slow_watcher_never_loses_changes() {
    let mut state = State::default();
    for number in 0..2_500 {
        command(&mut state, Vec::new(), &[Op::put(format!("k{}", number % 10), "v")]);
    }
    let store = holding(&state);
    let mut watcher = store.watch(SPACE, KeyRange::all(), 1).expect("history is there");
    let (mut told, mut batches) = (Vec::new(), 0);
    loop {
        let batch = watcher.take().expect("history is there");
        if batch.is_empty() {
            break;
        }
        batches += 1;
        told.extend(batch.into_iter().map(|event| event.revision));
    }
    assert!(batches > 1);
    assert_eq!(told, (2..=2_501).collect::<Vec<u64>>());
}

/// etcd 17780: after a crash in a compaction the revision went back, as only deletions had used the
/// newest ones.
#[test]
fn a_crash_after_history_has_gone_never_takes_the_revision_back() {
    let aging = |config: &mut Config| config.history_age_max = std::time::Duration::from_secs(1);
    let mut world = members(1, aging);
    world.leader();
    for key in ["a", "b", "c"] {
        world.put(1, key, "v");
    }
    let everything = Op::DeleteRange { range: KeyRange::all() };
    let revision = world.txn(1, Txn::new(SPACE).then(everything)).expect("a write").revision;
    let gone = |world: &World| {
        world.store(1).is_some_and(|store| store.oldest_revision(SPACE) == revision)
    };
    assert!(world.run(10_000, gone), "history stays");
    world.begin_flush(1);
    world.member(1).medium.end_flush();
    world.cut_power(1);
    world.start(1);
    world.leader();
    assert_eq!(world.read(1).expect("a read").revision(), revision);
    assert_eq!(world.put(1, "a", "v"), revision + 1);
}

/// etcd 18089: a compaction at a deletion took the deletion's change along.
#[test]
fn a_cut_of_history_never_takes_a_later_change_along() {
    for (revision, state) in cut() {
        let store = holding(&state);
        let mut watcher = store.watch(SPACE, KeyRange::all(), revision).expect("history is there");
        let told = watcher.take().expect("history is there");
        let told: Vec<u64> = told.iter().map(|event| event.revision).collect();
        assert_eq!(told, (revision + 1..=13).collect::<Vec<u64>>(), "cut to {revision}");
    }
}

/// etcd 18667: a read at a revision that was gone was answered, by some members.
#[test]
fn a_read_at_a_revision_that_is_gone_never_has_an_answer() {
    let keys = |store: &Store, revision| {
        let view = store.view_at(SPACE, revision)?;
        Ok::<_, Error>(
            view.range(&KeyRange::all(), None).map(|e| e.key.clone()).collect::<Vec<_>>(),
        )
    };
    let whole = holding(&busy());
    for (oldest, state) in cut() {
        let store = holding(&state);
        for revision in 1..=13 {
            match keys(&store, revision) {
                Ok(found) => {
                    assert!(revision >= oldest, "{revision} of {oldest}");
                    assert_eq!(found, keys(&whole, revision).expect("nothing is gone"));
                }
                Err(Error::Compacted { .. }) => assert!(revision < oldest, "{revision}"),
                Err(error) => panic!("{error}"),
            }
        }
    }
}

/// etcd 19179: a watch that began at the compacted revision missed a deletion right behind it.
#[test]
fn a_watch_from_where_history_begins_never_misses_a_deletion() {
    for (revision, state) in cut() {
        for key in ["a", "b"] {
            let store = holding(&state);
            let mut watcher = store.watch(SPACE, KeyRange::key(key), revision).expect("is there");
            let deleted = watcher.take().expect("history is there").into_iter();
            let deleted = deleted.filter(|event| event.kind == EventKind::Delete);
            let deleted: Vec<u64> = deleted.map(|event| event.revision).collect();
            let all = if key == "a" { [4, 8, 12] } else { [5, 9, 13] };
            let due: Vec<u64> = all.into_iter().filter(|at| *at > revision).collect();
            assert_eq!(deleted, due, "{key} from {revision}");
        }
        let early = holding(&state).watch(SPACE, KeyRange::all(), revision - 1).map(|_| ());
        assert!(revision == 1 || matches!(early, Err(Error::Compacted { .. })), "{early:?}");
    }
}

/// etcd 20221: a watch on a revision to come was told changes before it.
#[test]
fn a_watch_on_a_revision_to_come_never_sees_changes_before_it() {
    let mut world = members(3, |_| {});
    let leader = world.leader();
    let streams: Vec<_> = (1..=3).map(|member| watch(&mut world, member, 6)).collect();
    for _ in 0..8 {
        world.put(leader, "a", "v");
    }
    world.everyone_is_equal();
    world.run(100, |_| false);
    for stream in streams {
        let told: Vec<u64> = stream.borrow().events.iter().map(|event| event.revision).collect();
        assert_eq!(told, [7, 8, 9]);
    }
}
