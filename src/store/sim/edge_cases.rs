//! Edge cases of Raft and of disk failures, one test each.
//!
//! Each has caused an outage in some system. `scripts/mutants` injects the bugs and checks that these
//! tests fail.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::helpers::{SPACE, start_cluster};
use super::world::{AMPLE_FREE_BYTES, SimCluster};
use crate::store::disk::RowLocation;
use crate::store::disk::memory::FsyncFault;
use crate::store::encoding::rows::Table;
use crate::store::lifecycle::recover;
use crate::store::raft::storage::stored_members;
use crate::store::{Config, Error, Op, Txn};

/// Ten election timeouts in milliseconds.
const LONG_MS: u64 = 20_000;
const HOUR_MS: i64 = 3_600_000;
/// How long a starved process waits for the CPU: longer than the election timeout.
const STARVED_MS: u64 = 2_500;
/// How long a CPU-starved process runs between its stalls: a few heartbeat intervals.
const AWAKE_MS: u64 = 500;
/// Free disk space at which client writes are rejected, but a follower still accepts log entries.
const LOW_FREE_BYTES: u64 = 200_000_000;

fn member_raft_term(world: &SimCluster, id: u64) -> u64 {
    world.store(id).expect("the member is running").leadership().borrow().term
}

/// Without pre-vote, a member with a one-way link would depose every leader.
#[test]
fn member_that_cannot_receive_does_not_depose_the_leader() {
    let mut world = start_cluster(3, |_| {});
    let leader = world.wait_for_leader();
    let before = member_raft_term(&world, leader);
    let one_way = world.other_member_ids(leader)[0];
    for other in world.other_member_ids(one_way) {
        world.network.cut.insert((other, one_way));
    }
    for _ in 0..20 {
        world.run(LONG_MS / 20, |_| false);
        world.put(leader, "a", "v");
    }
    world.network.cut.clear();
    world.run(LONG_MS, |_| false);
    assert_eq!((world.wait_for_leader(), member_raft_term(&world, leader)), (leader, before));
}

/// A leader that can send heartbeats but receives no responses must step down.
#[test]
fn leader_that_cannot_receive_steps_down() {
    let mut world = start_cluster(3, |_| {});
    let one_way = world.wait_for_leader();
    for other in world.other_member_ids(one_way) {
        world.network.cut.insert((other, one_way));
    }
    world.run(LONG_MS, |_| false);
    let leader = world.wait_for_leader();
    assert_ne!(leader, one_way);
    world.put(leader, "a", "v");
}

/// A paused and isolated leader does not know about its successor, and must not serve reads.
#[test]
fn paused_leader_serves_no_stale_reads() {
    let mut world = start_cluster(3, |_| {});
    let old = world.wait_for_leader();
    world.put(old, "a", "before");
    world.pause_process(old, LONG_MS);
    world.isolate(old);
    let others = world.other_member_ids(old);
    let leads =
        |world: &SimCluster, id| world.store(id).is_some_and(|s| s.leadership().borrow().is_self);
    assert!(world.run(LONG_MS / 2, |world| others.iter().any(|id| leads(world, *id))));
    let new = others.into_iter().find(|id| leads(&world, *id)).expect("a leader");
    let revision = world.put(new, "a", "after");
    let stale = world.linearizable_read(old);
    assert!(matches!(stale, Err(Error::Timeout)), "{stale:?}");
    world.network.cut.clear();
    world.assert_converged();
    assert_eq!(world.linearizable_read(old).expect("a read").revision(), revision);
}

/// A starting member may hear from the leader before it can send a ReadIndex request to the leader.
#[test]
fn unsent_read_is_retried_before_the_election_timeout() {
    let mut world = start_cluster(3, |config| config.read_timeout = 8 * config.tick);
    let leader = world.wait_for_leader();
    world.assert_converged();
    let follower = world.other_member_ids(leader)[0];
    let process = world.member(follower).process.as_ref().expect("the member is running");
    let (store, outbox) = (process.store.clone(), process.outbox.clone());
    outbox.refusing.lock().push(leader);
    let answered = Rc::new(Cell::new(false));
    let response = answered.clone();
    world.spawn_client_call(follower, async move {
        response.set(store.linearizable_view(SPACE).await.is_ok())
    });
    assert!(!world.run(100, |_| answered.get()));
    outbox.refusing.lock().clear();
    assert!(world.run(LONG_MS, |_| answered.get()));
}

/// A snapshot replaces both the state and the log, which are stored separately. A crash between any two
/// of its writes must leave either the old or the new state, and the member must recover.
#[test]
fn snapshot_installation_is_atomic_across_crashes() {
    let mut world = start_cluster(3, |config| config.log_entries_max = 10);
    let mut crashes = 0;
    for round in 0..12 {
        let leader = world.wait_for_leader();
        let behind = world.other_member_ids(leader)[0];
        world.force_snapshot(leader, behind);
        let fault = if round % 2 == 0 { FsyncFault::Lost } else { FsyncFault::Persisted };
        world.member(behind).sim_disk.inject_sync_failure(round / 2, fault);
        world.network.cut.clear();
        crashes += u32::from(world.run(LONG_MS, |world| world.member(behind).process.is_none()));
        world.heal_faults();
        if world.member(behind).process.is_none() {
            world.start(behind);
        }
        world.assert_converged();
    }
    assert!(crashes > 0, "no crash happened during a snapshot installation");
}

/// A member writes an installation marker before it installs a snapshot. If it instead reaches the
/// snapshot's index through log replication, the stale marker must not make it discard later,
/// acknowledged entries.
#[test]
fn stale_install_marker_does_not_discard_the_log() {
    let mut world = start_cluster(1, |_| {});
    world.wait_for_leader();
    world.put(1, "a", "flushed");
    let state = world.store(1).expect("the member is running").shared.state.load_full();
    world.begin_flush(1);
    world.member(1).sim_disk.end_flush();
    let revision = world.put(1, "b", "in the log");
    world.cut_power(1);
    let disk = Arc::new(world.member(1).sim_disk.open());
    let config = Config::new("/nowhere");
    let recovery = recover(&config, disk, 1).expect("an intact disk");
    recovery
        .log
        .mark_snapshot_installing(crate::store::Position::of(&state))
        .expect("an intact disk");
    world.start(1);
    world.wait_for_leader();
    assert_eq!(world.linearizable_read(1).expect("a read").revision(), revision);
}

/// A nearly full disk only rejects writes, and accepts them again without a restart.
#[test]
fn full_disk_serves_reads_and_recovers_without_a_restart() {
    let mut world = start_cluster(3, |_| {});
    let full = world.wait_for_leader();
    world.put(full, "a", "1");
    world.member(full).sim_disk.set_free_space(LOW_FREE_BYTES);
    world.run(1_000, |_| false);
    // The write succeeds because leadership moves to another member.
    assert_eq!(world.put(full % 3 + 1, "a", "2"), 3);
    assert_ne!(world.wait_for_leader(), full);
    (1..=3).for_each(|id| world.member(id).sim_disk.set_free_space(LOW_FREE_BYTES));
    world.run(1_000, |_| false);
    for id in 1..=3 {
        let refused = world.run_txn(id, Txn::new(SPACE).then(Op::put("b", "1")));
        assert!(
            matches!(refused, Err(Error::DiskFull { free: LOW_FREE_BYTES, .. })),
            "{refused:?}"
        );
        assert!(world.linearizable_read(id).expect("a read").get(b"a").is_some());
    }
    world.run_txn(full, Txn::new(SPACE).then(Op::delete("a"))).expect("a delete");
    // Reads still work when followers have stopped accepting entries.
    (1..=3).for_each(|id| world.member(id).sim_disk.set_free_space(1_000_000));
    world.run(1_000, |_| false);
    (1..=3).for_each(|id| drop(world.linearizable_read(id).expect("a read")));
    (1..=3).for_each(|id| world.member(id).sim_disk.set_free_space(AMPLE_FREE_BYTES));
    world.run(1_000, |_| false);
    assert_eq!(world.put(full, "b", "1"), 5);
    assert!((1..=3).all(|id| world.member(id).run == 1), "a member was restarted");
}

fn put_from_reserve(world: &mut SimCluster, member: u64) -> Result<(), Error> {
    let store = world.store(member).expect("the member is running").clone();
    let txn = Txn::new(SPACE).then(Op::put("status", member.to_string()));
    let reply = world.run_on_member(member, async move { store.txn_from_reserve(txn).await });

    reply.unwrap_or(Err(Error::Unknown)).map(drop)
}

/// Followers with a critically full disk drop ordinary entries, but must not keep these from committing.
#[test]
fn writes_from_the_reserve_commit_while_every_disk_is_critically_full() {
    let mut world = start_cluster(3, |_| {});
    world.wait_for_leader();
    (1..=3).for_each(|id| world.member(id).sim_disk.set_free_space(30_000_000));
    world.run(LONG_MS, |_| false);

    for id in 1..=3 {
        put_from_reserve(&mut world, id).expect("a write from the reserve");
    }
    world.assert_converged();

    (1..=3).for_each(|id| world.member(id).sim_disk.set_free_space(1_000_000));
    world.run(1_000, |_| false);
    let leader = world.wait_for_leader();
    let follower = world.other_member_ids(leader)[0];
    let refused = put_from_reserve(&mut world, follower);
    assert!(matches!(refused, Err(Error::DiskFull { .. })), "{refused:?}");
    world.run_txn(follower, Txn::new(SPACE).then(Op::delete("status"))).expect("a delete");
}

/// Deferred RocksDB writes start on a timer, even without traffic. They must pause on a full disk, where
/// a flush would be fatal.
#[test]
fn deferred_writes_pause_on_a_full_disk() {
    let mut world = start_cluster(1, |config| config.history_age_max = 50 * config.tick);
    world.wait_for_leader();
    let store = world.store(1).expect("the member is running").clone();
    let written = || store.shared.counters.written_index.load(Ordering::Relaxed);
    let revision = (0..5).map(|_| world.put(1, "a", "v")).max();
    world.member(1).sim_disk.set_free_space(1_000_000);
    let before = written();
    world.run(LONG_MS, |_| false);
    assert_eq!((Some(store.oldest_revision(SPACE)), written()), (revision, before));
    world.member(1).sim_disk.set_free_space(AMPLE_FREE_BYTES);
    world.run(1_000, |_| false);
    world.put(1, "a", "v");
    assert!(world.run(LONG_MS, |_| written() > before));
}

/// A snapshot is the largest write that a member makes, so it waits for free space.
#[test]
fn snapshot_waits_for_free_disk_space() {
    let mut world = start_cluster(3, |config| config.log_entries_max = 10);
    let leader = world.wait_for_leader();
    let full = world.other_member_ids(leader)[0];
    world.member(full).sim_disk.set_free_space(LOW_FREE_BYTES);
    world.force_snapshot(leader, full);
    let revision = |world: &SimCluster| {
        world.store(full).expect("the member is running").view(SPACE).revision()
    };
    let before = revision(&world);
    world.network.cut.clear();
    world.run(LONG_MS, |_| false);
    assert_eq!(revision(&world), before);
    world.member(full).sim_disk.set_free_space(AMPLE_FREE_BYTES);
    world.assert_converged();
}

/// The data of a failed fsync may be lost even if a retry succeeds, so it is never retried.
#[test]
fn failed_fsync_is_not_retried() {
    let mut world = start_cluster(1, |_| {});
    for (round, fault) in [FsyncFault::Lost, FsyncFault::Persisted].into_iter().enumerate() {
        world.wait_for_leader();
        let revision = world.put(1, "a", "acknowledged");
        world.member(1).sim_disk.inject_sync_failure(0, fault);
        let unknown = world.run_txn(1, Txn::new(SPACE).then(Op::put("b", "unknown")));
        assert!(matches!(unknown, Err(Error::Unknown)), "{unknown:?}");
        assert!(world.member(1).process.is_none(), "the process must exit");
        world.start(1);
        world.wait_for_leader();
        let view = world.linearizable_read(1).expect("a read");
        assert!(view.revision() == revision || view.revision() == revision + 1, "round {round}");
        assert_eq!(view.get(b"a").expect("acknowledged").value, "acknowledged");
    }
}

/// Elections, retention and reads use the monotonic clock and ignore the wall clock.
#[test]
fn wall_clock_jump_affects_neither_elections_nor_history() {
    let mut world = start_cluster(3, |_| {});
    let leader = world.wait_for_leader();
    let before = member_raft_term(&world, leader);
    // Create history of different ages, all within the retention period.
    for _ in 0..3 {
        world.put(leader, "a", "v");
        world.run(LONG_MS, |_| false);
    }
    for offset in [HOUR_MS, -HOUR_MS, 0] {
        for id in 1..=3 {
            world.member(id).clock.set_wall_offset(offset);
            world.put(leader, "a", "v");
            world.run(3_000, |_| false);
        }
    }
    assert_eq!((world.wait_for_leader(), member_raft_term(&world, leader)), (leader, before));
    assert_eq!(world.store(leader).expect("the member is running").oldest_revision(SPACE), 1);
}

/// Acknowledged writes survive a simultaneous power loss of all members.
#[test]
fn cluster_wide_power_loss_keeps_acknowledged_writes() {
    let mut world = start_cluster(5, |config| config.log_entries_max = 20);
    for round in 0..10 {
        let leader = world.wait_for_leader();
        let key = format!("k{round}");
        let revision = world.put(leader, &key, "v");
        (1..=5).for_each(|id| world.cut_power(id));
        (1..=5).for_each(|id| world.start(id));
        let leader = world.wait_for_leader();
        let view = world.linearizable_read(leader).expect("a read");
        assert!(view.revision() == revision && view.get(key.as_bytes()).is_some());
    }
    world.assert_converged();
}

/// A leader whose fsync takes longer than the election timeout must not block the others' writes.
#[test]
fn leader_with_a_slow_disk_is_replaced() {
    let mut world = start_cluster(3, |_| {});
    let slow = world.wait_for_leader();
    world.modify_member(slow, |member| member.sync_ms = (5_000, 5_000));
    let store = world.store(slow).expect("the member is running").clone();
    let txn = Txn::new(SPACE).then(Op::put("a", "v"));
    world.spawn_client_call(slow, async move { drop(store.txn(txn).await) });
    let others = world.other_member_ids(slow);
    let leads =
        |world: &SimCluster, id| world.store(id).is_some_and(|s| s.leadership().borrow().is_self);
    assert!(world.run(LONG_MS, |world| others.iter().any(|id| leads(world, *id))));
    let leader = others.into_iter().find(|id| leads(&world, *id)).expect("a leader");
    world.put(leader, "b", "v");
}

/// Under CPU starvation every member stalls repeatedly. The election timeout must adapt, or elections
/// never end.
#[test]
fn cpu_starvation_does_not_cause_endless_elections() {
    let mut world = start_cluster(3, |_| {});
    let starve = |world: &mut SimCluster| {
        for id in 1..=3 {
            world.pause_process(id, STARVED_MS);
            world.run(STARVED_MS + AWAKE_MS, |_| false);
        }
    };
    (0..4).for_each(|_| starve(&mut world));
    let leader = world.wait_for_leader();
    let before = member_raft_term(&world, leader);
    for _ in 0..4 {
        starve(&mut world);
        world.put(leader, "a", "v");
    }
    assert_eq!((world.wait_for_leader(), member_raft_term(&world, leader)), (leader, before));
}

/// A flipped bit is detected at startup. A corrupt state is replaced by a snapshot. A corrupt log may
/// have lost votes or acknowledgements, so the member does not start.
#[test]
fn flipped_bit_never_reaches_a_response() {
    let tables = [Table::State, Table::History, Table::Meta].map(RowLocation::State);
    let places = [RowLocation::Log].into_iter().chain(tables);
    // Flip bits all over the record, because some flips are detected even without a checksum.
    for (location, number) in
        places.flat_map(|location| (0..16).map(move |number| (location, number)))
    {
        let mut world = start_cluster(3, |_| {});
        let leader = world.wait_for_leader();
        for _ in 0..10 {
            world.put(leader, "a", "v");
        }
        let bad = world.other_member_ids(leader)[0];
        world.assert_converged();
        world.begin_flush(bad);
        world.member(bad).sim_disk.end_flush();
        world.cut_power(bad);
        assert!(
            world.member(bad).sim_disk.flip_bit(location, |choices| choices * number / 16),
            "{location:?}"
        );
        // The membership record is the only Raft log record that startup overwrites without reading it.
        let hit_members = stored_members(&world.member(bad).sim_disk.open()).is_err();
        let started = world.try_start_member(bad);
        // The other members keep working whether or not the corrupted member starts.
        let leader = world.wait_for_leader();
        let revision = world.put(leader, "a", "v");
        if location == RowLocation::Log && !hit_members {
            assert!(matches!(started, Err(Error::Corrupt(_))), "{started:?}");
            continue;
        }
        started.expect("a member with peers starts despite a corrupt state");
        assert_eq!(world.linearizable_read(bad).expect("a read").revision(), revision);
        world.assert_converged();
    }
}

/// The only member with the latest log entries has a corrupt state database. It must not vote for the
/// others, because those entries may be committed, yet they cannot win without its vote. So it leads
/// until another member has replicated the entries.
#[test]
fn member_with_the_longest_log_but_no_state_does_not_block_elections() {
    let mut world = start_cluster(3, |_| {});
    let longest = world.wait_for_leader();
    let [other, gone] = world.other_member_ids(longest)[..] else { panic!("three members") };
    world.put(longest, "a", "v");
    world.assert_converged();
    world.begin_flush(longest);
    world.member(longest).sim_disk.end_flush();
    world.isolate(longest);
    let store = world.store(longest).expect("the member is running").clone();
    let txn = Txn::new(SPACE).then(Op::put("b", "v"));
    world.spawn_client_call(longest, async move { drop(store.txn(txn).await) });
    world.run(300, |_| false);
    world.cut_power(gone);
    world.cut_power(longest);
    // Corrupt the last metadata row, not the first, which holds the applied index: the simulation cannot
    // recreate a corrupt database.
    let last = |choices| choices - 1;
    assert!(world.member(longest).sim_disk.flip_bit(RowLocation::State(Table::Meta), last));
    world.network.cut.clear();
    world.start(longest);
    assert_eq!(world.wait_for_leader(), other);
    assert!(world.linearizable_read(other).expect("a read").get(b"b").is_some());
    world.start(gone);
    world.assert_converged();
}

/// A client without a response retries with the same request id, possibly on another leader.
#[test]
fn retried_request_is_applied_once() {
    let mut world = start_cluster(3, |_| {});
    let mut txn = Txn::new(SPACE).then(Op::put("a", "v"));
    txn.request_id = Some(1);
    let first = world.wait_for_leader();
    let received = world.run_txn(first, txn.clone()).expect("a write");
    world.kill(first, true);
    let second = world.wait_for_leader();
    let again = world.run_txn(second, txn.clone()).expect("a response");
    assert!(again.repeated && again.revision == received.revision && again.succeeded);
    world.start(first);
    world.assert_converged();
    assert_eq!(world.linearizable_read(second).expect("a read").revision(), received.revision);
}
