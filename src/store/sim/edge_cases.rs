//! Corners of Raft and of disks, one test each: what never happens.
//!
//! Each has been an outage somewhere. `scripts/mutants` plants the faults and sees the tests fail.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::helpers::{SPACE, members};
use super::world::{ROOMY, World};
use crate::store::disk::Place;
use crate::store::disk::memory::Fault;
use crate::store::encoding::rows::Table;
use crate::store::lifecycle::recover;
use crate::store::raft::storage::known_members;
use crate::store::{Config, Error, Op, Txn};

/// Ten election timeouts in milliseconds.
const LONG_MS: u64 = 20_000;
const HOUR_MS: i64 = 3_600_000;
/// How long a process waits for a processor that is taken: longer than a member waits for a leader.
const STARVED_MS: u64 = 2_500;
/// How long it runs then: a few heartbeats.
const AWAKE_MS: u64 = 500;
/// Free bytes that are too few for more, and enough for what others decide.
const SCANT: u64 = 200_000_000;

fn term(world: &World, id: u64) -> u64 {
    world.store(id).expect("it runs").leadership().borrow().term
}

/// Without a vote before the vote, a member whose link works one way only unseats every leader.
#[test]
fn a_member_that_hears_nobody_never_unseats_the_leader() {
    let mut world = members(3, |_| {});
    let leader = world.leader();
    let before = term(&world, leader);
    let deaf = world.others(leader)[0];
    for other in world.others(deaf) {
        world.network.cut.insert((other, deaf));
    }
    for _ in 0..20 {
        world.run(LONG_MS / 20, |_| false);
        world.put(leader, "a", "v");
    }
    world.network.cut.clear();
    world.run(LONG_MS, |_| false);
    assert_eq!((world.leader(), term(&world, leader)), (leader, before));
}

/// A leader whose heartbeats arrive and that hears no answers must let others lead.
#[test]
fn a_leader_that_hears_nobody_never_holds_the_group_up() {
    let mut world = members(3, |_| {});
    let deaf = world.leader();
    for other in world.others(deaf) {
        world.network.cut.insert((other, deaf));
    }
    world.run(LONG_MS, |_| false);
    let leader = world.leader();
    assert_ne!(leader, deaf);
    world.put(leader, "a", "v");
}

/// A leader that stood still and hears nobody does not know of the next one: it must not answer.
#[test]
fn a_leader_that_stood_still_never_answers_from_its_past() {
    let mut world = members(3, |_| {});
    let old = world.leader();
    world.put(old, "a", "before");
    world.freeze(old, LONG_MS);
    world.cut_off(old);
    let others = world.others(old);
    let leads =
        |world: &World, id| world.store(id).is_some_and(|s| s.leadership().borrow().is_self);
    assert!(world.run(LONG_MS / 2, |world| others.iter().any(|id| leads(world, *id))));
    let new = others.into_iter().find(|id| leads(&world, *id)).expect("a leader");
    let revision = world.put(new, "a", "after");
    let stale = world.read(old);
    assert!(matches!(stale, Err(Error::Timeout)), "{stale:?}");
    world.network.cut.clear();
    world.everyone_is_equal();
    assert_eq!(world.read(old).expect("a read").revision(), revision);
}

/// A member that starts may hear the leader a moment before its own connection stands.
#[test]
fn a_read_that_could_not_be_sent_never_waits_for_an_election_timeout() {
    let mut world = members(3, |config| config.read_timeout = 8 * config.tick);
    let leader = world.leader();
    world.everyone_is_equal();
    let follower = world.others(leader)[0];
    let process = world.member(follower).process.as_ref().expect("it runs");
    let (store, outbox) = (process.store.clone(), process.outbox.clone());
    outbox.refusing.lock().push(leader);
    let answered = Rc::new(Cell::new(false));
    let answer = answered.clone();
    world.call(follower, async move { answer.set(store.linearizable_view(SPACE).await.is_ok()) });
    assert!(!world.run(100, |_| answered.get()));
    outbox.refusing.lock().clear();
    assert!(world.run(LONG_MS, |_| answered.get()));
}

/// A snapshot replaces state and log, which are two databases: a crash between any two writes of
/// that leaves one of both states, and the member goes on.
#[test]
fn a_crash_while_a_snapshot_comes_in_never_mixes_two_states() {
    let mut world = members(3, |config| config.log_entries_max = 10);
    let mut crashes = 0;
    for round in 0..12 {
        let leader = world.leader();
        let behind = world.others(leader)[0];
        world.leave_behind(leader, behind);
        let fault = if round % 2 == 0 { Fault::Lost } else { Fault::Kept };
        world.member(behind).medium.fail_sync(round / 2, fault);
        world.network.cut.clear();
        crashes += u32::from(world.run(LONG_MS, |world| world.member(behind).process.is_none()));
        world.heal();
        if world.member(behind).process.is_none() {
            world.start(behind);
        }
        world.everyone_is_equal();
    }
    assert!(crashes > 0, "no crash met a snapshot");
}

/// A member announces a snapshot before it takes it in. If it never does, and comes to the same
/// entry by the log, the entries behind it are acknowledged ones.
#[test]
fn a_snapshot_that_never_came_never_takes_the_log_along() {
    let mut world = members(1, |_| {});
    world.leader();
    world.put(1, "a", "flushed");
    let state = world.store(1).expect("it runs").shared.state.load_full();
    world.begin_flush(1);
    world.member(1).medium.end_flush();
    let revision = world.put(1, "b", "in the log");
    world.cut_power(1);
    let disk = Arc::new(world.member(1).medium.open());
    let config = Config::new("/nowhere");
    let recovery = recover(&config, disk, 1).expect("a sound disk");
    recovery.log.announce_install((state.index, state.term)).expect("a sound disk");
    world.start(1);
    world.leader();
    assert_eq!(world.read(1).expect("a read").revision(), revision);
}

/// A nearly full disk refuses writes and nothing else, and takes them again without a restart.
#[test]
fn a_full_disk_never_stops_reads_and_heals_by_itself() {
    let mut world = members(3, |_| {});
    let full = world.leader();
    world.put(full, "a", "1");
    world.member(full).medium.set_free(SCANT);
    world.run(1_000, |_| false);
    // Another one leads.
    assert_eq!(world.put(full % 3 + 1, "a", "2"), 3);
    assert_ne!(world.leader(), full);
    (1..=3).for_each(|id| world.member(id).medium.set_free(SCANT));
    world.run(1_000, |_| false);
    for id in 1..=3 {
        let refused = world.txn(id, Txn::new(SPACE).then(Op::put("b", "1")));
        assert!(matches!(refused, Err(Error::DiskFull { free: SCANT, .. })), "{refused:?}");
        assert!(world.read(id).expect("a read").get(b"a").is_some());
    }
    world.txn(full, Txn::new(SPACE).then(Op::delete("a"))).expect("a delete");
    // Where nothing more is taken from others, their questions are.
    (1..=3).for_each(|id| world.member(id).medium.set_free(1_000_000));
    world.run(1_000, |_| false);
    (1..=3).for_each(|id| drop(world.read(id).expect("a read")));
    (1..=3).for_each(|id| world.member(id).medium.set_free(ROOMY));
    world.run(1_000, |_| false);
    assert_eq!(world.put(full, "b", "1"), 5);
    assert!((1..=3).all(|id| world.member(id).run == 1), "a member was started again");
}

/// Rows become due by time alone, when nobody writes any more; a flush without room ends the process.
#[test]
fn rows_that_wait_never_go_to_a_full_disk() {
    let mut world = members(1, |config| config.history_age_max = 50 * config.tick);
    world.leader();
    let store = world.store(1).expect("it runs").clone();
    let written = || store.shared.counters.written_index.load(Ordering::Relaxed);
    let revision = (0..5).map(|_| world.put(1, "a", "v")).max();
    world.member(1).medium.set_free(1_000_000);
    let before = written();
    world.run(LONG_MS, |_| false);
    assert_eq!((Some(store.oldest_revision(SPACE)), written()), (revision, before));
    world.member(1).medium.set_free(ROOMY);
    world.run(1_000, |_| false);
    world.put(1, "a", "v");
    assert!(world.run(LONG_MS, |_| written() > before));
}

/// A whole state is the largest write that a member makes: it waits until there is room.
#[test]
fn a_snapshot_never_goes_to_a_full_disk() {
    let mut world = members(3, |config| config.log_entries_max = 10);
    let leader = world.leader();
    let full = world.others(leader)[0];
    world.member(full).medium.set_free(SCANT);
    world.leave_behind(leader, full);
    let revision = |world: &World| world.store(full).expect("it runs").view(SPACE).revision();
    let before = revision(&world);
    world.network.cut.clear();
    world.run(LONG_MS, |_| false);
    assert_eq!(revision(&world), before);
    world.member(full).medium.set_free(ROOMY);
    world.everyone_is_equal();
}

/// What a failed sync wrote may be gone though a second one succeeds, so there is no second one.
#[test]
fn a_failed_sync_is_never_tried_again() {
    let mut world = members(1, |_| {});
    for (round, fault) in [Fault::Lost, Fault::Kept].into_iter().enumerate() {
        world.leader();
        let revision = world.put(1, "a", "acknowledged");
        world.member(1).medium.fail_sync(0, fault);
        let unknown = world.txn(1, Txn::new(SPACE).then(Op::put("b", "unknown")));
        assert!(matches!(unknown, Err(Error::Unknown)), "{unknown:?}");
        assert!(world.member(1).process.is_none(), "the process went on");
        world.start(1);
        world.leader();
        let view = world.read(1).expect("a read");
        assert!(view.revision() == revision || view.revision() == revision + 1, "round {round}");
        assert_eq!(view.get(b"a").expect("acknowledged").value, "acknowledged");
    }
}

/// Elections, history and reads go by monotonic time: a wall clock may be anywhere.
#[test]
fn a_wall_clock_that_jumps_an_hour_never_moves_anything() {
    let mut world = members(3, |_| {});
    let leader = world.leader();
    let before = term(&world, leader);
    // History of several ages, none of them old.
    for _ in 0..3 {
        world.put(leader, "a", "v");
        world.run(LONG_MS, |_| false);
    }
    for off in [HOUR_MS, -HOUR_MS, 0] {
        for id in 1..=3 {
            world.member(id).clock.put_off(off);
            world.put(leader, "a", "v");
            world.run(3_000, |_| false);
        }
    }
    assert_eq!((world.leader(), term(&world, leader)), (leader, before));
    assert_eq!(world.store(leader).expect("it runs").oldest_revision(SPACE), 1);
}

/// Every process killed at once, in the middle of writing: what was acknowledged is there.
#[test]
fn a_blackout_never_loses_an_acknowledged_write() {
    let mut world = members(5, |config| config.log_entries_max = 20);
    for round in 0..10 {
        let leader = world.leader();
        let key = format!("k{round}");
        let revision = world.put(leader, &key, "v");
        (1..=5).for_each(|id| world.cut_power(id));
        (1..=5).for_each(|id| world.start(id));
        let leader = world.leader();
        let view = world.read(leader).expect("a read");
        assert!(view.revision() == revision && view.get(key.as_bytes()).is_some());
    }
    world.everyone_is_equal();
}

/// A leader whose disk takes longer than an election must not keep the others from writing.
#[test]
fn a_leader_with_a_slow_disk_never_holds_the_group_up() {
    let mut world = members(3, |_| {});
    let slow = world.leader();
    world.with(slow, |member| member.sync_ms = (5_000, 5_000));
    let store = world.store(slow).expect("it runs").clone();
    let txn = Txn::new(SPACE).then(Op::put("a", "v"));
    world.call(slow, async move { drop(store.txn(txn).await) });
    let others = world.others(slow);
    let leads =
        |world: &World, id| world.store(id).is_some_and(|s| s.leadership().borrow().is_self);
    assert!(world.run(LONG_MS, |world| others.iter().any(|id| leads(world, *id))));
    let leader = others.into_iter().find(|id| leads(&world, *id)).expect("a leader");
    world.put(leader, "b", "v");
}

/// Where the processor is taken all the time, each member stands still again and again. They must
/// learn that this is no failure, or one leader follows the other for ever.
#[test]
fn members_that_starve_never_unseat_one_leader_after_the_other() {
    let mut world = members(3, |_| {});
    let starve = |world: &mut World| {
        for id in 1..=3 {
            world.freeze(id, STARVED_MS);
            world.run(STARVED_MS + AWAKE_MS, |_| false);
        }
    };
    (0..4).for_each(|_| starve(&mut world));
    let leader = world.leader();
    let before = term(&world, leader);
    for _ in 0..4 {
        starve(&mut world);
        world.put(leader, "a", "v");
    }
    assert_eq!((world.leader(), term(&world, leader)), (leader, before));
}

/// A flipped bit is found when the member starts. What the log made it gets anew from its peers; a
/// log that it cannot trust may lack what it promised, so it does not start.
#[test]
fn a_flipped_bit_never_gets_into_an_answer() {
    let tables = [Table::State, Table::History, Table::Meta].map(Place::State);
    let places = [Place::Log].into_iter().chain(tables);
    // All over a row: in some of its bytes a flip is noticed without any checksum.
    for (place, number) in places.flat_map(|place| (0..16).map(move |number| (place, number))) {
        let mut world = members(3, |_| {});
        let leader = world.leader();
        for _ in 0..10 {
            world.put(leader, "a", "v");
        }
        let bad = world.others(leader)[0];
        world.everyone_is_equal();
        world.begin_flush(bad);
        world.member(bad).medium.end_flush();
        world.cut_power(bad);
        assert!(world.member(bad).medium.flip(place, |choices| choices * number / 16), "{place:?}");
        // The one row of the log that a start writes anew, from the state, without reading it.
        let hit_members = known_members(&world.member(bad).medium.open()).is_err();
        let started = world.try_start(bad);
        // The others go on in any case.
        let leader = world.leader();
        let revision = world.put(leader, "a", "v");
        if place == Place::Log && !hit_members {
            assert!(matches!(started, Err(Error::Corrupt(_))), "{started:?}");
            continue;
        }
        started.expect("its peers have the state");
        assert_eq!(world.read(bad).expect("a read").revision(), revision);
        world.everyone_is_equal();
    }
}

/// A member alone has the last entries, and finds its state damaged. Others need its vote and must not get
/// it, as what it has may count as stored: it leads until one of them has that too.
#[test]
fn the_longest_log_without_a_state_never_holds_the_group_up() {
    let mut world = members(3, |_| {});
    let longest = world.leader();
    let [other, gone] = world.others(longest)[..] else { panic!("three members") };
    world.put(longest, "a", "v");
    world.everyone_is_equal();
    world.begin_flush(longest);
    world.member(longest).medium.end_flush();
    world.cut_off(longest);
    let store = world.store(longest).expect("it runs").clone();
    let txn = Txn::new(SPACE).then(Op::put("b", "v"));
    world.call(longest, async move { drop(store.txn(txn).await) });
    world.run(300, |_| false);
    world.cut_power(gone);
    world.cut_power(longest);
    // Not the position, which comes first: here nobody opens new files for a damaged state.
    let last = |choices| choices - 1;
    assert!(world.member(longest).medium.flip(Place::State(Table::Meta), last));
    world.network.cut.clear();
    world.start(longest);
    assert_eq!(world.leader(), other);
    assert!(world.read(other).expect("a read").get(b"b").is_some());
    world.start(gone);
    world.everyone_is_equal();
}

/// A client that never heard sends again, under the same id, perhaps to another leader.
#[test]
fn a_write_that_is_sent_again_never_happens_twice() {
    let mut world = members(3, |_| {});
    let mut txn = Txn::new(SPACE).then(Op::put("a", "v"));
    txn.request_id = Some(1);
    let first = world.leader();
    let told = world.txn(first, txn.clone()).expect("a write");
    world.kill(first, true);
    let second = world.leader();
    let again = world.txn(second, txn.clone()).expect("an answer");
    assert!(again.repeated && again.revision == told.revision && again.succeeded);
    world.start(first);
    world.everyone_is_equal();
    assert_eq!(world.read(second).expect("a read").revision(), told.revision);
}
